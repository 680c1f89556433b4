//! The attached streams, and the calls that wait for them or were sent on them.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use prost::Message as _;
use tokio::sync::{Notify, oneshot};
use verdict_client::NotAnswered;
use verdict_proto::v1::{self, Down, Up, ask, reply};
use verdict_protocol::ResourceName;

use super::{Interrupted, MAX_CREDIT, MAX_FRAME_ASKS, MAX_FRAME_BYTES, MAX_WAITING, NextStep, REPLY_CREDIT, Violation};

pub(super) type CallResult = Result<reply::Body, NotAnswered>;

#[derive(Debug)]
pub(super) struct Registry {
    /// Whether new streams are accepted, which only the leader does.
    pub(super) accepts: bool,
    /// How often participants have tried to attach, for each declared resource.
    pub(super) attempts: BTreeMap<String, u64>,
    /// By id. Ids are never used again.
    calls: BTreeMap<u64, Call>,
    /// For each declared resource the calls that no stream has taken yet.
    waiting: BTreeMap<ResourceName, BTreeSet<u64>>,
    streams: BTreeMap<u64, Stream>,
    last_call: u64,
    last_stream: u64,
}

/// A call without a result.
#[derive(Debug)]
struct Call {
    resource: ResourceName,
    state: CallState,
    result: oneshot::Sender<CallResult>,
}

#[derive(Debug)]
enum CallState {
    Waiting(Box<ask::Body>),
    /// Sent on the stream with this id. The request of a listing is kept, so that another stream can take it.
    Sent(u64, Option<Box<ask::Body>>),
}

#[derive(Debug)]
struct Stream {
    resources: BTreeSet<ResourceName>,
    /// Calls that may still be sent.
    credit: u32,
    /// Calls that were sent and still need their reply.
    sent: BTreeSet<u64>,
    /// Replies that the participant may still send.
    reply_credit: u32,
    /// Replies that were read and are not yet given back as credit.
    replies_read: u32,
    leaving: bool,
    is_quiet: bool,
    woken: Arc<Notify>,
}

impl Registry {
    pub(super) fn new() -> Self {
        Self {
            accepts: false,
            attempts: BTreeMap::new(),
            calls: BTreeMap::new(),
            waiting: BTreeMap::new(),
            streams: BTreeMap::new(),
            last_call: 0,
            last_stream: 0,
        }
    }

