//! What follows for a frozen transaction from the backup and from what its resources hold.

use verdict_protocol::{
    Branch, BranchNumber, Ledger, OpenTransaction, Outcome, Phase, ResourceKind, Saga, StepKind, Vote, Xid,
};

use super::{
    Holding::{self, Begun, Committed, Done, Nothing, Prepared, ReadOnly, Refused, RolledBack, Undone, Unknown},
    Holdings,
    waiting::waits_until,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Thaw(Outcome),
    /// As after a change of the leader.
    Continue,
}

/// What is known of the time after the backup.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Loss {
    /// The admin accepts that its keys, signals and cancellations are lost.
    pub(crate) is_accepted: bool,
    /// The backup is a recent following one.
    pub(crate) is_short: bool,
}

const COMMIT: Action = Action::Thaw(Outcome::Committed);
const ABORT: Action = Action::Thaw(Outcome::Aborted);
const MIXED: Problem = Problem::Other("a branch has committed and another has not: repair the data");
const UNREAD: Problem = Problem::Other("a resource cannot tell what it has done");

/// Why a person has to look.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Problem {
    /// The list of branches is lost, and the branches show no outcome.
    #[error("another branch may have committed without a trace: look at the data")]
    NoTrace,
    #[error("{0}")]
    Other(&'static str),
}

type Judgement = Result<Action, Problem>;

/// Unless the loss is accepted, it contradicts nothing that the lost cluster may have told a client.
pub(crate) fn judge(ledger: &Ledger, xid: Xid, held: &Holdings, loss: Loss) -> Judgement {
    let case = Case { ledger, xid, held, loss };
    match ledger.transaction(xid).filter(|_| ledger.has_branch_list(xid)) {
        Some(open) => open.saga.as_ref().map_or_else(|| case.with_list(open), |saga| case.of_saga(open, saga)),
        None => case.without_list(),
    }
}

/// Whether a frozen saga would be aborted as soon as it went on.
pub(crate) fn is_overdue(ledger: &Ledger, xid: Xid) -> bool {
    let saga = ledger.transaction(xid).filter(|open| open.saga.is_some() && ledger.is_frozen(xid));
    saga.is_some_and(|open| matches!(open.phase, Phase::Voting { deadline, .. } if deadline <= ledger.at()))
}

/// Whether the records rule out that an undecided transaction has committed.
pub(crate) fn shows_abort(ledger: &Ledger, xid: Xid, held: &Holdings) -> bool {
    let has_voted = |number| ledger.transaction(xid).and_then(|open| open.branches.get(number)?.vote).is_some();
    let is_refused = held.0.iter().any(|((number, _), it)| *it == Refused && !has_voted(number));
    (is_refused || held.has(Undone)) && !held.has(Committed) && ledger.outcome(xid).is_none()
}

/// The steps of an undecided saga that a commit needs, and that have certainly not run.
pub(crate) fn missing_steps(ledger: &Ledger, xid: Xid, held: &Holdings) -> Vec<BranchNumber> {
    let open = ledger.transaction(xid).filter(|_| ledger.outcome(xid).is_none() && !held.has(Committed));
    let Some((open, saga)) = open.and_then(|open| Some((open, open.saga.as_ref()?))) else { return Vec::new() };
    let lacking = held.0.iter().filter(|(_, it)| **it == Nothing).map(|((number, _), _)| *number);
    lacking.filter(|number| saga.kind(*number) != StepKind::Retriable && open.branches[number].vote.is_none()).collect()
}

struct Case<'a> {
    ledger: &'a Ledger,
    xid: Xid,
    held: &'a Holdings,
    loss: Loss,
}

