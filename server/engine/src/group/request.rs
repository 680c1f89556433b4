//! A call gives its request to the coordinator and waits for the reply.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};
use verdict_protocol::{CallToken, Event, Remark, Reply, Request, ResourceName, State, TenantName, Xid, bytes_beside};

use super::{Group, GroupState};

/// A repeat of a request with more payload waits until the first one is in the log.
const LARGE_BYTES: usize = 16 << 10;
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Why a request is not taken now.
#[derive(Debug)]
pub(crate) enum Busy {
    /// Too many requests wait for their replies.
    Calls,
    Log,
    Participant(ResourceName),
    /// Open transactions have too many bytes, with this limit.
    Bytes(usize),
    /// The names of the nodes whose disks are full.
    Disks(String),
    /// A result is not taken, for this reason.
    Result(String),
}

impl Group {
    /// Gives a request to the coordinator and waits for the reply.
    ///
    /// Requests that help transactions to end (votes, inquiries, rollbacks) have twice the room of those that add work.
    ///
    /// Dropping the future gives up the reply, not the request: until the request is in the log, it still counts as
    /// waiting.
    pub(crate) async fn request(self: &Arc<Self>, request: Request) -> Result<Reply, Busy> {
        let max_requests = match request {
            Request::Begin { .. }
            | Request::Enlist { .. }
            | Request::Commit { .. }
            | Request::Submit { .. }
            | Request::Await { .. }
            | Request::OpenSession { .. } => self.max_requests,
            Request::Rollback { .. }
            | Request::Vote { .. }
            | Request::ReportSettled { .. }
            | Request::Doubt { .. }
            | Request::Note { .. }
            | Request::Inquire { .. }
            | Request::Resolve { .. }
            | Request::Retry { .. }
            | Request::Forget { .. }
            | Request::ChangeSettings { .. }
            | Request::Audit { .. } => 2 * self.max_requests,
        };
        let xid = match &request {
            Request::Commit { xid, .. }
            | Request::Submit { xid, .. }
            | Request::Await { xid, .. }
            | Request::Rollback { xid, .. } => Some(*xid),
            _ => None,
        };
        let large = Payloads::of(&request).filter(|payloads| payloads.bytes > LARGE_BYTES).map(|payloads| payloads.xid);
        // Over a narrow link, a client repeats its call before the entry has arrived. Each copy would block the log again.
        while large.is_some_and(|xid| self.lock().has_large_request(xid)) {
            sleep(LOOK_EVERY).await;
        }
        let (sender, receiver) = oneshot::channel();
        let token = {
            let mut state = self.lock();
            if state.waiting.len() + state.coordinator.disconnected_callers() >= max_requests {
                return Err(Busy::Calls);
            }
            let room = self.check_congestion(&state, &request).and_then(|()| state.check_room(&request));
            let room = room.and_then(|()| state.check_disks(&request));
            if self.check_reads(&mut state).is_err() {
                return Ok(Reply::Interrupted);
            }
            room?;
            // A repeated call for an open saga proposes no command that could carry `keep_aborted`.
            if let Request::Submit { xid, keep_aborted: true, .. } = request
                && state.coordinator.leads()
                && state.ledger.transaction(xid).is_some()
            {
                state.remarks.push(xid, Remark::KeepAborted);
            }
            state.last_token += 1;
            let token = CallToken(state.last_token);
            state.waiting.insert(token, sender);
            self.handle_events(state, [Event::Request { token, request }]);
            token
        };
        if let Some(xid) = large {
            self.lock().record_large_request(xid);
        }
        let _waiting = WaitingRequest { group: self, token, xid };
        // The sender is dropped without a reply only when the node stops.
        Ok(receiver.await.unwrap_or(Reply::Interrupted))
    }

    /// Refuses a new transaction while the log, or a participant that it needs, has a standing queue.
    fn check_congestion(&self, state: &GroupState, request: &Request) -> Result<(), Busy> {
        let now = Instant::now();
        let is_busy = |resource: &&ResourceName| self.dispatcher.is_congested(resource, now);
        let (xid, participant) = match request {
            Request::Begin { xid, .. } => (xid, None),
            Request::Enlist { xid, branches, .. } => {
                (xid, branches.iter().map(|branch| &branch.resource).find(is_busy))
            }
            Request::Commit { xid, branches, .. } => {
                let called = branches.iter().filter(|listed| listed.vote.is_none());
                (xid, called.map(|listed| &listed.branch.resource).find(is_busy))
            }
            Request::Submit { xid, plan, .. } => {
                (xid, plan.steps.iter().map(|step| &step.branch.resource).find(is_busy))
            }
            _ => return Ok(()),
        };
        let busy =
            participant.cloned().map(Busy::Participant).or(state.congestion.is_standing(now).then_some(Busy::Log));
        busy.filter(|_| state.ledger.status(*xid).state == State::Unknown).map_or(Ok(()), Err)
    }
}

