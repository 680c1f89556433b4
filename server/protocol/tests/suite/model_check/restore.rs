//! Restores: a backup is taken in every state, and the cluster is lost in every later one.
//!
//! I32: a restored cluster gives no outcome but that of the lost one, unless an admin forces it.

use std::{collections::HashSet, rc::Rc};

use verdict_protocol::{Evidence, FoundBranches, Instruction, Ledger, Outcome, RestoreStage, Thaw};

use super::{
    LAST_RESOURCE, MAX_STATES, TWO, TWO_WITH_ONE_VOTE, enlisting, ledger_digest,
    participants::{Behavior, BranchState},
    scenario,
    scenario::{BRANCHES, Budget, NO_FAULTS, Scenario},
    world::{World, resource, xid},
};
use crate::{
    restore::{assert_frozen, restored},
    support::{Leader, operator_note},
};

/// Returns the outcomes that some thaw gave without force.
fn check_restores(scenario: Scenario) -> HashSet<Outcome> {
    let mut queue = vec![(World::new(&Rc::new(scenario)), None::<(u64, Rc<Ledger>)>)];
    let (mut visited, mut checked, mut proven) = (HashSet::new(), HashSet::new(), HashSet::new());
    let mut actions = Vec::new();
    while let Some((world, backup)) = queue.pop() {
        if !visited.insert((world.digest(), backup.as_ref().map(|(digest, _)| *digest))) {
            continue;
        }
        assert!(visited.len() < MAX_STATES, "the scenario needs a smaller budget");
        if let Some((digest, ledger)) = &backup {
            if checked.insert((*digest, ledger_digest(&world.log.ledger), world.branches)) {
                proven.extend(check_loss(&world, ledger));
            }
        } else {
            let ledger = world.log.ledger.clone();
            queue.push((world.clone(), Some((ledger_digest(&ledger), Rc::new(ledger)))));
        }
        world.actions(&mut actions);
        queue.extend(actions.iter().map(|action| (world.after(*action).unwrap(), backup.clone())));
    }
    proven
}

fn check_loss(lost: &World, backup: &Ledger) -> Vec<Outcome> {
    let log = restored(backup, lost.log.ledger.at(), RestoreStage::Released).log;
    // A delegate decides before the log has its answer.
    let truth = lost.outcome(0).or(lost.branches.contains(&BranchState::Committed).then_some(Outcome::Committed));
    if backup.outcome(xid(0)).is_some() {
        assert_eq!(log.outcome(xid(0)), truth, "I32");
        return Vec::new();
    }
    assert_frozen(&log, xid(0));
    let mut proven = Vec::new();
    for visible in 0..1 << BRANCHES {
        for outcome in [Outcome::Committed, Outcome::Aborted] {
            let mut leader = Leader::elected(log.clone()).0;
            let mut thaw = Thaw::new(xid(0), outcome, evidence(lost, visible), operator_note());
            if leader.thaw(&thaw).is_ok() {
                assert_eq!(Some(outcome), truth, "I32: {thaw:?} of {backup:?}");
                proven.push(outcome);
            } else if Some(outcome) == truth {
                thaw.force = true;
                leader.thaw(&thaw).expect("the true outcome can be forced");
            } else {
                continue;
            }
            for index in (0..BRANCHES).filter(|index| lost.branches[*index] == BranchState::Prepared) {
                match leader.log.ledger.instruction(lost.branch_id(index)) {
                    Instruction::Wait => assert_eq!(visible & (1 << index), 0, "I5: {thaw:?}"),
                    Instruction::Commit(_) => assert_eq!(outcome, Outcome::Committed, "I32: {thaw:?}"),
                    Instruction::Rollback(_) | Instruction::RollbackUnlisted => {
                        assert_eq!(outcome, Outcome::Aborted, "I32: {thaw:?}");
                    }
                }
            }
        }
    }
    proven
}

/// `visible` has a bit for each branch whose resource replies and still has its record.
fn evidence(lost: &World, visible: u8) -> FoundBranches {
    let found = (0..BRANCHES).filter(|index| visible & (1 << index) != 0).map(|index| {
        let evidence = match lost.branches[index] {
            BranchState::Prepared => Evidence::Prepared,
            BranchState::Committed => Evidence::Committed,
            // A database cannot tell a branch that never prepared from one that was rolled back.
            BranchState::RolledBack | BranchState::Lost | BranchState::ReadOnly => Evidence::RolledBack,
            BranchState::Working => Evidence::Unknown,
        };
        ((lost.branch_id(index).number, resource()), evidence)
    });
    found.collect()
}

#[test]
fn no_restore_contradicts_a_commit_or_a_rollback() {
    let budget = Budget { rollbacks: 1, ..NO_FAULTS };
    assert_eq!(check_restores(scenario([Behavior::MayRefuse; 3], &[TWO_WITH_ONE_VOTE], budget)).len(), 2);
}

#[test]
fn no_restore_contradicts_a_transaction_that_was_active_in_the_backup() {
    let behaviors = [Behavior::OnlyReads, Behavior::Prepares, Behavior::Prepares];
    let scenario = enlisting(&[1], scenario(behaviors, &[TWO], Budget { timers: 1, ..NO_FAULTS }));
    assert!(check_restores(scenario).contains(&Outcome::Committed));
}

#[test]
fn no_restore_contradicts_a_last_resource() {
    assert_eq!(check_restores(scenario([Behavior::MayRefuse; 3], &[LAST_RESOURCE], NO_FAULTS)).len(), 2);
}