impl Case<'_> {
    fn lossy(&self, action: Action) -> Judgement {
        if self.loss.is_accepted { Ok(action) } else { Err(Problem::Other("--accept-loss settles it")) }
    }

    fn any(&self, open: &OpenTransaction, is_meant: impl Fn(BranchNumber, &Branch, Holding) -> bool) -> bool {
        open.branches.iter().any(|(number, branch)| {
            is_meant(*number, branch, self.held.0.get(&(*number, branch.resource.clone())).copied().unwrap_or(Unknown))
        })
    }

    fn with_list(&self, open: &OpenTransaction) -> Judgement {
        let has_failed = self.any(open, |_, branch, held| {
            matches!((branch.vote, held), (Some(Vote::Prepared), RolledBack) | (None, Refused))
        });
        // A delegate's own application may still commit it.
        let lacks_vote = matches!(open.phase, Phase::Voting { delegate: None, .. })
            && self.any(open, |_, branch, held| branch.vote.is_none() && matches!(held, Nothing | RolledBack));
        match (self.held.has(Committed), has_failed) {
            (true, true) => Err(MIXED),
            (true, false) => Ok(COMMIT),
            (false, true) => Ok(ABORT),
            _ if self.held.has(Unknown) => Err(UNREAD),
            _ if lacks_vote => self.lossy(ABORT),
            _ => Err(Problem::Other("no branch has committed: look at what the client was told")),
        }
    }

    fn of_saga(&self, open: &OpenTransaction, saga: &Saga) -> Judgement {
        let votes = |number| saga.kind(number) != StepKind::Retriable;
        let decided = self.ledger.outcome(self.xid).map(|outcome| outcome.value());
        // A repeated call is harmless only where a record answers it, or the idempotency key of a web service.
        let is_blind = |number, step: &Branch, held| {
            step.awaits_settling() && held == Unknown && !(decided == Some(Outcome::Committed) && votes(number))
        };
        let is_web =
            |step: &Branch| ResourceKind::of(&step.resource, self.ledger.settings()) == Some(ResourceKind::Web);
        let trusts_keys = self.loss.is_accepted && decided.is_some();
        if self.any(open, |number, step, held| is_blind(number, step, held) && !(trusts_keys && is_web(step))) {
            return Err(match decided {
                Some(Outcome::Committed) => {
                    Problem::Other("it is COMMITTED, and a resource cannot tell whether its step was done")
                }
                Some(Outcome::Aborted) => {
                    Problem::Other("it is ABORTED, and a resource cannot tell whether its step was undone")
                }
                None => return self.of_blind_saga(),
            });
        }
        let is_undone = |held| matches!(held, Refused | RolledBack | Undone);
        let commit = if self.any(open, |_, step, held| step.awaits_settling() && is_undone(held)) {
            Err(Problem::Other("a step was finished by hand: name it in `verdict tx thaw --finished`"))
        } else if self.any(open, |number, _, held| !votes(number) && held != Committed)
            && self.any(open, |number, step, _| votes(number) && step.vote.is_none())
            && !matches!(open.phase, Phase::Decided { .. })
        {
            Err(Problem::Other("a retriable step is unsent, and would lack the results that came after the backup"))
        } else {
            Ok(COMMIT)
        };
        let has_failed = self.any(open, |number, _, held| votes(number) && is_undone(held));
        let has_work = self.any(open, |number, step, held| {
            votes(number) && step.vote.is_none() && !matches!(held, Done | Prepared | ReadOnly)
        });
        match (&open.phase, self.held.has(Committed)) {
            (Phase::Decided { outcome: Outcome::Aborted, .. }, _) => Ok(ABORT),
            (Phase::Decided { .. }, _) => commit,
            (_, true) if has_failed => Err(MIXED),
            _ if has_failed => Ok(ABORT),
            // Only the pivot can have decided, and it answers as before.
            (Phase::Delegated { .. }, _) => Ok(Action::Continue),
            (_, true) => commit,
            _ if self.any(open, |number, _, held| held == Begun && saga.kind(number) != StepKind::Step) => Err(UNREAD),
            // What has begun may be the step's undo.
            _ if self.held.has(Begun) => self.lossy(ABORT),
            _ if !has_work && commit.is_ok() => self.lossy(COMMIT),
            // Going on would undo what the lost cluster has most likely committed.
            _ if !has_work && is_overdue(self.ledger, self.xid) => commit,
            _ => self.lossy(Action::Continue),
        }
    }

    /// It is undecided, and not all of its resources can tell what the lost cluster did.
    fn of_blind_saga(&self) -> Judgement {
        match waits_until(self.ledger, self.xid, self.held) {
            _ if is_overdue(self.ledger, self.xid) => {
                Err(Problem::Other("its time limit has passed, and a resource cannot tell what it has done"))
            }
            None => Err(UNREAD),
            Some(end) if end <= self.ledger.frozen_before() => Err(Problem::Other(
                "it waited, and its timer or a time limit may have ended before the cluster was lost",
            )),
            Some(_) if self.loss.is_short => self.lossy(Action::Continue),
            Some(_) => Err(Problem::Other("it waited, and may have received a signal or a cancel since the backup")),
        }
    }

    fn without_list(&self) -> Judgement {
        let held = self.held;
        let thawed = self.ledger.outcome(self.xid).map(|outcome| outcome.value());
        let has_failed = held.has(Refused) || held.has(Undone) || thawed == Some(Outcome::Aborted);
        // No saga has a database as a step.
        let is_two_phase = held.0.keys().any(|(_, resource)| {
            matches!(
                ResourceKind::of(resource, self.ledger.settings()),
                Some(ResourceKind::Database { .. } | ResourceKind::Xa { .. })
            )
        });
        match (held.has(Committed) || thawed == Some(Outcome::Committed), has_failed) {
            (true, true) => Err(MIXED),
            _ if held.ambiguous().is_some() => {
                Err(Problem::Other("resources share a table: name each branch's own in `verdict tx thaw --branch`"))
            }
            (true, _) if is_two_phase && thawed.is_none() => self.lossy(COMMIT),
            (true, _) => Err(Problem::Other("it has committed, and its plan is lost: do the steps that are missing")),
            (_, true) if is_two_phase => Ok(ABORT),
            (_, true)
                if self.ledger.settings().resources.values().any(|it| ResourceKind::parse(it).calls_web_service()) =>
            {
                Err(Problem::Other(
                    "it was aborted, and its lost plan may have steps at web services: undo those by hand",
                ))
            }
            (_, true) if held.standing().count() <= 1 => Ok(ABORT),
            (_, true) => Err(Problem::Other("it was aborted, and the order of its undos is lost")),
            _ if held.has(Done) || held.has(Begun) => {
                Err(Problem::Other("its plan is lost: do the steps that are missing, or abort it"))
            }
            _ => Err(Problem::NoTrace),
        }
    }
}

