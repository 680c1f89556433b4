//! How many log appends up to the decision, and how many calls to participants, each kind of commit needs: the rows of the
//! table in docs/protocol.md. `client_votes.rs` covers commits that include the votes.

use crate::support::{Cluster, RESOURCES, STEADY_LEADER, name};
use verdict_client::{Outcome, State, Verdict};

struct Case {
    name: &'static str,
    /// One branch for each.
    payloads: &'static [&'static str],
    /// The last branch is the last resource.
    last_resource: bool,
    /// Up to the entry with the decision.
    appends: u64,
    /// For each participant: calls of prepare, commit and one-phase commit.
    calls: &'static [(usize, usize, usize)],
}

const CASES: [Case; 5] = [
    Case {
        name: "two-phase",
        payloads: &["work", "work", "work"],
        last_resource: false,
        appends: 2,
        calls: &[(1, 1, 0); 3],
    },
    Case {
        name: "two-phase, one branch read-only",
        payloads: &["read", "work", "work"],
        last_resource: false,
        appends: 2,
        calls: &[(1, 0, 0), (1, 1, 0), (1, 1, 0)],
    },
    Case {
        name: "two-phase, all branches read-only",
        payloads: &["read", "read", "read"],
        last_resource: false,
        appends: 2,
        calls: &[(1, 0, 0); 3],
    },
    Case {
        name: "last resource",
        payloads: &["work", "work", "work"],
        last_resource: true,
        appends: 3,
        calls: &[(1, 1, 0), (1, 1, 0), (0, 0, 1)],
    },
    Case { name: "one-phase", payloads: &["work"], last_resource: true, appends: 2, calls: &[(0, 0, 1)] },
];

async fn compare_costs(cluster: &Cluster, verdict: &Verdict, case: &Case) -> Vec<String> {
    let count = || {
        RESOURCES.map(|resource| {
            let control = cluster.control(resource);
            (control.prepare.calls(), control.commit.calls(), control.commit_one_phase.calls())
        })
    };
    let calls_before = count();
    let index_before = cluster.last_index().await;
    let mut transaction = verdict.transaction();
    for (resource, payload) in RESOURCES.iter().zip(case.payloads) {
        let branch = transaction.add(name(resource), (*payload).into()).unwrap();
        if case.last_resource && branch.number as usize == case.payloads.len() {
            transaction.set_last_resource(branch.number);
        }
    }
    let decision = transaction.commit().await.unwrap();
    assert_eq!(decision.outcome, Outcome::Committed, "{}", case.name);
    let mut differences = Vec::new();
    let appends = decision.log_index - index_before;
    if appends != case.appends {
        differences.push(format!("{appends} appends instead of {}", case.appends));
    }
    cluster.wait_for_state(transaction.xid(), State::Ended).await;
    let calls = count();
    for (place, expected) in case.calls.iter().enumerate() {
        let (before, now) = (calls_before[place], calls[place]);
        let added = (now.0 - before.0, now.1 - before.1, now.2 - before.2);
        if added != *expected {
            differences.push(format!("{}: {added:?} calls instead of {expected:?}", RESOURCES[place]));
        }
    }
    differences
}

/// A commit that the machine delays repeats calls and appends its votes one by one, so a case has several attempts.
async fn check(cluster: &Cluster, verdict: &Verdict, case: &Case) {
    let mut attempts = Vec::new();
    for _ in 0..5 {
        let differences = compare_costs(cluster, verdict, case).await;
        if differences.is_empty() {
            return;
        }
        attempts.push(differences);
    }
    panic!("{}: {attempts:?}", case.name);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_commit_needs_the_documented_appends_and_calls() {
    let cluster = Cluster::start_with_config(STEADY_LEADER).await;
    let verdict = cluster.client();
    // The first commit also opens all connections.
    check(&cluster, &verdict, &CASES[0]).await;
    for case in &CASES {
        check(&cluster, &verdict, case).await;
    }
}
