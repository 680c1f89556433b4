//! An open transaction: undecided, or decided and not settled at every branch.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{transition::ListMatch, usage::Usage};
use crate::{
    BranchId, BranchNumber, Key, ListedBranch, LogTime, NewBranch, OperatorNote, Outcome, Reason, ResourceName, Rules,
    Saga, SessionRef, Settlement, StepKind, TenantName, Vote, Xid,
};

/// A transaction that is undecided, unsettled, or kept for an operator to see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTransaction {
    pub began_at: LogTime,
    pub phase: Phase,
    pub branches: BTreeMap<BranchNumber, Branch>,
    /// The idempotency key under which it began.
    pub key: Option<Key>,
    pub session: Option<SessionRef>,
    /// Notes of operators, at most [`OpenTransaction::MAX_NOTES`].
    pub notes: Vec<(LogTime, OperatorNote)>,
    /// Present if its branches run in an order.
    pub saga: Option<Box<Saga>>,
    /// The tenant whose client began it.
    pub tenant: Option<TenantName>,
}

/// The progress of an open transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Branches may be enlisted. The transaction is aborted unless a client asks to commit it before `expires_at`.
    Active { expires_at: LogTime },
    /// The list of branches is closed. `list` is the digest of the Prepare that closed it. The `delegate` does not
    /// vote.
    Voting { deadline: LogTime, list: u64, delegate: Option<BranchNumber> },
    /// All other branches have promised, and the `delegate` alone decides. After the deadline it is fenced: it reports
    /// whether it has committed, and if not, it never will.
    Delegated { deadline: LogTime, list: u64, delegate: BranchNumber },
    /// The outcome was recorded at log time `at` by the entry at `index`. `list` is the digest of the closed list; 0 if
    /// no list was closed.
    ///
    /// The outcome is also among the kept outcomes, but those are dropped after a time. This copy stays until the
    /// transaction is settled.
    Decided { outcome: Outcome, reason: Option<Reason>, at: LogTime, index: u64, list: u64 },
}

/// The part of one participant in a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Branch {
    pub resource: ResourceName,
    pub payload: Bytes,
    pub vote: Option<Vote>,
    pub reason: Option<Reason>,
    pub settlement: Option<Settlement>,
    /// The client prepared this branch and sent its vote. The client also settles it; the cluster does so if the client
    /// is late.
    pub client_settles: bool,
}

impl Branch {
    /// Whether this branch needs the outcome and has not acknowledged it.
    ///
    /// A branch that voted READ_ONLY or REFUSED takes no part in phase two. One without a vote may be prepared all the
    /// same.
    #[must_use]
    pub fn awaits_settling(&self) -> bool {
        self.settlement.is_none() && matches!(self.vote, None | Some(Vote::Prepared))
    }

    /// Whether it voted PREPARED and has not acknowledged an outcome.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.settlement.is_none() && self.vote == Some(Vote::Prepared)
    }

    fn matches(&self, new: &NewBranch) -> bool {
        self.resource == new.resource && self.payload == new.payload
    }
}

impl OpenTransaction {
    pub const MAX_NOTES: usize = 16;

    pub(super) fn new(began_at: LogTime, expires_at: LogTime) -> Self {
        Self {
            began_at,
            phase: Phase::Active { expires_at },
            branches: BTreeMap::new(),
            key: None,
            session: None,
            notes: Vec::new(),
            saga: None,
            tenant: None,
        }
    }