#[cfg(test)]
mod tests {
    use verdict_protocol::{
        BranchId, ClusterId, ClusterVersion, Command, Entry, ListedBranch, LogTime, NewBranch, PlannedStep,
        ResourceName, SagaPlan, Secret, Settings, StepOrder, VersionedEntry, apply_versioned,
    };

    use super::*;

    const AT: LogTime = LogTime::from_millis(1_800_000_000_000);

    fn resource() -> ResourceName {
        ResourceName::try_from("shop").expect("the name is valid")
    }

    /// Of a saga with two steps, a pivot and a retriable step. The backup has so many of its votes, or not even its plan.
    fn judged(votes: Option<u32>, held: &[Holding]) -> [Option<Action>; 2] {
        let xid = Xid::new(AT, 0, 1);
        let kinds = [StepKind::Step, StepKind::Step, StepKind::Pivot, StepKind::Retriable];
        let steps = (1..).zip(kinds).map(|(number, kind)| PlannedStep {
            branch: NewBranch { number, resource: resource(), payload: Default::default() },
            order: StepOrder { kind, after: (1..number).collect(), ..StepOrder::default() },
        });
        let plan = SagaPlan {
            steps: steps.collect(),
            time_limit_ms: 1_000,
            key: None,
            undo_at_once: false,
            sender_commits: false,
        };
        let submit = votes.map(|_| Command::Submit { xid, plan, tenant: None, keep_aborted: false });
        judged_after(submit, xid, votes.unwrap_or(0), held)
    }

