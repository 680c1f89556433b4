//! Answers a call on this node if it leads, or else forwards it to the leader.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use prost::Message;
use tokio::time::{Instant, timeout};
use tonic::{Code, Request, Response, Status, metadata::MetadataMap};
use verdict_client::{
    Caller,
    wire::{self, LEADER, LEADER_ADDRESS},
};
use verdict_proto::peer::v1::{ForwardError, ForwardReply, forward_reply};
use verdict_protocol::{Refusal, Xid};
use verdict_raft_log::NodeId;

use super::{access::Credentials, call::Call, context::ApiContext, error::ApiError};
use crate::heavy_work;

/// How long a call waits for a new leader: about two elections. After that the client tries another node.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a waiting call is tried again, even if no change of the leadership was noticed.
const RETRY_EVERY: Duration = Duration::from_millis(250);
/// The methods whose small requests are answered on Raft's threads. Their work must not depend on the size of the ledger.
const FREQUENT: [&str; 14] = [
    "Transactions/Commit",
    "Branches/ReportSettled",
    "Transactions/Begin",
    "Transactions/Enlist",
    "Transactions/RunSaga",
    "Transactions/Rollback",
    "Transactions/Get",
    "Sagas/Run",
    "WebSteps/RunSaga",
    "Sagas/Find",
    "Sagas/Signal",
    "Branches/Vote",
    "Branches/Inquire",
    "Holds/Hold",
];

/// A call that only the leader answers.
pub(super) trait LeaderCall: Message + Clone + Default + 'static {
    /// The number of the call when it is forwarded. It must never be used for another call.
    const KIND: u32;
    /// The gRPC method, such as `Transactions/Commit`.
    const METHOD: &'static str;
    type Reply: Message + Default + 'static;

    /// The xid and the key that it looks up, or empty ones. Their records are read before it is served.
    fn named(&self) -> (&[u8], &str) {
        (&[], "")
    }

    /// Lets the node that was called complete the request, so that a repeat at the next leader does no harm.
    fn before_attempt(&mut self, _api: &ApiContext) {}

    fn serve(self, api: &Call<'_>) -> impl Future<Output = Result<Self::Reply, ApiError>> + Send;
}

