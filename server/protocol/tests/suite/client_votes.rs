//! Branches that the client prepares and settles itself, and the credentials that this takes.

use verdict_protocol::{
    BranchId, ClientVote, CoordinatorStats, Credential, Ledger, ListedBranch, Outcome, Refusal, Reply, Request, Secret,
    Settlement, State, StepOutput, Xid,
};

use crate::support::*;

/// Branches with PREPARED votes, but without their credentials.
fn unproven(numbers: &[u32]) -> Vec<ListedBranch> {
    let vote = || Some(ClientVote { proven: false, ..client_vote(PREPARED) });
    numbers.iter().map(|number| ListedBranch { branch: new_branch(*number), vote: vote() }).collect()
}

#[test]
fn a_client_vote_for_an_enlisted_branch_needs_its_credential() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(enlist(x, &[1, 2]));
    let forbidden = Err(Refusal::Forbidden { number: 2 });
    assert_eq!(log.apply(prepare(x, [with_votes(&[(1, PREPARED)]), unproven(&[2])].concat())), forbidden);
    // The attempt does not affect the transaction.
    assert_eq!(log.ledger.status(x).state, State::Active);
    assert!(!log.ledger.would_close(x, &unproven(&[2]), None, None, None));
    log.apply_ok(prepare(x, with_votes(&[(1, PREPARED), (2, PREPARED)])));
    assert_eq!(log.outcome(x), Some(Outcome::Committed));
    // A repeated list needs no credentials: the recorded votes stand.
    log.apply_ok(prepare(x, unproven(&[1, 2])));
}

#[test]
fn a_client_vote_for_a_new_branch_needs_no_credential() {
    let (mut log, x) = (Log::new(), xid(1));
    log.apply_ok(prepare(x, unproven(&[1, 2])));
    assert_eq!(log.outcome(x), Some(Outcome::Committed));
}

#[test]
fn a_credential_is_valid_for_one_branch_in_one_cluster() {
    let (log, x) = (Log::new(), xid(1));
    let own = log.ledger.credential(branch(x, 1)).unwrap();
    assert!(log.ledger.admits(branch(x, 1), &own));
    assert!(!log.ledger.admits(branch(x, 2), &own) && !log.ledger.admits(branch(xid(2), 1), &own));
    assert!(!Secret([8; 32]).admits(branch(x, 1), &own));
    let mut bytes = *own.as_bytes();
    bytes[15] ^= 1;
    assert!(!log.ledger.admits(branch(x, 1), &Credential::from_slice(&bytes).unwrap()));
    assert_eq!(Credential::from_slice(&bytes[..15]), None);
    let uninitialized = Ledger::new();
    assert!(uninitialized.credential(branch(x, 1)).is_none() && !uninitialized.admits(branch(x, 1), &own));
}

/// HMAC-SHA256 over the xid's 16 bytes and the number's 4, big-endian, cut in half.
#[test]
fn the_credential_format_never_changes() {
    let branch = BranchId { xid: Xid::parse("018bcfe5-687b-7000-8000-000000000001").unwrap(), number: 7 };
    let credential = Secret([9; 32]).credential(branch);
    let hex: String = credential.as_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, "271ac4a97f743e63899a91a8b24eddd3");
}

/// A leader that has committed a transaction at 0 ms. Its client prepared both branches and has not settled them.
fn leader_with_client_votes() -> (Leader, Xid) {
    let (mut leader, x) = (Leader::new(), xid(1));
    let outcome = actions(leader.replicate_commit(7, x, with_votes(&[(1, PREPARED), (2, PREPARED)])));
    assert_eq!(outcome, [reply_decided(7, x, leader.outcome(x))], "the client settles the branches");
    (leader, x)
}

fn report(xid: Xid, numbers: &[u32]) -> Request {
    let branches = numbers.iter().map(|number| (*number, Settlement::Done)).collect();
    Request::ReportSettled { xid, branches }
}

#[test]
fn no_outcome_is_sent_to_branches_that_the_client_has_settled() {
    let (mut leader, x) = leader_with_client_votes();
    leader.log.now = at(300);
    let reported = leader.request(8, report(x, &[1, 2]));
    assert_eq!(
        actions(reported.clone()),
        [record_settled(x, 1), record_settled(x, 2), reply(8, Reply::Done { xid: x })]
    );
    assert_eq!(actions(leader.apply(&reported)), []);
    assert_eq!((leader.log.ledger.open_count(), leader.coordinator.stats()), (0, CoordinatorStats::default()));
    assert_eq!(actions(leader.request(9, report(x, &[1]))), [reply(9, Reply::Done { xid: x })], "a repeated report");
}

#[test]
fn after_the_grace_period_the_outcome_is_sent_to_unsettled_branches() {
    let (mut leader, x) = leader_with_client_votes();
    leader.replicate_request(8, report(x, &[2]));
    assert_eq!(actions(leader.wake(799)), []);
    let outcome = leader.outcome(x);
    assert_eq!(actions(leader.wake(800)), [send_outcome(x, 1, outcome)]);
}

