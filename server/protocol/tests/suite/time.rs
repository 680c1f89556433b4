//! Log time: deadlines, expiry of transactions (the horizon), and clocks that are wrong.

use verdict_protocol::{
    Change, ClusterId, ClusterVersion, Command, Entry, Event, Instruction, Ledger, ListedBranch, LogClock, LogTime,
    NewBranch, Outcome, Phase, ReasonCode, Refusal, Reply, Request, Secret, SettledItem, Settlement, State,
    VersionedEntry, Xid, apply_versioned,
};

use crate::support::*;

#[test]
fn log_time_never_runs_backwards() {
    let mut log = Log::new();
    log.advance_to(5_000);
    log.advance_to(1_000);
    assert_eq!(log.ledger.at(), at(5_000));
}

/// Log time never jumps. It follows the wall clocks of the nodes by running faster or slower, by a tenth at most. The
/// time at which a client claims to have begun does not affect it.
#[test]
fn wall_clock_steps_and_time_zones_change_no_timer_and_no_outcome() {
    const HOUR: i64 = 3_600_000;
    const ZONES: [i64; 3] = [5 * HOUR + HOUR * 3 / 4, 0, -8 * HOUR];
    // How far the wall clock of each node jumps after half a second.
    let jumps = [[0; 3], [365 * 24 * HOUR, 0, 0], [-HOUR, -HOUR, 0], [HOUR; 3], [-HOUR, HOUR, HOUR], ZONES];
    for (jump, client_off) in jumps.into_iter().flat_map(|jump| [-900_i64, 0, 900].map(|client_off| (jump, client_off)))
    {
        let wall_clocks =
            |ms: u64| jump.map(|jump| at(ms).as_millis().saturating_add_signed(if ms < 500 { 0 } else { jump }));
        let created_at = LogTime::from_millis(START_MS.saturating_add_signed(client_off));
        let [silent, complete] = [1, 2].map(|n| Xid::new(created_at, 1, n));
        let (mut leader, mut clock) = (Leader::new(), LogClock::start(at(0), 0, &mut wall_clocks(0)));
        for x in [silent, complete] {
            leader.replicate_commit(7, x, listed(&[1, 2]));
            leader.receive_vote(x, 1, PREPARED);
        }
        let ended_after = (0..4_000_u64).find(|ms| {
            if ms % 100 == 0 {
                clock.steer(ms * 1_000, &mut wall_clocks(*ms));
            }
            leader.log.now = clock.now(ms * 1_000);
            let effects = if *ms == 1_500 {
                leader.receive_vote(complete, 2, PREPARED)
            } else {
                leader.handle(Event::TimerFired)
            };
            leader.apply(&effects);
            leader.log.ledger.outcome(silent).is_some()
        });
        let case = format!("nodes jump by {jump:?}, client is off by {client_off}: {ended_after:?}");
        assert!(ended_after.is_some_and(|ms| (1_850..=2_180).contains(&ms)), "the timeout is two seconds: {case}");
        let reason = leader.log.ledger.status(silent).reason.map(|reason| reason.code);
        assert_eq!(
            (leader.log.outcome(silent), reason),
            (Some(Outcome::Aborted), Some(ReasonCode::Deadline)),
            "{case}"
        );
        assert_eq!(leader.log.outcome(complete), Some(Outcome::Committed), "{case}");
    }
}

#[test]
fn timeouts_are_capped_at_the_longest_lifetime() {
    let mut log = Log::new();
    let begin = Command::Begin { xid: xid(1), timeout_ms: u64::MAX, key: None, session: None, tenant: None };
    assert_eq!(log.changes(begin), [Change::Begun { xid: xid(1), expires_at: at(60_000) }]);
    let forever = Command::Prepare {
        xid: xid(2),
        branches: listed(&[1]),
        vote_timeout_ms: u64::MAX,
        delegate: None,
        session: None,
        tenant: None,
    };
    assert_eq!(log.changes(forever), [Change::ListClosed { xid: xid(2), deadline: at(10_000) }]);
}