impl ApiContext {
    /// Answers a client's call, here or through the leader.
    ///
    /// The future is boxed, or the compiler would prove for each method again that it is `Send`, which takes seconds.
    pub(super) fn route<'a, C: LeaderCall>(
        self: &'a Arc<Self>,
        request: Request<C>,
    ) -> BoxFuture<'a, Result<Response<C::Reply>, Status>> {
        let credentials = Credentials::of(&request);
        async move { self.respond(self.admit_and_answer(request.into_inner(), &credentials).await) }.boxed()
    }

    pub(super) async fn admit_and_answer<C: LeaderCall>(
        self: &Arc<Self>,
        call: C,
        credentials: &Credentials,
    ) -> Result<C::Reply, ApiError> {
        let caller = self.admit_caller(credentials, C::METHOD).await?;
        self.answer(call, caller.as_ref()).await
    }

    /// Turns a result into a gRPC response with the leader's id and address.
    pub(super) fn respond<T>(&self, result: Result<T, ApiError>) -> Result<Response<T>, Status> {
        match result {
            Ok(reply) => {
                let mut response = Response::new(reply);
                self.add_leader(response.metadata_mut());
                Ok(response)
            }
            Err(error) => {
                let mut status = error.into_status(self.leader());
                self.add_leader(status.metadata_mut());
                Err(status)
            }
        }
    }

    /// Answers a call, and tries again with the next leader if the leader is lost meanwhile: all calls are idempotent.
    /// So the client waits only for the election, and not for its own next attempt.
    pub(super) async fn answer<C: LeaderCall>(
        self: &Arc<Self>,
        mut call: C,
        caller: Option<&Caller>,
    ) -> Result<C::Reply, ApiError> {
        let give_up_at = Instant::now() + LEADER_TIMEOUT;
        loop {
            let leadership_changed = self.group.leadership_changed.notified();
            call.before_attempt(self);
            match self.answer_once(call.clone(), caller).await {
                Err(error) if error.needs_new_leader() && Instant::now() < give_up_at => {
                    // If only the connection was lost, the leader stays the same and nothing is notified.
                    drop(timeout(RETRY_EVERY, leadership_changed).await);
                }
                result => return result,
            }
        }
    }

    pub(super) async fn answer_once<C: LeaderCall>(
        self: &Arc<Self>,
        call: C,
        caller: Option<&Caller>,
    ) -> Result<C::Reply, ApiError> {
        if self.group.leads() {
            return self.serve(call, caller).await;
        }
        match self.group.leader() {
            Some(leader) if leader != self.options.node => {
                // Boxed, or the future of each call at the leader would have room for it.
                let reply = self.forward(leader, C::KIND, C::METHOD, call.encode_to_vec().into(), caller).boxed();
                C::Reply::decode(reply.await?).map_err(|_| ApiError::Interrupted)
            }
            // This node may be elected, but not have applied all earlier entries yet.
            Some(_) | None => Err(self.no_leader()),
        }
    }

    /// Admits a call, and reads the records that it names. They stay in memory until the second result is dropped.
    ///
    /// Refuses calls until the cluster is initialized: without limits and log time it could not tell which xids are too
    /// old.
    async fn prepare_call<'a>(
        &'a self,
        method: &str,
        (xid, key): (&[u8], &str),
        caller: Option<&'a Caller>,
    ) -> Result<(Call<'a>, impl Send + use<'a>), ApiError> {
        // A node that has broken down does not lead.
        if self.group.failed_reads() > 0 && !self.group.leads() {
            return Err(self.no_leader());
        }
        if !self.group.is_initialized() {
            return Err(Refusal::NotInitialized.into());
        }
        let api = Call::admit(self, caller, method)?;
        let xid = Xid::from_slice(xid).ok();
        let key = api.key(key.to_owned()).ok().flatten();
        let blocks = self.group.prefetch(|prefetch, ledger| prefetch.add(ledger, xid, key.as_ref())).await;
        Ok((api, blocks.map_err(ApiError::Unreadable)?))
    }

    async fn serve<C: LeaderCall>(self: &Arc<Self>, call: C, caller: Option<&Caller>) -> Result<C::Reply, ApiError> {
        if FREQUENT.contains(&C::METHOD) && call.encoded_len() <= heavy_work::LIGHT_BYTES {
            return self.handle(call, caller).await;
        }
        let api = Arc::clone(self);
        let caller = caller.cloned();
        heavy_work::run(async move { api.handle(call, caller.as_ref()).await }.boxed()).await
    }

    /// This is compiled for each method, so what does not depend on the method is in other functions.
    async fn handle<C: LeaderCall>(&self, call: C, caller: Option<&Caller>) -> Result<C::Reply, ApiError> {
        let failed_reads = self.group.failed_reads();
        let (api, _blocks) = self.prepare_call(C::METHOD, call.named(), caller).await?;
        let reply = call.serve(&api).await;
        if self.group.failed_reads() == failed_reads { reply } else { Err(ApiError::Interrupted) }
    }

    async fn forward(
        &self,
        leader: NodeId,
        kind: u32,
        method: &str,
        body: Bytes,
        caller: Option<&Caller>,
    ) -> Result<Bytes, ApiError> {
        // Holds have room of their own: one that overload refuses could abort a healthy transaction.
        let room = if method == "Holds/Hold" { &self.forwarded_holds } else { &self.calls };
        let _permit = room.try_acquire().map_err(|_| self.too_many_calls())?;
        let version = self.settings_version();
        let reply = tokio::select! {
            biased;
            reply = self.peers.forward(leader, kind, body, caller, version) => reply,
            // A leader that hangs never replies.
            () = self.wait_for_other_leader(leader) => return Err(ApiError::Interrupted),
        };
        let reply = reply.map_err(|status| match status.code() {
            Code::Unimplemented => ApiError::NeedsUpgrade(format!(
                "the leader, node {leader}, does not support {method}: restart it with the new program"
            )),
            // The call may or may not have reached the leader.
            _ => ApiError::Interrupted,
        })?;
        match reply.result {
            Some(forward_reply::Result::Reply(body)) => Ok(body),
            Some(forward_reply::Result::Error(ForwardError { code, message, details })) => {
                let code = i32::try_from(code).unwrap_or_default();
                Err(ApiError::Forwarded(Status::with_details(code.into(), message, details)))
            }
            None => Err(ApiError::Interrupted),
        }
    }

    async fn wait_for_other_leader(&self, leader: NodeId) {
        loop {
            let leadership_changed = self.group.leadership_changed.notified();
            if self.group.leader().is_some_and(|current| current != leader) {
                return;
            }
            leadership_changed.await;
        }
    }

    /// Answers a call that another node forwarded. It is never forwarded again: if this node does not lead, that is an
    /// error. The future is boxed as that of [`Self::route`] is.
    pub(super) fn answer_forwarded<'a, C: LeaderCall>(
        self: &'a Arc<Self>,
        body: Bytes,
        caller: Option<&'a Caller>,
    ) -> BoxFuture<'a, ForwardReply> {
        self.serve_forwarded::<C>(body, caller).boxed()
    }

    async fn serve_forwarded<C: LeaderCall>(self: &Arc<Self>, body: Bytes, caller: Option<&Caller>) -> ForwardReply {
        let _room = match self.room_for_call(caller, body.len()) {
            Ok(room) => room,
            Err(full) => return self.reply_to_forwarded(Err(full.into())),
        };
        let result = match (C::decode(body), self.check_caller(caller, C::METHOD)) {
            (_, Err(error)) => Err(error),
            (Ok(call), Ok(())) if self.wait_until_leading().await => self.serve(call, caller).await,
            (Ok(_), Ok(())) => Err(self.no_leader()),
            (Err(error), Ok(())) => Err(ApiError::Invalid(format!("the forwarded call cannot be read: {error}"))),
        };
        self.reply_to_forwarded(result.map(|reply| reply.encode_to_vec().into()))
    }

    fn reply_to_forwarded(&self, result: Result<Bytes, ApiError>) -> ForwardReply {
        let result = match result {
            Ok(reply) => forward_reply::Result::Reply(reply),
            Err(error) => {
                let status = error.into_status(self.leader());
                forward_reply::Result::Error(ForwardError {
                    code: i32::from(status.code()).unsigned_abs(),
                    message: status.message().to_owned(),
                    details: Bytes::copy_from_slice(status.details()),
                })
            }
        };
        ForwardReply { leader: self.options.node.0, result: Some(result), wall_ms: self.clocks.own_ms() }
    }

    /// Waits for a short time until this node leads. It may be elected, but not have applied all earlier entries yet.
    pub(super) async fn wait_until_leading(&self) -> bool {
        let give_up_at = Instant::now() + LEADER_TIMEOUT;
        loop {
            let leadership_changed = self.group.leadership_changed.notified();
            if self.group.leads() {
                return true;
            }
            if timeout(give_up_at.saturating_duration_since(Instant::now()), leadership_changed).await.is_err() {
                return false;
            }
        }
    }

    fn add_leader(&self, metadata: &mut MetadataMap) {
        if let Some(date) = self.xid_date().and_then(|date| date.parse().ok()) {
            metadata.insert(wire::XID_DATE, date);
        }
        let Some((leader, address)) = self.leader() else { return };
        metadata.insert(LEADER, leader.0.into());
        if let Ok(address) = address.parse() {
            metadata.insert(LEADER_ADDRESS, address);
        }
        if let Ok(voters) = self.voter_addresses().parse() {
            metadata.insert(wire::MEMBERS, voters);
        }
    }

    /// Separated by commas.
    pub(super) fn voter_addresses(&self) -> String {
        let voters = self.peers.roster.voters().into_iter().map(|node| self.peers.routes.address(node));
        voters.collect::<Vec<_>>().join(",")
    }
}
