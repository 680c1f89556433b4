//! Asking the branches to prepare, and proposing their votes.

use super::{Coordinator, Effect, Pending, progress::BranchVote};
use crate::{
    BranchId, BranchNumber, Command, Ledger, ListedBranch, LogTime, Outcome, Phase, Recorded, SagaPlan, Vote, Xid,
};

/// How long a leader waits for all votes, so that they are recorded in one entry, in milliseconds. After that it
/// records the votes that it has. Most transactions are decided long before.
pub const COLLECT_VOTES_MS: u64 = 1_000;
/// The same for a transaction whose vote began under another leader.
pub const COLLECT_VOTES_AFTER_FAILOVER_MS: u64 = 10;

/// The list of a Commit call that is not in the log yet.
pub(super) struct CommitList<'a> {
    pub(super) branches: &'a [ListedBranch],
    pub(super) delegate: Option<BranchNumber>,
    pub(super) deadline: LogTime,
}

impl Coordinator {
    /// Asks the branches to prepare before their list is in the log, to save time: the append and the prepares run
    /// concurrently.
    ///
    /// Branches whose votes came with the call are prepared already, and are not asked. The delegate is asked last.
    pub(super) fn prepare_early(
        &mut self,
        now: LogTime,
        xid: Xid,
        list: &CommitList<'_>,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        let CommitList { branches, delegate, deadline } = *list;
        let progress = self.progress.entry(xid).or_default();
        progress.deadline = progress.deadline.max(deadline);
        let has_vote = |number| branches.iter().any(|listed| listed.branch.number == number && listed.vote.is_some());
        let is_asked = |number| delegate != Some(number) && !has_vote(number);
        let registered = ledger.transaction(xid).into_iter().flat_map(|transaction| transaction.missing_votes());
        for (number, branch) in registered.filter(|(number, _)| is_asked(*number)) {
            let id = BranchId { xid, number };
            progress.prepare(now, id, &branch.resource, &branch.payload, &mut self.timers, effects);
        }
        for listed in branches.iter().filter(|listed| is_asked(listed.branch.number)) {
            let id = BranchId { xid, number: listed.branch.number };
            let registered = ledger.transaction(xid).and_then(|transaction| transaction.branches.get(&id.number));
            if registered.is_none_or(|branch| branch.vote.is_none()) {
                let (resource, payload) = (&listed.branch.resource, &listed.branch.payload);
                progress.early_prepares.insert(id.number, (resource.clone(), payload.clone()));
                progress.prepare(now, id, resource, payload, &mut self.timers, effects);
            }
        }
    }

    /// If the transaction was aborted before the list was recorded, tells the branches that were asked early to roll
    /// back. If it was not aborted, or if this message is lost, the branches inquire.
    pub(super) fn abort_early_prepares(
        &mut self,
        xid: Xid,
        outcome: Recorded<Outcome>,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        let Some(progress) = self.progress.get_mut(&xid).filter(|_| outcome.value() == Outcome::Aborted) else {
            return;
        };
        let is_registered = |number| ledger.transaction(xid).is_some_and(|open| open.branches.contains_key(&number));
        for (number, (resource, payload)) in std::mem::take(&mut progress.early_prepares) {
            if !is_registered(number) {
                effects.push(Effect::SendOutcome { branch: BranchId { xid, number }, resource, payload, outcome });
            }
        }
    }

    /// The list is closed: asks the branches that were not asked yet, and proposes the votes if they are complete.
    pub(super) fn handle_list_closed(
        &mut self,
        now: LogTime,
        xid: Xid,
        deadline: LogTime,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        let Some(transaction) = ledger.transaction(xid) else { return };
        if !matches!(transaction.phase, Phase::Voting { .. }) {
            return;
        }
        let progress = self.progress.entry(xid).or_default();
        progress.deadline = deadline;
        progress.early_prepares.clear();
        if transaction.saga.is_none() {
            for (number, branch) in transaction.missing_votes() {
                let id = BranchId { xid, number };
                progress.prepare(now, id, &branch.resource, &branch.payload, &mut self.timers, effects);
            }
        }
        self.set_timer(xid, deadline.min(now.plus(COLLECT_VOTES_MS)));
        self.run_steps(now, xid, ledger, effects);
        self.propose_votes(xid, ledger, effects);
    }