#[test]
fn the_outcome_is_sent_if_the_report_of_the_client_is_lost() {
    let (mut leader, x) = leader_with_client_votes();
    let lost = leader.request(8, report(x, &[1, 2]));
    assert!(lost.contains(&record_settled(x, 1)));
    let outcome = leader.outcome(x);
    assert_eq!(actions(leader.wake(4_999)), []);
    assert_eq!(actions(leader.wake(5_000)), [send_outcome(x, 1, outcome), send_outcome(x, 2, outcome)]);
}

#[test]
fn a_new_leader_counts_the_grace_period_from_the_decision() {
    let (old, x) = leader_with_client_votes();
    let mut log = old.log;
    log.now = at(600);
    let (mut leader, effects) = Leader::elected(log);
    assert_eq!(actions(effects), []);
    let outcome = leader.outcome(x);
    assert_eq!(actions(leader.wake(799)), []);
    assert_eq!(actions(leader.wake(800)), [send_outcome(x, 1, outcome), send_outcome(x, 2, outcome)]);
    let mut log = leader.log;
    log.now = at(900);
    assert_eq!(
        actions(Leader::elected(log).1),
        [send_outcome(x, 1, outcome), send_outcome(x, 2, outcome)],
        "the grace period is over already"
    );
}

#[test]
fn a_branch_that_may_be_prepared_receives_rollback_until_it_has_acknowledged() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let mut list = with_votes(&[(1, PREPARED), (2, REFUSED), (3, REFUSED)]);
    list[1].vote.as_mut().unwrap().may_be_prepared = true;
    let outcome = actions(leader.replicate_commit(7, x, list));
    assert_eq!(outcome, [reply_decided(7, x, leader.outcome(x))]);
    assert_eq!(leader.log.outcome(x), Some(Outcome::Aborted));
    let outcome = leader.outcome(x);
    assert_eq!(
        actions(leader.wake(800)),
        [send_outcome(x, 1, outcome), send_outcome(x, 2, outcome)],
        "branch 3 has rolled back by itself"
    );
    leader.replicate_ack(x, 1);
    assert_eq!(leader.log.ledger.status(x).state, State::Decided);
    let mut log = leader.log;
    log.now = at(900);
    let (mut leader, effects) = Leader::elected(log);
    assert_eq!(actions(effects), [send_outcome(x, 2, outcome)], "the next leader continues at once");
    leader.replicate_ack(x, 2);
    assert_eq!(leader.log.ledger.status(x).state, State::Ended);
}

#[test]
fn one_branch_that_did_not_answer_is_enough_to_abort() {
    let (mut log, x) = (Log::new(), xid(1));
    let mut list = with_votes(&[(1, PREPARED), (2, REFUSED)]);
    list[1].vote.as_mut().unwrap().may_be_prepared = true;
    log.apply_ok(prepare(x, list));
    let status = log.ledger.status(x);
    assert_eq!(log.outcome(x), Some(Outcome::Aborted));
    assert_eq!(status.reason.unwrap().text, "branch 2 (seats) refused");
    assert_eq!(status.transaction.unwrap().unsettled().count(), 2);
}

#[test]
fn a_branch_that_votes_after_the_decision_receives_the_outcome_at_once() {
    let (mut leader, x) = leader_with_client_votes();
    let again = leader.request(
        8,
        Request::Vote { branch: branch(x, 1), vote: PREPARED, reason: None, output: StepOutput::default() },
    );
    let outcome = leader.outcome(x);
    assert!(leader.apply(&again).contains(&send_outcome(x, 1, outcome)));
}

#[test]
fn a_settlement_report_before_the_decision_is_refused() {
    let (mut leader, x) = (Leader::new(), xid(1));
    let refused = |refusal| [reply(8, Reply::Refused(refusal))];
    assert_eq!(actions(leader.request(8, report(x, &[1]))), refused(Refusal::UnknownTransaction));
    leader.log.apply_ok(enlist(x, &[1]));
    assert_eq!(actions(leader.request(8, report(x, &[1]))), refused(Refusal::Undecided));
    leader.replicate_commit(7, x, listed(&[1]));
    assert_eq!(actions(leader.request(8, report(x, &[1]))), refused(Refusal::Undecided));
    leader.log.advance_to(60_000);
    assert_eq!(actions(leader.request(8, report(xid(2), &[1]))), refused(Refusal::Expired));
}

#[test]
fn a_client_may_report_a_branch_that_the_cluster_prepared() {
    let (mut leader, x) = (Leader::new(), xid(1));
    leader.replicate_commit(7, x, listed(&[1]));
    leader.replicate_vote(x, 1, PREPARED);
    // The outcome is on its way to the branch. The report arrives before the acknowledgement.
    let reported = leader.request(8, report(x, &[1]));
    assert!(reported.contains(&record_settled(x, 1)));
    leader.apply(&reported);
    assert_eq!(actions(leader.receive_ack(x, 1)), []);
    assert_eq!(leader.coordinator.stats(), CoordinatorStats::default());
}
