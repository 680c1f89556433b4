//! What applying an entry reports: transitions for watchers, and a record of each transaction that ended.

use std::collections::BTreeMap;

use proptest::prelude::*;
use verdict_protocol::{
    self as protocol, Applied, ClusterVersion, Command, Conclusion, Entry, Instance, Ledger, NewBranch, Outcome,
    Reason, ReasonCode, SessionName, SessionRef, Settlement, Step, TenantName, Transition, Xid,
};

use crate::{properties, support::*};

fn apply(log: &mut Log, commands: Vec<Command>) -> Applied {
    log.index += 1;
    protocol::apply(&mut log.ledger, log.index, &Entry { at: log.now, commands })
}

fn steps(log: &mut Log, commands: Vec<Command>) -> Vec<Step> {
    apply(log, commands).transitions.into_iter().map(|transition| transition.step).collect()
}

fn session() -> SessionName {
    "till 3".to_owned().try_into().unwrap()
}

fn decided(log: &Log, x: Xid) -> Step {
    Step::Decided { outcome: log.ledger.outcome(x).unwrap(), reason: log.ledger.status(x).reason.cloned() }
}

#[test]
fn each_step_of_a_transaction_is_reported_once() {
    let (mut log, x) = (Log::new(), xid(1));
    assert_eq!(steps(&mut log, vec![enlist(x, &[1, 2])]), [Step::Begun]);
    assert_eq!(steps(&mut log, vec![enlist(x, &[3])]), [], "another branch is no step");
    assert_eq!(steps(&mut log, vec![prepare(x, vec![])]), [Step::Voting]);
    assert_eq!(steps(&mut log, vec![prepare(x, vec![]), vote(x, 1, PREPARED)]), []);
    let last = steps(&mut log, vec![vote(x, 2, READ_ONLY), vote(x, 3, PREPARED)]);
    assert_eq!(last, [decided(&log, x)]);
    let done = |branch| Step::Settled { branch, settlement: Settlement::Done };
    assert_eq!(steps(&mut log, vec![settle(x, 1)]), [done(1)]);
    assert_eq!(
        steps(&mut log, vec![settle(x, 1), settle(x, 3)]),
        [done(3), Step::Ended],
        "a repeated settlement is not reported"
    );
    assert_eq!(steps(&mut log, vec![settle(x, 3), abort(x)]), [], "a late command is not reported");
}

#[test]
fn a_transaction_decided_in_its_first_entry_reports_only_decision_and_end() {
    let (mut log, x) = (Log::new(), xid(1));
    let all = steps(&mut log, vec![prepare(x, with_votes(&[(1, READ_ONLY)]))]);
    assert_eq!(all, [decided(&log, x), Step::Ended], "no other step was ever recorded");
    let y = xid(2);
    let presumed = apply(&mut log, vec![Command::PresumeAbort { xid: y }]).transitions;
    let step = decided(&log, y);
    assert!(matches!(&step, Step::Decided { reason: Some(reason), .. } if reason.code == ReasonCode::Presumed));
    assert_eq!(
        presumed,
        [step, Step::Ended].map(|step| Transition { xid: y, saga: false, resources: [].into(), tenant: None, step })
    );
}

#[test]
fn a_delegate_that_decides_is_reported_as_settled() {
    let (mut log, x) = (Log::new(), xid(1));
    let delegate = Command::Prepare {
        xid: x,
        branches: listed(&[1]),
        vote_timeout_ms: 2_000,
        delegate: Some(1),
        session: None,
        tenant: None,
    };
    assert_eq!(steps(&mut log, vec![delegate]), [Step::Delegated { branch: 1 }]);
    let concluded =
        steps(&mut log, vec![Command::Conclude { branch: branch(x, 1), conclusion: Conclusion::COMMITTED }]);
    let settled = Step::Settled { branch: 1, settlement: Settlement::Done };
    assert_eq!(concluded, [settled, decided(&log, x), Step::Ended]);
}