    pub(super) fn handle_vote(
        &mut self,
        now: LogTime,
        branch: BranchId,
        answer: BranchVote,
        ledger: &Ledger,
        effects: &mut Vec<Effect>,
    ) {
        // No progress is kept for a transaction that has ended: this answer is late.
        let Some(progress) = self.progress.get_mut(&branch.xid) else { return };
        let Some(call) = progress.prepare_calls.get_mut(&branch.number) else { return };
        call.in_flight = false;
        call.last_error = None;
        call.cancel_retry(branch, &mut self.timers);
        let first = progress.votes.get(&branch.number).map_or(answer.vote, |first| first.vote);
        if answer.vote == Vote::Refused || first == answer.vote {
            progress.votes.insert(branch.number, answer);
        }
        self.run_steps(now, branch.xid, ledger, effects);
        self.propose_votes(branch.xid, ledger, effects);
    }

    /// Proposes the votes once they decide: a refusal at once, otherwise all votes in one entry. If voting is slow, it
    /// proposes the votes that it has, so that a new leader need not ask for them again.
    pub(crate) fn propose_votes(&mut self, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let Some(transaction) = ledger.transaction(xid) else { return };
        let Some(progress) = self.progress.get_mut(&xid) else { return };
        if progress.votes_proposed || !matches!(transaction.phase, Phase::Voting { .. }) {
            return;
        }
        let vote_command = |number, BranchVote { vote, reason, output }: &BranchVote| Command::Vote {
            branch: BranchId { xid, number },
            vote: *vote,
            reason: reason.clone(),
            output: output.clone(),
        };
        let refused = progress
            .votes
            .iter()
            .find(|(number, answer)| answer.vote == Vote::Refused && transaction.branches.contains_key(number));
        let commands: Vec<Command> = match refused {
            Some((number, vote)) => vec![vote_command(*number, vote)],
            None => {
                let missing = transaction.missing_votes().count();
                let commands: Vec<Command> = transaction
                    .missing_votes()
                    .filter_map(|(number, _)| Some(vote_command(number, progress.votes.get(&number)?)))
                    .collect();
                if commands.is_empty() || commands.len() < missing && !progress.propose_partial {
                    return;
                }
                // All of them may not fit into an entry. Those that do are above the limit, and abort the saga.
                let mut bytes = 0;
                let fits = |command: &Command| {
                    bytes += command.size();
                    transaction.saga.is_none() || bytes <= 2 * SagaPlan::MAX_DATA
                };
                commands.into_iter().take_while(fits).collect()
            }
        };
        progress.votes_proposed = true;
        self.propose(Pending::Votes { xid }, commands, effects);
    }

    /// If the recorded votes did not decide, proposes those that arrived in the meantime, and checks the deadline,
    /// which may have passed.
    pub(super) fn handle_votes_recorded(&mut self, now: LogTime, xid: Xid, ledger: &Ledger, effects: &mut Vec<Effect>) {
        let Some(progress) = self.progress.get_mut(&xid) else { return };
        progress.votes_proposed = false;
        // The delegate may have answered before this.
        self.propose_conclusion(xid, ledger, effects);
        let Some(progress) = self.progress.get(&xid) else { return };
        let Some(open) = ledger.transaction(xid).filter(|open| matches!(open.phase, Phase::Voting { .. })) else {
            return;
        };
        let deadline = progress.deadline;
        self.resume_built_ins(now, xid, ledger, effects);
        self.propose_votes(xid, ledger, effects);
        let give_up = self.next_to_give_up(xid, open);
        self.set_timer(xid, give_up.map_or(deadline, |(at, _)| at.min(deadline)));
    }
}
