//! Group commit: commands that arrive while earlier entries are being replicated share the next entry.

use std::{mem, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{debug, error};
use verdict_protocol::{
    Answer, ClusterVersion, Command, Entry, Event, LogTime, ProposalId, Remark, SettledItem, VersionedEntry, Xid,
    decode_response,
};
use verdict_raft_log::{Applied, ProposeError, Replica};

use super::{Group, GroupState, gathering::Gathering};

/// Entries that are replicated at a time. While the first one is written, the next is gathered and sent; with more of
/// them in flight, each would only hold fewer commands.
const MAX_IN_FLIGHT: usize = 2;
/// The size of one entry in bytes: well below the limit of the log, and quickly written.
const ENTRY_BYTES: usize = 1 << 20;
/// After this time an entry's proposals count as interrupted. Without a majority the entry would wait for ever.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long settlements wait for other commands to share an entry with.
const MAX_SETTLEMENT_DELAY: Duration = Duration::from_millis(100);
const MAX_SETTLEMENTS_PER_ENTRY: usize = 1_000;

/// Commands that the coordinator wants in the same entry.
#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) id: ProposalId,
    pub(super) commands: Vec<Command>,
    pub(super) made_at: Instant,
}

/// The contents of the next entry.
#[derive(Debug)]
struct Batch {
    /// That a web step was never sent holds only until another node leads, so no later term may append it.
    term: Option<u64>,
    version: ClusterVersion,
    at: LogTime,
    proposals: Vec<Proposal>,
    settlements: Vec<SettledItem>,
    remarks: Vec<(Xid, Remark)>,
}

impl GroupState {
    pub(super) fn propose(&mut self, id: ProposalId, commands: Vec<Command>) {
        self.proposals.push(Proposal { id, commands, made_at: Instant::now() });
        self.congestion.add(1);
        self.proposals_made += 1;
    }

    pub(super) fn record_answers(&mut self, proposals: usize) {
        self.congestion.remove(proposals);
        self.proposals_answered += proposals as u64;
    }
}

impl Group {
    /// Takes the next batch, about [`ENTRY_BYTES`] long. A batch of only settlements is delayed unless `flush` is set.
    fn take_batch(&self, flush: bool) -> Option<Batch> {
        let state = &mut *self.lock();
        if state.proposals.is_empty() && (state.settlements.is_empty() || !flush) {
            return None;
        }
        let mut bytes_left = ENTRY_BYTES;
        let fitting = state.proposals.iter().take_while(|proposal| {
            let size: usize = proposal.commands.iter().map(Command::size).sum();
            bytes_left.checked_sub(size).map(|left| bytes_left = left).is_some()
        });
        // A proposal that is larger than an entry should be gets an entry of its own.
        let count = fitting.count().max(1).min(state.proposals.len());
        let rest = state.proposals.split_off(count);
        let proposals = mem::replace(&mut state.proposals, rest);
        let mut settlements = Vec::new();
        while settlements.len() < MAX_SETTLEMENTS_PER_ENTRY
            && let Some((branch, (order, settlement))) = state.settlements.pop_first()
        {
            settlements.push((order, SettledItem { branch, settlement }));
        }
        // In the order of arrival: the steps of a saga are undone one after the other.
        settlements.sort_by_key(|(order, _)| *order);
        let settlements = settlements.into_iter().map(|(_, item)| item).collect();
        let initial = state.initial_version.filter(|_| state.ledger.cluster().is_none());
        let remarks = state.remarks.take();
        let version = initial.unwrap_or(state.ledger.version());
        let term = state.coordinator.leads().then_some(state.term);
        Some(Batch { term, version, at: state.now(), proposals, settlements, remarks })
    }

    fn has_settlements(&self) -> bool {
        !self.lock().settlements.is_empty()
    }

    /// Gives the answers of one entry to the coordinator. `proposals` has the number of answers of each proposal.
    fn handle_answers(self: &Arc<Self>, proposals: Vec<(ProposalId, usize)>, answers: Vec<Answer>) {
        let mut answers = answers.into_iter();
        let events = proposals.into_iter().map(|(proposal, commands)| {
            let answers = answers.by_ref().take(commands).collect();
            Event::ProposalApplied { proposal, answers }
        });
        self.handle_events(self.lock(), events);
    }
}

