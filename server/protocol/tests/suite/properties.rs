//! Random histories of a few transactions, compared with an oracle that shares no code with the ledger.

use std::collections::BTreeMap;

use proptest::prelude::*;
use verdict_protocol::{
    ClientVote, ClusterId, ClusterVersion, Command, Conclusion, Entry, Instance, Instruction, Ledger, ListedBranch,
    NewBranch, Outcome, Reason, ReasonCode, Resolution, Rules, Secret, SessionName, SessionRef, SettledItem,
    Settlement, State, Vote, Xid, apply,
};

use crate::{oracle::Oracle, support::*};

pub(crate) const XIDS: u64 = 4;

const KEYS: u8 = 2;

/// The xids are created at different times: one may have expired while another is still in the future.
pub(crate) fn nth_xid(n: u64) -> Xid {
    xid_created_at(n * 2_500, n)
}

fn xids() -> impl Strategy<Value = Xid> {
    (0..XIDS).prop_map(nth_xid)
}

fn branches() -> impl Strategy<Value = Vec<NewBranch>> {
    // Now and then a number is reused for another branch.
    let branch = (1_u32..5, prop::bool::weighted(0.05))
        .prop_map(|(number, odd)| NewBranch { payload: vec![u8::from(odd)].into(), ..new_branch(number) });
    prop::collection::vec(branch, 0..4)
}

fn votes() -> impl Strategy<Value = Vote> {
    prop_oneof![6 => Just(Vote::Prepared), 2 => Just(Vote::ReadOnly), 1 => Just(Vote::Refused)]
}

fn session_name() -> SessionName {
    "till".to_owned().try_into().unwrap()
}

fn sessions() -> impl Strategy<Value = Option<SessionRef>> {
    prop::option::weighted(0.3, (1_u64..4).prop_map(|epoch| SessionRef { name: session_name(), epoch }))
}

pub(crate) fn commands() -> impl Strategy<Value = Command> {
    let client_votes = (votes(), any::<bool>()).prop_map(|(vote, unanswered)| ClientVote {
        may_be_prepared: unanswered && vote == Vote::Refused,
        ..client_vote(vote)
    });
    let client_votes = prop::option::weighted(0.5, client_votes);
    let listed = (branches(), prop::collection::vec(client_votes, 4)).prop_map(|(branches, votes)| {
        let with = |(branch, vote)| ListedBranch { branch, vote };
        branches.into_iter().zip(votes).map(with).collect()
    });
    let settlement = prop_oneof![9 => Just(Settlement::Done), 1 => Just(Settlement::HeuristicMixed)];
    let item = (xids(), 1_u32..5, settlement)
        .prop_map(|(xid, number, settlement)| SettledItem { branch: branch(xid, number), settlement });
    let keys = prop::option::weighted(0.5, (0..KEYS).prop_map(|n| key(&n.to_string())));
    let resolution = prop_oneof![
        prop_oneof![Just(Outcome::Committed), Just(Outcome::Aborted)].prop_map(Resolution::Decide),
        (1_u32..5, prop_oneof![Just(Settlement::Done), Just(Settlement::HeuristicHazard)])
            .prop_map(|(number, settlement)| Resolution::Settle { number, settlement }),
    ];
    prop_oneof![
        3 => (xids(), 0_u64..20_000, keys, sessions()).prop_map(|(xid, timeout_ms, key, session)| Command::Begin {
            xid,
            timeout_ms,
            key,
            session, tenant: None
        }),
        1 => (0_u8..3).prop_map(|n| Command::OpenSession { name: session_name(), instance: Instance([n; 16]) }),
        4 => (xids(), branches(), 0_u64..20_000)
            .prop_map(|(xid, branches, timeout_ms)| Command::Enlist { xid, branches, timeout_ms, tenant: None }),
        4 => (xids(), listed, 0_u64..20_000, prop::option::weighted(0.3, 1_u32..5), sessions()).prop_map(
            |(xid, branches, vote_timeout_ms, delegate, session)| Command::Prepare {
                xid,
                branches,
                vote_timeout_ms,
                delegate,
                session, tenant: None
            }
        ),
        3 => (xids(), 1_u32..5, any::<bool>()).prop_map(|(xid, number, committed)| {
            let conclusion = if committed { Conclusion::COMMITTED } else { Conclusion::Fenced(None) };
            Command::Conclude { branch: branch(xid, number), conclusion }
        }),
        1 => (xids(), resolution, any::<bool>())
            .prop_map(|(xid, resolution, force)| Command::Resolve { xid, resolution, note: operator_note(), force, seen: None }),
        1 => (xids(), any::<bool>()).prop_map(|(xid, force)| Command::Forget { xid, note: operator_note(), force }),
        12 => (xids(), 1_u32..5, votes()).prop_map(|(xid, number, v)| vote(xid, number, v)),
        1 => xids().prop_map(|xid| Command::Abort { xid, reason: Reason::new(ReasonCode::Rollback, "enough") }),
        1 => xids().prop_map(|xid| Command::PresumeAbort { xid }),
        4 => prop::collection::vec(item, 1..4).prop_map(|items| Command::Settled { items }),
        1 => (0_u64..3, 1_u64..5).prop_map(|(based_on, value)| {
            let settings = settings(Rules { max_branches: value, ..RULES });
            Command::ChangeSettings { based_on, settings, note: operator_note(), summary: value.to_string() }
        }),
    ]
}