    pub(super) fn is_declared(&self, resource: &ResourceName) -> bool {
        self.waiting.contains_key(resource)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    pub(super) fn attach(&mut self, resources: BTreeSet<ResourceName>, credit: u32, woken: Arc<Notify>) -> u64 {
        self.last_stream += 1;
        let stream = Stream {
            resources,
            credit: credit.min(MAX_CREDIT),
            sent: BTreeSet::new(),
            reply_credit: REPLY_CREDIT,
            replies_read: 0,
            leaving: false,
            is_quiet: false,
            woken,
        };
        self.streams.insert(self.last_stream, stream);
        self.last_stream
    }

    /// Removes a stream. The calls that were sent on it fail.
    pub(super) fn detach(&mut self, id: u64) {
        let Some(stream) = self.streams.remove(&id) else { return };
        for call in stream.sent {
            self.finish(call, Err(Interrupted.into()));
        }
        self.fail_unserved(&stream.resources);
    }

    pub(super) fn end_all(&mut self) {
        self.end(|_| true);
    }

    fn end(&mut self, is_meant: impl Fn(&Stream) -> bool) {
        let meant = self.streams.iter().filter(|(_, stream)| is_meant(stream));
        let meant: Vec<(u64, Arc<Notify>)> = meant.map(|(id, stream)| (*id, Arc::clone(&stream.woken))).collect();
        for (id, woken) in meant {
            self.detach(id);
            woken.notify_one();
        }
    }

    pub(super) fn declare(&mut self, resources: BTreeSet<ResourceName>) {
        self.end(|stream| !stream.resources.is_subset(&resources));
        self.waiting.retain(|resource, _| resources.contains(resource));
        let before = mem::take(&mut self.attempts);
        for resource in resources {
            self.attempts.insert(resource.to_string(), before.get(resource.as_str()).copied().unwrap_or(0));
            self.waiting.entry(resource).or_default();
        }
    }

    /// Fails the waiting calls of those resources that no stream serves any more.
    fn fail_unserved(&mut self, resources: &BTreeSet<ResourceName>) {
        for resource in resources {
            if self.serving(resource).next().is_none() {
                let waiting = self.waiting.get_mut(resource).map(mem::take).unwrap_or_default();
                for call in waiting {
                    self.finish(call, Err(not_attached(resource)));
                }
            }
        }
    }

    fn serving(&self, resource: &ResourceName) -> impl Iterator<Item = &Stream> {
        self.streams.values().filter(move |stream| !stream.leaving && stream.resources.contains(resource))
    }

    pub(super) fn check_attached(&self, resource: &ResourceName) -> Result<(), NotAnswered> {
        self.serving(resource).next().map(drop).ok_or_else(|| not_attached(resource))
    }

    /// Queues a call and returns its id. The result is sent through `result`.
    pub(super) fn call(
        &mut self,
        resource: &ResourceName,
        body: ask::Body,
        result: oneshot::Sender<CallResult>,
    ) -> Result<u64, NotAnswered> {
        self.check_attached(resource)?;
        let Some(waiting) = self.waiting.get_mut(resource) else { return Err(not_attached(resource)) };
        if waiting.len() >= MAX_WAITING {
            return Err(NotAnswered::unavailable(format!(
                "{MAX_WAITING} requests wait for {resource} already: its streams give too little credit"
            )));
        }
        self.last_call += 1;
        waiting.insert(self.last_call);
        let call = Call { resource: resource.clone(), state: CallState::Waiting(Box::new(body)), result };
        self.calls.insert(self.last_call, call);
        for stream in self.serving(resource).filter(|stream| stream.credit > 0) {
            stream.woken.notify_one();
        }
        Ok(self.last_call)
    }

    /// Removes a call whose result is no longer needed. A late reply to it is dropped.
    pub(super) fn forget(&mut self, id: u64) {
        let Some(Call { resource, state, .. }) = self.calls.remove(&id) else { return };
        match state {
            CallState::Waiting(_) => drop(self.waiting.get_mut(&resource).map(|waiting| waiting.remove(&id))),
            CallState::Sent(stream, _) => drop(self.streams.get_mut(&stream).map(|stream| stream.sent.remove(&id))),
        }
    }

    fn finish(&mut self, id: u64, result: CallResult) {
        if let Some(call) = self.calls.remove(&id) {
            // Fails if the caller has given up.
            drop(call.result.send(result));
        }
    }

    pub(super) fn next_step(&self, id: u64) -> NextStep {
        let Some(stream) = self.streams.get(&id) else { return NextStep::End };
        let has_calls = stream.credit > 0 && self.oldest_for(stream).is_some();
        if has_calls || stream.replies_read >= REPLY_CREDIT / 2 { NextStep::Send } else { NextStep::Wait }
    }

    pub(super) fn next_frame(&mut self, id: u64) -> Down {
        let mut asks = Vec::new();
        let max_asks = self.fair_share(id);
        let mut bytes = 0;
        while asks.len() < max_asks
            && bytes < MAX_FRAME_BYTES
            && let Some(ask) = self.take_call(id)
        {
            bytes += ask.encoded_len();
            asks.push(ask);
        }
        let Some(stream) = self.streams.get_mut(&id) else { return Down::default() };
        let credit = mem::take(&mut stream.replies_read);
        stream.reply_credit += credit;
        Down { welcome: None, asks, credit }
    }

    /// How many calls the next frame of a stream takes: the waiting ones, divided among the streams that have credit.
    fn fair_share(&self, id: u64) -> usize {
        let Some(stream) = self.streams.get(&id) else { return 0 };
        let share = |resource: &ResourceName| {
            let with_credit = self.serving(resource).filter(|stream| stream.credit > 0).count();
            self.waiting[resource].len().div_ceil(with_credit.max(1))
        };
        stream.resources.iter().map(share).sum::<usize>().min(MAX_FRAME_ASKS)
    }

    fn oldest_for(&self, stream: &Stream) -> Option<(u64, ResourceName)> {
        let oldest = |resource: &ResourceName| self.waiting[resource].first().map(|call| (*call, resource.clone()));
        stream
            .resources
            .iter()
            .filter(|resource| !stream.is_quiet || self.are_all_quiet(resource))
            .filter_map(oldest)
            .min()
    }

    fn are_all_quiet(&self, resource: &ResourceName) -> bool {
        self.serving(resource).all(|stream| stream.is_quiet)
    }

    pub(super) fn misses_all(&self) -> bool {
        !self.waiting.is_empty() && self.streams.values().all(|stream| stream.is_quiet)
    }

    pub(super) fn missed(&self) -> BTreeSet<String> {
        self.waiting.keys().filter(|resource| self.are_all_quiet(resource)).map(ToString::to_string).collect()
    }

    /// Gives its listings to other streams: a frozen instance would hide the branches that it has prepared.
    pub(super) fn set_quiet(&mut self, id: u64) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.is_quiet = true;
        for number in stream.sent.clone() {
            if self.calls.get(&number).is_some_and(|call| !self.are_all_quiet(&call.resource))
                && let Some(call) = self.calls.get_mut(&number)
                && let CallState::Sent(_, listing) = &mut call.state
                && let Some(listing) = listing.take()
            {
                call.state = CallState::Waiting(listing);
                self.waiting.entry(call.resource.clone()).or_default().insert(number);
                self.streams.entry(id).and_modify(|stream| _ = stream.sent.remove(&number));
            }
        }
        self.streams.values().for_each(|stream| stream.woken.notify_one());
    }