/// What a request would add to the log.
struct Payloads<'a> {
    xid: Xid,
    tenant: Option<&'a TenantName>,
    bytes: usize,
}

impl<'a> Payloads<'a> {
    fn of(request: &'a Request) -> Option<Self> {
        let (xid, tenant, bytes) = match request {
            Request::Enlist { xid, branches, tenant, .. } => {
                (xid, tenant, branches.iter().map(|branch| branch.payload.len()).sum())
            }
            Request::Commit { xid, branches, tenant, .. } => {
                (xid, tenant, branches.iter().map(|listed| listed.branch.payload.len()).sum())
            }
            Request::Submit { xid, plan, tenant, .. } => {
                (xid, tenant, plan.steps.iter().map(|step| step.branch.payload.len()).sum())
            }
            _ => return None,
        };
        Some(Self { xid: *xid, tenant: tenant.as_ref(), bytes })
    }
}

impl GroupState {
    fn has_large_request(&self, xid: Xid) -> bool {
        self.large_requests.get(&xid).is_some_and(|proposals| self.proposals_answered < *proposals)
    }

    fn record_large_request(&mut self, xid: Xid) {
        self.large_requests.insert(xid, self.proposals_made);
        self.large_requests.retain(|_, proposals| self.proposals_answered < *proposals);
    }

    /// Whether it would begin a transaction. A repeat does not.
    fn is_new_work(&self, request: &Request) -> bool {
        let (xid, key) = match request {
            Request::Begin { xid, key, .. } => (xid, key.as_ref()),
            Request::Submit { xid, plan, .. } => (xid, plan.key.as_ref()),
            Request::Enlist { xid, .. } | Request::Commit { xid, .. } => (xid, None),
            _ => return false,
        };
        self.ledger.status(*xid).state == State::Unknown && key.is_none_or(|key| self.ledger.key_holder(key).is_none())
    }

    fn check_disks(&self, request: &Request) -> Result<(), Busy> {
        if self.full_disks.is_empty() || !self.coordinator.leads() || !self.is_new_work(request) {
            return Ok(());
        }
        Err(Busy::Disks(self.full_disks.iter().map(|node| format!("node {node}")).collect::<Vec<_>>().join(", ")))
    }

    /// Beyond the limit, each tenant has one reserve for its long sagas and one for its other work, and so do the clients
    /// without a tenant. All reserves together are half of the limit.
    pub(super) fn has_room(&self, xid: Xid, tenant: Option<&TenantName>, bytes: usize, limit: usize) -> bool {
        let reserve = limit / 4 / (self.ledger.settings().tenants.len() + 1);
        self.ledger.open_bytes() + bytes <= limit || bytes_beside(&self.ledger, xid, tenant) + bytes <= reserve
    }

    /// Refuses a new transaction whose payloads would take the open ones above their limit. Branches that the client has
    /// prepared hold locks, so their payloads always have room.
    fn check_room(&self, request: &Request) -> Result<(), Busy> {
        match request {
            Request::Commit { branches, .. } if branches.iter().any(|listed| listed.vote.is_some()) => return Ok(()),
            Request::Vote { branch, output, .. } => {
                return self.check_result(branch.xid, output.result.len()).map_err(Busy::Result);
            }
            _ => {}
        }
        let Some(Payloads { xid, tenant, bytes }) = Payloads::of(request) else { return Ok(()) };
        let is_full = bytes > 0 && !self.has_room(xid, tenant, bytes, self.max_open_bytes);
        if is_full && self.is_new_work(request) {
            return Err(Busy::Bytes(self.max_open_bytes));
        }
        Ok(())
    }
}

/// Removes a request from those that wait if the call is dropped before its reply.
struct WaitingRequest<'a> {
    group: &'a Arc<Group>,
    token: CallToken,
    /// The transaction whose outcome the call waits for.
    xid: Option<Xid>,
}

impl Drop for WaitingRequest<'_> {
    fn drop(&mut self) {
        let mut state = self.group.lock();
        if state.waiting.remove(&self.token).is_some() {
            self.group.handle_events(state, [Event::CallerDisconnected { token: self.token, xid: self.xid }]);
        }
    }
}