#[test]
fn no_command_begins_an_expired_transaction() {
    let (mut log, x) = (Log::new(), xid(1));
    log.advance_to(20_001);
    let begin = Command::Begin { xid: x, timeout_ms: 1, key: None, session: None, tenant: None };
    let presume = Command::PresumeAbort { xid: x };
    let commands =
        [begin, enlist(x, &[1]), prepare(x, with_votes(&[(1, PREPARED)])), vote(x, 1, PREPARED), abort(x), presume];
    for command in commands {
        assert_eq!(log.apply(command.clone()), Err(Refusal::Expired), "{command:?}");
    }
    assert_eq!(log.ledger.status(x).state, State::Expired);
    assert_eq!(log.ledger.status(x).outcome, None);
}

#[test]
fn after_expiry_branches_receive_rollback_and_clients_receive_expired() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED)])));
    log.apply_ok(settle(x, 1));
    log.advance_to(30_000);
    assert_eq!(log.ledger.instruction(branch(x, 1)), Instruction::RollbackUnlisted);
    assert_eq!((log.ledger.status(x).state, log.ledger.status(x).outcome), (State::Expired, None));
    assert_eq!(log.ledger.outcome_count(), 0);
}

#[test]
fn participants_keep_records_of_unsettled_transactions() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED), (2, PREPARED)])));
    log.apply_ok(settle(x, 1));
    log.advance_to(30_000);
    assert_eq!((log.ledger.horizon(), log.ledger.settled_horizon(&new_branch(1).resource)), (at(10_000), at(0)));
    let item = SettledItem { branch: branch(x, 2), settlement: Settlement::HeuristicHazard };
    log.apply_ok(Command::Settled { items: vec![item] });
    assert_eq!(
        (log.ledger.open_count(), log.ledger.settled_horizon(&new_branch(1).resource)),
        (1, at(10_000)),
        "only an operator can settle it"
    );
}

#[test]
fn an_unreachable_participant_does_not_make_others_keep_their_records() {
    let unreachable = |number| NewBranch { resource: "unreachable".try_into().unwrap(), ..new_branch(number) };
    let listed = |vote| {
        let seats = ListedBranch { branch: new_branch(1), vote: Some(client_vote(vote)) };
        vec![seats, ListedBranch { branch: unreachable(2), vote: None }]
    };
    let (mut log, [x, y, z]) = (Log::new(), [xid(1), xid(2), xid(3)]);
    let seats = new_branch(1).resource;
    log.apply_ok(prepare(x, listed(PREPARED)));
    log.apply_ok(abort(x));
    log.apply_ok(prepare(y, listed(REFUSED)));
    let delegate = Some(2);
    log.apply_ok(Command::Prepare {
        xid: z,
        branches: listed(READ_ONLY),
        vote_timeout_ms: 1_000,
        delegate,
        session: None,
        tenant: None,
    });
    log.advance_to(30_000);
    assert_eq!((log.ledger.open_count(), log.ledger.settled_horizon(&seats)), (3, x.created_at()));
    log.apply_ok(settle(x, 1));
    assert_eq!((log.ledger.open_count(), log.ledger.settled_horizon(&seats)), (3, at(10_000)));
    assert_eq!(log.ledger.settled_horizon(&unreachable(2).resource), x.created_at());
    let restored = restore(log.sections());
    assert_eq!(restored.settled_horizon(&seats), at(10_000));
    assert_eq!(restored.settled_horizon(&unreachable(2).resource), x.created_at());
}