    /// Without and with `--accept-loss`.
    fn judged_after(start: Option<Command>, xid: Xid, votes: u32, held: &[Holding]) -> [Option<Action>; 2] {
        let (cluster, secret, settings) = (ClusterId([7; 16]), Secret([9; 32]), Settings::default());
        let mut commands = vec![Command::InitCluster { cluster, secret, settings }];
        commands.extend(start);
        commands.extend((1..=votes).map(|number| Command::Vote {
            branch: BranchId { xid, number },
            vote: Vote::Prepared,
            reason: None,
            output: Default::default(),
        }));
        let mut ledger = Ledger::new();
        apply_versioned(&mut ledger, 1, &VersionedEntry::new(ClusterVersion::HIGHEST, Entry { at: AT, commands }));
        let held = Holdings((1..).zip(held).map(|(number, it)| ((number, resource()), *it)).collect());
        [false, true].map(|is_accepted| judge(&ledger, xid, &held, Loss { is_accepted, is_short: true }).ok())
    }

    #[test]
    fn a_two_phase_commit_is_aborted_only_if_it_cannot_have_committed() {
        let (proven, lossy, person) = (|action| [Some(action); 2], |action| [None, Some(action)], [None; 2]);
        // The backup has the vote of the first branch.
        for (delegate, held, expected) in [
            (None, [Prepared, Prepared, Prepared], person),
            (None, [Prepared, ReadOnly, Prepared], person),
            (None, [Nothing, Prepared, Prepared], person),
            (None, [Prepared, Unknown, Nothing], person),
            (None, [Prepared, Prepared, Nothing], lossy(ABORT)),
            (None, [Prepared, Prepared, RolledBack], lossy(ABORT)),
            (Some(3), [Prepared, Prepared, Nothing], person),
            (None, [Prepared, Unknown, Refused], proven(ABORT)),
            (None, [RolledBack, Unknown, Prepared], proven(ABORT)),
            (None, [Prepared, Unknown, Committed], proven(COMMIT)),
            (None, [RolledBack, Prepared, Committed], person),
        ] {
            let (xid, branch) =
                (Xid::new(AT, 0, 1), |number| NewBranch { number, resource: resource(), payload: Default::default() });
            let branches = (1..=3).map(|number| ListedBranch { branch: branch(number), vote: None }).collect();
            let start =
                Command::Prepare { xid, branches, vote_timeout_ms: 1_000, delegate, session: None, tenant: None };
            assert_eq!(judged_after(Some(start), xid, 1, &held), expected, "{delegate:?} {held:?}");
        }
    }

    #[test]
    fn a_saga_is_settled_only_as_far_as_its_records_show() {
        let (proven, lossy, person) = (|action| [Some(action); 2], |action| [None, Some(action)], [None; 2]);
        for (votes, held, expected) in [
            (Some(1), &[Done, Nothing, Nothing, Nothing][..], lossy(Action::Continue)),
            (Some(1), &[Undone, Nothing, Nothing, Nothing], proven(ABORT)),
            (Some(1), &[Done, Refused, Nothing, Nothing], proven(ABORT)),
            (Some(1), &[Begun, Nothing, Nothing, Nothing], lossy(ABORT)),
            (Some(1), &[Done, Done, Begun, Nothing], person),
            (Some(1), &[Done, Done, Unknown, Nothing], person),
            (Some(1), &[Done, Done, Committed, Nothing], person),
            (Some(1), &[Done, Done, Committed, Committed], proven(COMMIT)),
            (Some(1), &[Undone, Done, Committed, Committed], person),
            (Some(2), &[Done, Done, Committed, Nothing], proven(Action::Continue)),
            (None, &[Done], person),
            (None, &[Done, Refused], proven(ABORT)),
            (None, &[Done, Done, Refused], person),
            (None, &[Prepared, Done, Committed], person),
        ] {
            assert_eq!(judged(votes, held), expected, "{votes:?} {held:?}");
        }
    }
}