/// The commands of each entry, and how many milliseconds it follows the one before.
pub(crate) fn history() -> impl Strategy<Value = Vec<(u64, Vec<Command>)>> {
    let pause = prop_oneof![20 => 0_u64..100, 1 => 0_u64..20_000];
    prop::collection::vec((pause, prop::collection::vec(commands(), 0..4)), 1..60)
}

pub(crate) fn entries(history: Vec<(u64, Vec<Command>)>) -> Vec<Entry> {
    let rules = Rules { max_branches: 3, ..RULES };
    let mut entries = vec![Entry {
        at: at(0),
        commands: vec![Command::InitCluster {
            cluster: ClusterId([3; 16]),
            secret: Secret([4; 32]),
            settings: settings(rules),
        }],
    }];
    let mut ms = 0;
    for (pause, commands) in history {
        ms += pause;
        entries.push(Entry { at: at(ms), commands });
    }
    entries
}

/// Compares one transaction in the ledger with the oracle. `before` is its outcome before the last entry. Returns the
/// outcome now.
fn check(
    ledger: &Ledger,
    oracle: &Oracle,
    xid: Xid,
    before: Option<Outcome>,
) -> Result<Option<Outcome>, TestCaseError> {
    let status = ledger.status(xid);
    let found = status.outcome.map(|outcome| (outcome.value(), outcome.index()));
    let expected = oracle.transaction(xid).and_then(|history| history.outcome);
    match status.state {
        State::Expired => {
            prop_assert!(oracle.is_expired(xid), "{xid} is forgotten before it has expired");
            prop_assert_eq!(found, None);
            prop_assert!(
                expected.is_some() || oracle.transaction(xid).is_none(),
                "an undecided transaction is forgotten"
            );
        }
        State::Unknown => {
            prop_assert!(oracle.transaction(xid).is_none(), "{} is in the log, but not in the ledger", xid)
        }
        State::Active | State::Voting | State::Delegated => {
            let history = oracle.transaction(xid);
            prop_assert!(history.is_some_and(|history| history.closed == (status.state != State::Active)));
            prop_assert!(history.is_some_and(|history| history.delegated == (status.state == State::Delegated)));
            prop_assert_eq!(expected, None);
        }
        State::Decided | State::Ended => prop_assert_eq!(found, expected),
    }
    if let Some(before) = before {
        let now = found.map(|(outcome, _)| outcome);
        prop_assert!(now == Some(before) || status.state == State::Expired, "the outcome {before} became {now:?}");
    }
    for number in 1..5 {
        let may_commit = oracle.may_commit(xid, number);
        match ledger.instruction(branch(xid, number)) {
            Instruction::Commit(_) => prop_assert!(may_commit, "{}:{} is told to commit", xid, number),
            Instruction::Rollback(_) | Instruction::RollbackUnlisted => {
                prop_assert!(!may_commit || status.state == State::Expired, "{}:{} is told to roll back", xid, number);
            }
            Instruction::Wait => prop_assert_eq!(oracle.outcome(xid), None),
        }
    }
    Ok(found.map(|(outcome, _)| outcome).or(before))
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(400) })]

    #[test]
    fn the_ledger_agrees_with_the_oracle_after_every_entry(history in history()) {
        let (mut ledger, mut oracle) = (Ledger::new(), Oracle::default());
        let mut outcomes: BTreeMap<Xid, Option<Outcome>> = BTreeMap::new();
        for (entry, index) in entries(history).iter().zip(1..) {
            let applied = apply(&mut ledger, index, entry);
            oracle.apply(index, entry);
            prop_assert_eq!(applied.answers.len(), entry.commands.len());
            for n in 0..XIDS {
                let xid = nth_xid(n);
                let before = outcomes.get(&xid).copied().flatten();
                outcomes.insert(xid, check(&ledger, &oracle, xid, before)?);
            }
            for n in 0..KEYS {
                let key = key(&n.to_string());
                let holder = ledger.key_holder(&key).map(|(xid, _)| xid);
                prop_assert_eq!(holder, oracle.holder(&key), "one attempt at a time holds the key");
            }
            let recount = ledger.open().filter(|(_, open)| open.is_in_doubt()).count() as u64;
            prop_assert_eq!(ledger.in_doubt_count(), recount);
        }
    }

    #[test]
    fn replicas_are_identical_whenever_they_were_restored_from_a_snapshot(
        history in history(),
        cut in any::<prop::sample::Index>(),
    ) {
        let entries = entries(history);
        let cut = cut.index(entries.len());
        let (mut one, mut other) = (Ledger::new(), Ledger::new());
        for (place, entry) in entries.iter().enumerate() {
            let decoded = stored(ClusterVersion::V4, entry.clone()).entry;
            let index = place as u64 + 1;
            prop_assert_eq!(apply(&mut one, index, entry), apply(&mut other, index, &decoded));
            if place == cut {
                other = restore(sections(&other));
            }
        }
        prop_assert_eq!(sections(&one), sections(&other));
        prop_assert_eq!(format!("{one:?}"), format!("{other:?}"));
    }
}