#[test]
fn an_outcome_is_kept_until_its_xid_has_expired() {
    let mut log = Log::new();
    for ms in (0..60_000).step_by(250) {
        log.now = at(ms);
        log.apply_ok(prepare(xid_created_at(ms, ms), with_votes(&[(1, READ_ONLY)])));
        for created_ms in (0..=ms).step_by(250) {
            let state = log.ledger.status(xid_created_at(created_ms, created_ms)).state;
            assert_ne!(state, State::Unknown, "created at {created_ms}, forgotten but not expired at {ms}");
            assert!(
                ms - created_ms > 20_000 || state == State::Ended,
                "created at {created_ms}, forgotten too early at {ms}"
            );
        }
    }
    assert!(log.ledger.outcome_count() < 100, "{} outcomes are kept", log.ledger.outcome_count());
}

#[test]
fn the_retention_time_of_an_outcome_starts_with_the_decision() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(enlist(x, &[1]));
    log.advance_to(25_000);
    log.apply_ok(prepare(x, with_votes(&[(1, READ_ONLY)])));
    log.advance_to(44_000);
    assert_eq!(log.outcome(x), Some(Outcome::Committed));
    log.advance_to(46_000);
    assert_eq!(log.ledger.status(x).state, State::Expired);
}

#[test]
fn begin_may_ask_for_a_longer_lifetime() {
    let begin = |xid, timeout_ms| Command::Begin { xid, timeout_ms, key: None, session: None, tenant: None };
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(begin(x, 45_000));
    log.apply_ok(begin(xid(2), 90_000));
    let expires_at = |log: &Log, xid| {
        let Phase::Active { expires_at } = log.ledger.transaction(xid).unwrap().phase else { panic!("not active") };
        expires_at
    };
    assert_eq!(expires_at(&log, x), at(45_000));
    assert_eq!(expires_at(&log, xid(2)), at(RULES.longest_lifetime_ms));
    // An open transaction does not expire when the horizon passes it, and participants keep their records of it.
    log.advance_to(40_000);
    assert_eq!(log.ledger.settled_horizon(&new_branch(1).resource), x.created_at());
    log.apply_ok(enlist(x, &[1]));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED)])));
    assert_eq!(log.outcome(x), Some(Outcome::Committed));
    // Only Begin may ask for that.
    let y = xid_created_at(40_000, 3);
    log.apply_ok(Command::Enlist { xid: y, branches: vec![new_branch(1)], timeout_ms: 90_000, tenant: None });
    assert_eq!(expires_at(&log, y), at(50_000));
}

#[test]
fn an_unsettled_transaction_keeps_its_outcome_past_the_retention_time() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED), (2, PREPARED)])));
    log.apply_ok(abort(xid(2)));
    log.advance_to(1_000_000);
    assert_eq!(log.ledger.outcome_count(), 0);
    assert_eq!((log.ledger.status(x).state, log.outcome(x)), (State::Decided, Some(Outcome::Committed)));
    assert!(matches!(log.ledger.instruction(branch(x, 1)), Instruction::Commit(_)));
    assert!(matches!(log.ledger.instruction(branch(x, 3)), Instruction::Rollback(_)));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED), (2, PREPARED)])));
    log.apply_ok(settle(x, 1));
    log.apply_ok(settle(x, 2));
    assert_eq!(log.ledger.status(x).state, State::Expired);
}

#[test]
fn an_undecided_transaction_stays_open_however_old_it_is() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, listed(&[1])));
    log.advance_to(1_000_000);
    log.apply_ok(vote(x, 1, PREPARED));
    assert_eq!(log.outcome(x), Some(Outcome::Committed));
}

#[test]
fn an_xid_from_the_future_fails_enlist_and_aborts_on_prepare() {
    let (mut log, x) = (Log::new(), xid_created_at(1_001, 1));
    let skewed = Err(Refusal::Skewed { ahead_ms: 1_001, allowed_ms: 1_000 });
    log.apply_ok(enlist(xid_created_at(1_000, 1), &[1]));
    assert_eq!(log.apply(enlist(x, &[1])), skewed);
    assert_eq!(log.outcome(x), None);
    assert_eq!(log.apply(prepare(x, with_votes(&[(1, PREPARED)]))), skewed);
    assert_eq!(log.outcome(x), Some(Outcome::Aborted));
    assert_eq!(log.ledger.status(x).reason.unwrap().code, ReasonCode::Skewed);
    assert!(matches!(log.ledger.instruction(branch(x, 1)), Instruction::Rollback(_)));
}

