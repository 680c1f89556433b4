//! The simulated network: messages are lost, delayed, duplicated and cut off.
//!
//! madsim's own network delivers everything. Its faults are not used, because it would take up to ten seconds to try
//! again.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    time::Duration,
};

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use verdict_protocol::BranchId;

use crate::{
    history::{History, now},
    plan::{Host, MessageFaults},
};

/// How many equal requests a node may send to one branch within a second: twice as many as the backoff allows,
/// because a node may be elected twice.
const MAX_PER_SECOND: usize = 14;
/// How often a stream breaks at a frame, relative to how often a message is lost.
const BREAK_RATE: f64 = 0.1;

/// All links between hosts.
pub struct SimNetwork {
    state: Mutex<State>,
    pub(crate) history: History,
    /// The machine that delivers messages whose senders may have died.
    carrier: Mutex<Option<NodeHandle>>,
}

#[derive(Debug)]
struct State {
    random: StdRng,
    message_faults: MessageFaults,
    cut: BTreeSet<(Host, Host)>,
    /// How much longer each request to or from a host takes.
    lags: BTreeMap<Host, Duration>,
    /// When each node sent each kind of request to each branch within the last second.
    recent_requests: BTreeMap<(u64, BranchId, &'static str), VecDeque<Duration>>,
    fast_retries: Vec<String>,
}

/// What happens to one message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Delivery {
    pub delay: Duration,
    pub lost: bool,
    pub reply_lost: bool,
    pub duplicate_after: Option<Duration>,
}

impl fmt::Debug for SimNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimNetwork").field("state", &self.state).finish_non_exhaustive()
    }
}

impl SimNetwork {
    #[must_use]
    pub fn new(message_faults: MessageFaults, random: StdRng, history: History, carrier: NodeHandle) -> Self {
        Self {
            state: Mutex::new(State {
                random,
                message_faults,
                cut: BTreeSet::new(),
                lags: BTreeMap::new(),
                recent_requests: BTreeMap::new(),
                fast_retries: Vec::new(),
            }),
            history,
            carrier: Mutex::new(Some(carrier)),
        }
    }

    /// From now on every message arrives once and in time, except on links that are cut.
    pub fn end_message_faults(&self) {
        self.state.lock().message_faults = MessageFaults::default();
    }

    /// Ends all messages in transit. The machine that carries them also holds this network: neither would ever be
    /// dropped.
    pub fn close(&self) {
        if let Some(carrier) = self.carrier.lock().take() {
            Handle::current().kill(carrier.id());
        }
    }

    /// Runs a task that goes on when its sender dies.
    pub(crate) fn spawn_in_transit(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(carrier) = &*self.carrier.lock() {
            drop(carrier.spawn(task));
        }
    }

    pub fn cut(&self, from: Host, to: Host) {
        self.state.lock().cut.insert((from, to));
    }

    /// Reconnects a link. Returns whether it was cut.
    pub fn reconnect(&self, from: Host, to: Host) -> bool {
        self.state.lock().cut.remove(&(from, to))
    }

    pub(crate) fn set_lag(&self, host: Host, lag: Duration) {
        self.state.lock().lags.insert(host, lag);
    }

    pub(crate) fn is_cut(&self, from: Host, to: Host) -> bool {
        self.state.lock().cut.contains(&(from, to))
    }

    pub(crate) fn is_cut_either_way(&self, one: Host, other: Host) -> bool {
        self.is_cut(one, other) || self.is_cut(other, one)
    }

    #[must_use]
    pub fn fast_retries(&self) -> Vec<String> {
        self.state.lock().fast_retries.clone()
    }

    pub(crate) fn record_request(&self, node: u64, branch: BranchId, what: &'static str) {
        let State { recent_requests, fast_retries, .. } = &mut *self.state.lock();
        let times = recent_requests.entry((node, branch, what)).or_default();
        let now = now();
        times.push_back(now);
        while times.front().is_some_and(|first| *first + Duration::from_secs(1) < now) {
            times.pop_front();
        }
        if times.len() > MAX_PER_SECOND && fast_retries.len() < MAX_PER_SECOND {
            fast_retries.push(format!(
                "node {node} sent {} requests to {what} {branch} in the second before {now:?}",
                times.len()
            ));
        }
    }

    pub(crate) fn draw_delivery(&self, from: Host, to: Host) -> Delivery {
        let State { random, message_faults, cut, lags, .. } = &mut *self.state.lock();
        let lag: Duration = [from, to].iter().filter_map(|host| lags.get(host)).sum();
        let max_delay = u64::try_from(message_faults.max_delay.as_micros()).unwrap_or(0).max(1);
        let mut draw_delay = || Duration::from_micros(random.random_range(0..max_delay));
        let (delay, duplicate_delay) = (draw_delay(), draw_delay());
        Delivery {
            delay: lag + if random.random_bool(message_faults.delay) { delay } else { Duration::ZERO },
            lost: random.random_bool(message_faults.loss) || cut.contains(&(from, to)),
            reply_lost: random.random_bool(message_faults.loss) || cut.contains(&(to, from)),
            duplicate_after: random.random_bool(message_faults.duplicate).then_some(duplicate_delay * 3),
        }
    }
}

/// What happens to one frame of a stream. Frames are neither lost nor duplicated, but the stream may break.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameDelivery {
    pub delay: Duration,
    pub breaks: bool,
}

impl SimNetwork {
    pub(crate) fn draw_frame_delivery(&self) -> FrameDelivery {
        let State { random, message_faults, .. } = &mut *self.state.lock();
        let max_delay = u64::try_from(message_faults.max_delay.as_micros()).unwrap_or(0).max(1);
        let delay = Duration::from_micros(random.random_range(0..max_delay));
        FrameDelivery {
            delay: if random.random_bool(message_faults.delay) { delay } else { Duration::ZERO },
            breaks: random.random_bool(message_faults.loss * BREAK_RATE),
        }
    }
}

impl fmt::Display for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { delay, lost, reply_lost, duplicate_after } = self;
        if !delay.is_zero() {
            write!(f, ", delayed by {delay:?}")?;
        }
        if *lost {
            f.write_str(", LOST")?;
        } else if *reply_lost {
            f.write_str(", its reply LOST")?;
        }
        match duplicate_after {
            Some(after) => write!(f, ", duplicated after {after:?}"),
            None => Ok(()),
        }
    }
}