#[test]
fn a_broken_promise_and_a_forced_forget_are_reported() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, listed(&[1, 2])));
    log.apply_ok(vote(x, 1, PREPARED));
    let broken = steps(&mut log, vec![vote(x, 1, REFUSED)]);
    assert_eq!(
        broken,
        [Step::PromiseBroken { branch: 1 }, Step::Refused { branch: 1, reason: None }, decided(&log, x)]
    );
    let forgotten = steps(&mut log, vec![Command::Forget { xid: x, note: operator_note(), force: true }]);
    assert_eq!(forgotten, [Step::Ended]);
}

#[test]
fn each_refusal_is_reported_before_the_decision() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(enlist(x, &[1]));
    let all = apply(&mut log, vec![prepare(x, with_votes(&[(1, PREPARED), (2, REFUSED), (3, REFUSED)]))]).transitions;
    let refused = |branch| Step::Refused { branch, reason: None };
    let steps: Vec<Step> = all.iter().map(|transition| transition.step.clone()).collect();
    assert_eq!(steps, [refused(2), refused(3), decided(&log, x)]);
    assert_eq!(all[0].resources.len(), 1, "only that of the branch");
}

#[test]
fn a_transition_names_the_resources_of_its_branches() {
    let (mut log, x) = (Log::new(), xid(1));
    let at = |number, resource: &str| NewBranch { resource: resource.try_into().unwrap(), ..new_branch(number) };
    let branches = vec![at(1, "wallet"), at(2, "seats"), at(3, "wallet")];
    let begun =
        apply(&mut log, vec![Command::Enlist { xid: x, branches, timeout_ms: 5_000, tenant: None }]).transitions;
    let names = |transition: &Transition| -> Vec<String> {
        transition.resources.iter().map(|name| name.as_str().to_owned()).collect()
    };
    assert_eq!(names(&begun[0]), ["seats", "wallet"]);
    let aborted = apply(&mut log, vec![abort(x), settle(x, 3)]).transitions;
    assert_eq!(aborted.iter().map(names).collect::<Vec<_>>(), [vec!["seats", "wallet"], vec!["wallet"]]);
    let reason = Reason::new(ReasonCode::Rollback, "the client gave up");
    let size: usize = aborted.iter().map(Transition::size).sum();
    assert!(size > 2 * size_of::<Transition>() + reason.text.len(), "the size includes texts and names: {size}");
}

/// A watcher may read it when the transaction is forgotten.
#[test]
fn a_transition_names_the_tenant() {
    let (mut log, x) = (Log::new(), xid(1));
    let shop: TenantName = "shop".to_owned().try_into().unwrap();
    let tenant = Some(shop.clone());
    let begin = Command::Enlist { xid: x, branches: vec![new_branch(1)], timeout_ms: 5_000, tenant };
    let all = apply(&mut log, vec![begin, abort(x), settle(x, 1)]).transitions;
    assert_eq!(all.len(), 4);
    assert!(all.iter().all(|transition| transition.tenant.as_ref() == Some(&shop)), "{all:?}");
}

#[test]
fn an_ended_transaction_is_reported_once_with_its_times_session_and_key() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(Command::OpenSession { name: session(), instance: Instance([1; 16]) });
    let began = log.now;
    let begin = Command::Begin {
        xid: x,
        timeout_ms: 5_000,
        key: Some(key("order 7")),
        session: Some(SessionRef { name: session(), epoch: 1 }),
        tenant: None,
    };
    assert_eq!(apply(&mut log, vec![begin, enlist(x, &[1, 2])]).ended, []);
    log.advance_to(100);
    let decided = log.now;
    let votes = vec![prepare(x, with_votes(&[(3, PREPARED)])), vote(x, 1, PREPARED), vote(x, 2, READ_ONLY)];
    assert_eq!(apply(&mut log, votes).ended, []);
    log.advance_to(200);
    let all = apply(&mut log, vec![settle(x, 1), settle(x, 3), settle(x, 3)]).ended;
    let [one] = &all[..] else { panic!("{all:?}") };
    assert!(began < decided && decided < log.now);
    assert_eq!((one.xid, one.outcome, &one.reason), (x, Outcome::Committed, &None));
    assert_eq!((one.began_at, one.decided_at, one.ended_at), (Some(began), decided, log.now));
    assert_eq!((&one.session, &one.key), (&Some(session()), &Some(key("order 7"))));
    assert!(!one.resources.is_empty());
}