#[test]
fn the_outcome_of_an_xid_from_the_future_is_kept_until_the_xid_expires() {
    let (mut log, x) = (Log::new(), xid_created_at(100_000, 1));
    log.apply_ok(Command::PresumeAbort { xid: x });
    for ms in (0..=120_000).step_by(500) {
        log.advance_to(ms);
        assert_eq!(log.outcome(x), Some(Outcome::Aborted), "forgotten at {ms}, although the xid could still begin");
        log.apply_ok(prepare(x, with_votes(&[(1, PREPARED)])));
    }
    log.advance_to(121_001);
    assert_eq!(log.ledger.status(x).state, State::Expired);
    assert_eq!(log.apply(prepare(x, with_votes(&[(1, PREPARED)]))), Err(Refusal::Expired));
}

#[test]
fn outcomes_of_xids_from_the_future_are_limited_and_share_one_snapshot_section() {
    const YEAR_MS: u64 = 365 * 86_400_000;
    let mut log = Log::new();
    let future = |n| xid_created_at(YEAR_MS + n * RULES.bucket_ms, n);
    let presume_abort = |n| Command::PresumeAbort { xid: future(n) };
    for n in 0..10_010 {
        log.apply_ok(presume_abort(n));
        assert_eq!(log.outcome(future(n)), Some(Outcome::Aborted));
    }
    assert_eq!((log.ledger.outcome_count(), log.sections().len()), (10_000, 3));
    // The oldest outcomes were dropped. They are decided again when a branch asks.
    assert_eq!((log.outcome(future(9)), log.outcome(future(10))), (None, Some(Outcome::Aborted)));
    log.apply_ok(presume_abort(9));
    assert_eq!(log.outcome(future(9)), Some(Outcome::Aborted));
    assert_eq!(format!("{:?}", restore(log.sections())), format!("{:?}", log.ledger));
}

#[test]
fn after_all_clocks_were_set_forward_new_transactions_are_judged_by_them() {
    let (mut log, x) = (Log::new(), xid_created_at(3_600_000, 1));
    assert!(matches!(log.apply(enlist(x, &[1])), Err(Refusal::Skewed { .. })));
    log.apply_ok(Command::RecordClockOffset { offset_ms: 3_600_000 });
    log.apply_ok(enlist(x, &[1]));
    log.apply_ok(enlist(xid(2), &[1]));
    assert_eq!((log.ledger.at(), log.ledger.horizon()), (at(0), at(0).minus(20_000)), "no transaction expires early");
    let ahead = log.apply(enlist(xid_created_at(3_601_001, 3), &[1]));
    assert_eq!(ahead, Err(Refusal::Skewed { ahead_ms: 1_001, allowed_ms: 1_000 }));
}

/// Log time follows the clocks slowly, so these transactions are from its future for a long time.
#[test]
fn after_all_clocks_were_set_forward_no_committed_transaction_is_forgotten() {
    let mut log = Log::new();
    log.apply_ok(Command::RecordClockOffset { offset_ms: 3_600_000 });
    let born = log.now.plus(3_600_000);
    let first = Xid::new(born, 0, 0);
    for random in 0..10_100 {
        log.apply_ok(prepare(Xid::new(born, 0, random), with_votes(&[(1, READ_ONLY)])));
    }
    log.apply_ok(abort(first));
    assert_eq!(log.outcome(first), Some(Outcome::Committed));
}