    /// Takes the oldest waiting call of all resources that a stream serves, if the stream has credit.
    fn take_call(&mut self, id: u64) -> Option<v1::Ask> {
        let (call, resource) = self.oldest_for(self.streams.get(&id)?)?;
        let stream = self.streams.get_mut(&id).filter(|stream| stream.credit > 0 && !stream.leaving)?;
        self.waiting.get_mut(&resource)?.remove(&call);
        let state = &mut self.calls.get_mut(&call)?.state;
        let CallState::Waiting(body) = mem::replace(state, CallState::Sent(id, None)) else { return None };
        *state = CallState::Sent(id, matches!(*body, ask::Body::Recover(_)).then(|| body.clone()));
        stream.credit -= 1;
        stream.sent.insert(call);
        Some(v1::Ask { id: call, body: Some(*body) })
    }

    pub(super) fn receive(&mut self, id: u64, frame: Up) -> Result<(), Violation> {
        let Some(stream) = self.streams.get_mut(&id) else { return Ok(()) };
        stream.is_quiet = false;
        if frame.hello.is_some() {
            return Err(Violation("a second hello: open another stream"));
        }
        let replies = u32::try_from(frame.replies.len()).unwrap_or(u32::MAX);
        let Some(reply_credit) = stream.reply_credit.checked_sub(replies) else {
            return Err(Violation("more replies than there was credit for"));
        };
        (stream.reply_credit, stream.replies_read) = (reply_credit, stream.replies_read + replies);
        if frame.leaving && !mem::replace(&mut stream.leaving, true) {
            stream.credit = 0;
            let resources = stream.resources.clone();
            self.fail_unserved(&resources);
        } else if !stream.leaving {
            stream.credit = stream.credit.saturating_add(frame.credit).min(MAX_CREDIT);
        }
        for v1::Reply { id: call, body } in frame.replies {
            self.reply(id, call, body);
        }
        Ok(())
    }

    /// Finishes a call with its reply. A reply is dropped if the call was given up or sent on another stream.
    fn reply(&mut self, stream: u64, call: u64, body: Option<reply::Body>) {
        if !self.streams.get_mut(&stream).is_some_and(|stream| stream.sent.remove(&call)) {
            return;
        }
        let body = body.ok_or_else(|| NotAnswered::unavailable("the reply is of a newer version: update this node"));
        self.finish(call, body);
    }
}

fn not_attached(resource: &ResourceName) -> NotAnswered {
    NotAnswered::unavailable(format!(
        "no participant is attached for {resource}: start the service that attaches to the cluster as \"{resource}\""
    ))
}