    /// Whether any branch is in doubt. The steps of a saga never are: they have taken effect and hold no locks.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.saga.is_none() && self.branches.values().any(Branch::is_in_doubt)
    }

    /// Whether a branch has not acknowledged the outcome a minute after the decision.
    #[must_use]
    pub fn is_stuck(&self, now: LogTime) -> bool {
        const STUCK_AFTER_MS: u64 = 60_000;
        matches!(self.phase, Phase::Decided { at, .. } if now.since(at) >= STUCK_AFTER_MS)
            && self.unsettled().next().is_some()
    }

    /// Branches that need the outcome and have not acknowledged it.
    pub fn unsettled(&self) -> impl Iterator<Item = (BranchNumber, &Branch)> {
        self.branches.iter().filter(|(_, branch)| branch.awaits_settling()).map(|(number, branch)| (*number, branch))
    }

    pub(crate) fn first_refused(&self) -> Option<(BranchNumber, &Branch)> {
        let mut branches = self.branches.iter();
        branches.find(|(_, branch)| branch.vote == Some(Vote::Refused)).map(|(number, branch)| (*number, branch))
    }

    /// Branches whose vote is missing. The delegate and retriable steps do not vote.
    pub fn missing_votes(&self) -> impl Iterator<Item = (BranchNumber, &Branch)> {
        let delegate = self.delegate();
        let votes = move |number| {
            Some(number) != delegate && self.saga.as_ref().is_none_or(|saga| saga.kind(number) == StepKind::Step)
        };
        let without_vote = self.branches.iter().filter(|(_, branch)| branch.vote.is_none());
        without_vote.filter(move |(number, _)| votes(**number)).map(|(number, branch)| (*number, branch))
    }

    /// The branch that decides instead of voting, until it has decided.
    #[must_use]
    pub fn delegate(&self) -> Option<BranchNumber> {
        match self.phase {
            Phase::Voting { delegate, .. } => delegate,
            Phase::Delegated { delegate, .. } => Some(delegate),
            Phase::Active { .. } | Phase::Decided { .. } => None,
        }
    }

    pub(crate) fn result_bytes(&self) -> usize {
        self.saga.iter().flat_map(|saga| saga.outputs.values()).map(|(_, output)| output.result.len()).sum()
    }

    /// The length of its payloads and results.
    pub(crate) fn data_bytes(&self) -> usize {
        self.branches.values().map(|branch| branch.payload.len()).sum::<usize>() + self.result_bytes()
    }

    pub(super) fn has_heuristic(&self) -> bool {
        self.branches.values().any(|branch| !matches!(branch.settlement, None | Some(Settlement::Done)))
    }

    /// Adds a branch, unless it is there, and adds it to the unsettled branches of its resource.
    pub(crate) fn register(&mut self, xid: Xid, new: &NewBranch, usage: &mut Usage) {
        self.branches.entry(new.number).or_insert_with(|| {
            let tenant = self.tenant.as_ref();
            usage.insert_branch(BranchId { xid, number: new.number }, &new.resource, tenant, self.saga.is_some());
            usage.add_bytes(xid, tenant, new.payload.len());
            Branch {
                resource: new.resource.clone(),
                payload: new.payload.clone(),
                vote: None,
                reason: None,
                settlement: None,
                client_settles: false,
            }
        });
    }
}

/// Compares `branches` with the registered ones and with each other.
pub(super) fn compare_branches<'a>(
    registered: Option<&OpenTransaction>,
    branches: impl Iterator<Item = &'a NewBranch>,
    rules: &Rules,
) -> ListMatch {
    let mut added: BTreeMap<BranchNumber, &NewBranch> = BTreeMap::new();
    for branch in branches {
        let known = registered.and_then(|transaction| transaction.branches.get(&branch.number));
        match (known, added.get(&branch.number)) {
            (Some(known), _) if known.matches(branch) => {}
            (None, Some(earlier)) if *earlier == branch => {}
            (None, None) => {
                added.insert(branch.number, branch);
            }
            (Some(_), _) | (None, Some(_)) => return ListMatch::Conflict,
        }
    }
    let total = registered.map_or(0, |transaction| transaction.branches.len()).saturating_add(added.len());
    // The limit may have been lowered after the others were registered, so it is checked only if branches are added.
    if added.is_empty() {
        ListMatch::Same
    } else if total as u64 > rules.max_branches {
        ListMatch::TooMany { limit: rules.max_branches }
    } else {
        ListMatch::New
    }
}

/// Finds a vote for a registered branch whose credential the client did not show.
pub(super) fn find_forbidden_vote(
    registered: Option<&OpenTransaction>,
    branches: &[ListedBranch],
) -> Option<ListMatch> {
    let registered = registered?;
    let listed = branches.iter().filter(|listed| listed.vote.as_ref().is_some_and(|vote| !vote.proven));
    let mut numbers = listed.map(|listed| listed.branch.number);
    numbers.find(|number| registered.branches.contains_key(number)).map(|number| ListMatch::Forbidden { number })
}