#[test]
fn a_cluster_formed_with_fast_clocks_accepts_transactions_after_they_are_corrected() {
    let mut log = Log::new();
    // The clocks are corrected by an hour, far behind the horizon.
    let real_xid = |ms: i64| Xid::new(LogTime::from_millis(START_MS.saturating_add_signed(ms - 3_600_000)), 1, 1);
    assert_eq!(log.apply(enlist(real_xid(0), &[1])), Err(Refusal::Expired));
    log.apply_ok(Command::RecordClockOffset { offset_ms: -3_600_000 });
    log.apply_ok(enlist(real_xid(0), &[1]));
    assert_eq!(
        log.apply(enlist(real_xid(-1), &[1])),
        Err(Refusal::Expired),
        "this xid had expired before the correction"
    );
    // This holds until the corrected clocks, too, have passed the time at which the cluster was formed.
    for ms in (0..3_700_000).step_by(10_000) {
        log.advance_to(ms);
        let x = real_xid(i64::try_from(ms).unwrap());
        log.apply_ok(prepare(x, with_votes(&[(1, READ_ONLY)])));
        log.apply_ok(prepare(x, with_votes(&[(1, READ_ONLY)])));
        assert_eq!(log.outcome(x), Some(Outcome::Committed));
    }
    assert!(log.ledger.settled_horizon(&new_branch(1).resource) <= log.ledger.horizon());
}

/// A forgotten transaction must not begin again, so the horizon stands still until the clocks reach it.
#[test]
fn setting_the_clocks_back_does_not_revive_forgotten_transactions() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, with_votes(&[(1, READ_ONLY)])));
    log.advance_to(60_000);
    let horizon = log.ledger.horizon();
    log.apply_ok(Command::RecordClockOffset { offset_ms: -50_000 });
    assert_eq!(log.ledger.horizon(), horizon);
    assert_eq!(log.apply(prepare(x, with_votes(&[(1, READ_ONLY)]))), Err(Refusal::Expired));
    log.advance_to(100_000);
    assert_eq!(log.ledger.horizon(), horizon, "the clocks have not reached the horizon");
    log.advance_to(120_000);
    assert_eq!(log.ledger.horizon(), at(50_000));
}

/// Its branches may have rolled back, so a late Commit with their votes must not commit it.
#[test]
fn an_xid_that_was_reported_as_expired_stays_expired_when_the_clocks_of_a_young_cluster_are_set_back() {
    let born = |ms: i64| Xid::new(LogTime::from_millis(START_MS.saturating_add_signed(ms - 3_600_000)), 1, 1);
    let (x, reason) = (born(500), verdict_protocol::Reason::new(ReasonCode::Rollback, ""));
    let branches = with_votes(&[(1, PREPARED)]);
    let commit = Request::Commit {
        xid: x,
        branches: branches.clone(),
        origins: Vec::new(),
        vote_timeout_ms: 1_000,
        delegate: None,
        session: None,
        tenant: None,
    };
    for request in [commit, Request::Rollback { xid: x, reason }, Request::Inquire { branch: branch(x, 1), held_ms: 0 }]
    {
        let mut log = Log { ledger: Ledger::new(), index: 1, now: at(0) };
        let commands = vec![Command::InitCluster {
            cluster: ClusterId([7; 16]),
            secret: Secret([9; 32]),
            settings: settings(RULES),
        }];
        apply_versioned(&mut log.ledger, 1, &VersionedEntry::new(ClusterVersion::V5, Entry { at: log.now, commands }));
        let (mut leader, _) = Leader::elected(log);
        let told = actions(leader.replicate_request(1, request));
        let rollback = Reply::Instruction { branch: branch(x, 1), order: Instruction::RollbackUnlisted };
        assert!(told == [reply(1, Reply::Refused(Refusal::Expired))] || told == [reply(1, rollback)], "{told:?}");

        let log = &mut leader.log;
        log.ledger = restore(log.sections());
        log.apply_ok(Command::RecordClockOffset { offset_ms: -3_600_000 });
        assert_eq!(log.apply(prepare(x, branches.clone())), Err(Refusal::Expired));
        log.apply_ok(prepare(born(501), branches.clone()));
    }
}