/// Proposes the group's commands. Never returns.
pub(crate) async fn run(group: Arc<Group>, replica: Replica) {
    let mut in_flight = FuturesUnordered::new();
    let mut flush_at: Option<Instant> = None;
    let mut gathering = Gathering::default();
    loop {
        let pause_ends_at = group.lock().end_pause_if_due();
        let mut gather_until = None;
        while in_flight.len() < MAX_IN_FLIGHT {
            gather_until = gathering.delay_until(&group.lock().proposals, Instant::now());
            if gather_until.is_some() {
                break;
            }
            let flush = flush_at.is_some_and(|at| Instant::now() >= at);
            let Some(batch) = group.take_batch(flush) else { break };
            gathering.record_start(&batch.proposals, Instant::now());
            in_flight.push(propose(Arc::clone(&group), replica.clone(), batch));
        }
        flush_at = group.has_settlements().then(|| flush_at.unwrap_or_else(|| Instant::now() + MAX_SETTLEMENT_DELAY));
        tokio::select! {
            biased;
            Some(()) = in_flight.next(), if !in_flight.is_empty() => {
                gathering.record_end(&group.lock().proposals, Instant::now());
            }
            () = group.proposals_added.notified(), if in_flight.len() < MAX_IN_FLIGHT => {}
            () = sleep_until_some(gather_until.or(flush_at)), if in_flight.len() < MAX_IN_FLIGHT => {}
            () = sleep_until_some(pause_ends_at) => {}
        }
    }
}

/// Never returns without a time.
async fn sleep_until_some(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// None if the entry's answer cannot be expected any more. The entry may still be applied.
///
/// While a majority answers heartbeats, its disks or links are only slow. A repeated proposal would wait behind this entry and
/// keep them busy once more, so no time ends the wait then.
pub(super) async fn append(
    replica: &Replica,
    term: Option<u64>,
    entry: Bytes,
) -> Option<Result<Applied, ProposeError>> {
    let mut proposed = pin!(replica.propose_in(term, entry));
    let mut last_index = None;
    loop {
        if let Ok(applied) = timeout(PROPOSE_TIMEOUT, &mut proposed).await {
            return Some(applied);
        }
        let has_majority = replica.since_quorum_reply().is_some_and(|since| since < PROPOSE_TIMEOUT / 4);
        let status = replica.status();
        let is_passed = last_index.is_some_and(|last| status.applied.is_some_and(|applied| applied.index >= last));
        if !has_majority || is_passed {
            return None;
        }
        last_index = last_index.or(status.last_index);
    }
}

/// Proposes one entry and gives the answers to the coordinator.
async fn propose(group: Arc<Group>, replica: Replica, batch: Batch) {
    let Batch { term, version, at, proposals, settlements, remarks } = batch;
    let answer_counts: Vec<(ProposalId, usize)> = proposals
        .iter()
        .map(|proposal| (proposal.id, proposal.commands.iter().filter(|it| it.has_answer()).count()))
        .collect();
    let oldest = proposals.first().map(|proposal| proposal.made_at);
    let listed: usize = proposals.iter().map(|proposal| proposal.commands.len()).sum();
    let mut commands = Vec::with_capacity(listed + 1 + remarks.len());
    proposals.into_iter().for_each(|proposal| commands.extend(proposal.commands));
    if !settlements.is_empty() {
        commands.push(Command::Settled { items: settlements });
    }
    let count = commands.len();
    let began = Instant::now();
    commands.extend(remarks.into_iter().map(|(xid, remark)| Command::Remark { xid, remark }));
    let entry = VersionedEntry::new(version, Entry { at, commands }).encode();
    let applied = append(&replica, term, entry).await;
    if let Some(observer) = group.append_observer.lock().as_ref() {
        observer.record_append(count, began.elapsed());
    }
    let answers = match applied {
        None => Err(format!("no majority stored the entry within {:?}", began.elapsed())),
        Some(Ok(applied)) => decode_response(&applied.response).map_err(|error| error.to_string()),
        Some(Err(error @ (ProposeError::NotLeader { .. } | ProposeError::Interrupted))) => Err(error.to_string()),
        Some(Err(error @ (ProposeError::TooLarge { .. } | ProposeError::Stopped { .. }))) => {
            error!(%error, "could not append an entry to the log");
            Err(error.to_string())
        }
    };
    if let Some(oldest) = oldest {
        let mut state = group.lock();
        state.record_answers(answer_counts.len());
        state.congestion.record(oldest, Instant::now());
    }
    match answers {
        Ok(answers) => group.handle_answers(answer_counts, answers),
        Err(error) => {
            debug!(%error, "lost the answers to an entry");
            for (proposal, _) in answer_counts {
                group.handle(Event::ProposalInterrupted { proposal });
            }
        }
    }
}