#[test]
fn a_transaction_that_ends_in_its_first_entry_is_reported_with_session_and_reason() {
    let mut log = Log::new();
    log.apply_ok(Command::OpenSession { name: session(), instance: Instance([1; 16]) });
    let commit = Command::Prepare {
        xid: xid(1),
        branches: with_votes(&[(1, READ_ONLY)]),
        vote_timeout_ms: 2_000,
        delegate: None,
        session: Some(SessionRef { name: session(), epoch: 1 }),
        tenant: None,
    };
    let all = apply(&mut log, vec![commit, abort(xid(2))]).ended;
    let [at_once, never_began] = &all[..] else { panic!("{all:?}") };
    assert_eq!((at_once.outcome, &at_once.session), (Outcome::Committed, &Some(session())));
    assert_eq!((never_began.outcome, never_began.began_at), (Outcome::Aborted, None));
    assert_eq!(never_began.reason.as_ref().unwrap().code, ReasonCode::Rollback);
}

/// Whether `step` may follow the last step of the same transaction.
fn follows(before: Option<&Step>, step: &Step) -> bool {
    let undecided = matches!(before, None | Some(Step::Begun | Step::Voting | Step::Delegated { .. }));
    match step {
        Step::Begun => before.is_none(),
        Step::Voting => matches!(before, None | Some(Step::Begun)),
        Step::Delegated { .. } => matches!(before, None | Some(Step::Begun | Step::Voting)),
        // A delegate is settled before the decision that follows from it.
        Step::Refused { .. } | Step::Decided { .. } => {
            undecided || matches!(before, Some(Step::Settled { .. } | Step::Refused { .. }))
        }
        Step::Settled { .. } => {
            matches!(before, Some(Step::Delegated { .. } | Step::Decided { .. } | Step::Settled { .. }))
        }
        Step::Ended => matches!(before, Some(Step::Decided { .. } | Step::Settled { .. })),
        Step::PromiseBroken { .. } => true,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(400) })]

    /// So a watcher can continue at any node, also at one that was restored from a snapshot.
    #[test]
    fn every_node_reports_the_same_transitions_for_an_index(
        history in properties::history(),
        cuts in prop::collection::vec(any::<prop::sample::Index>(), 3),
    ) {
        let entries = properties::entries(history);
        let cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(entries.len())).collect();
        let (mut one, mut other) = (Ledger::new(), Ledger::new());
        for (place, entry) in entries.iter().enumerate() {
            let index = place as u64 + 1;
            let decoded = stored(ClusterVersion::V4, entry.clone()).entry;
            prop_assert_eq!(protocol::apply(&mut one, index, entry), protocol::apply(&mut other, index, &decoded));
            if cuts.contains(&place) {
                other = restore(sections(&other));
            }
        }
    }

    #[test]
    fn each_decision_is_reported_once_and_in_order(history in properties::history()) {
        let mut ledger = Ledger::new();
        let mut last: BTreeMap<Xid, Step> = BTreeMap::new();
        let mut outcomes: BTreeMap<Xid, Outcome> = BTreeMap::new();
        for (entry, index) in properties::entries(history).iter().zip(1..) {
            for Transition { xid, step, .. } in protocol::apply(&mut ledger, index, entry).transitions {
                prop_assert!(follows(last.get(&xid), &step), "{} {:?} after {:?}", xid, step, last.get(&xid));
                if let Step::Decided { outcome, .. } = &step {
                    prop_assert_eq!(outcome.index(), index);
                    prop_assert_eq!(outcomes.insert(xid, outcome.value()), None, "{} is decided twice", xid);
                }
                if !matches!(step, Step::PromiseBroken { .. }) {
                    last.insert(xid, step);
                }
            }
            for n in 0..properties::XIDS {
                let xid = properties::nth_xid(n);
                if let Some(known) = ledger.outcome(xid) {
                    prop_assert_eq!(outcomes.get(&xid), Some(&known.value()), "{} was not reported", xid);
                }
            }
        }
    }
}
