//! Tells the cluster that this application is alive, while transactions may have prepared branches and take long.
//!
//! Holds have a thread and connections of their own, so that neither a blocked runtime nor a queue of calls delays them.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use verdict_proto::v1::{HoldRequest, holds_client::HoldsClient};
use verdict_types::Xid;

use super::call::Caller;
use crate::{
    CheckedChannel,
    wire::{self, ToWire as _},
};

/// The time before the first hold, and between two.
const HOLD_EVERY: Duration = Duration::from_millis(400);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const XIDS_PER_CALL: usize = 4_096;
/// How long a transaction is held after its handle was dropped, if other code has its xid: the default of `timeouts.grace`.
const LINGER: Duration = Duration::from_secs(90);
const MAX_LINGERING: usize = 1_024;
/// After this many new connections, a silent balancer gets one in each interval.
const REDIAL_BURST: u32 = 5;
const REDIAL_INTERVAL: Duration = Duration::from_secs(10);

/// The transactions that one client holds.
#[derive(Debug, Default)]
pub(super) struct Holds {
    table: Mutex<Table>,
    channels: Mutex<BTreeMap<String, CheckedChannel>>,
    /// Until when overloaded nodes want no holds.
    pauses: Mutex<BTreeMap<String, Instant>>,
    balancers: Mutex<BTreeMap<String, Balancer>>,
}

/// Its connection may lead to a frozen node, which keep-alive notices too late for holds.
#[derive(Debug, Default)]
struct Balancer {
    /// Whether there was no reply since the last hold.
    is_unanswered: bool,
    /// When the whole budget for new connections is available again.
    rested_at: Option<Instant>,
}

impl Balancer {
    /// Returns whether to send the hold on a new connection too.
    fn record_hold(&mut self, now: Instant) -> bool {
        let rested_at = self.rested_at.unwrap_or(now).max(now) + REDIAL_INTERVAL;
        let was_unanswered = std::mem::replace(&mut self.is_unanswered, true);
        let dials = was_unanswered && rested_at <= now + REDIAL_INTERVAL * REDIAL_BURST;
        if dials {
            self.rested_at = Some(rested_at);
        }
        dials
    }
}

#[derive(Debug, Default)]
struct Table {
    held: BTreeMap<Xid, Held>,
    has_task: bool,
}

#[derive(Debug)]
struct Held {
    since: Instant,
    handles: usize,
    lingers_since: Option<Instant>,
}

/// One handle's part in holding a transaction.
#[derive(Debug)]
pub(super) struct Hold {
    caller: Arc<Caller>,
    pub(super) xid: Xid,
    is_needed: AtomicBool,
    is_started: AtomicBool,
    is_handed_out: AtomicBool,
    /// Another request takes the key of a silent transaction, so that one is held before it has prepared anything.
    has_key: AtomicBool,
    /// Whether only this handle can commit, because it has the sessions.
    drives: AtomicBool,
}

impl Hold {
    pub(super) fn new(caller: Arc<Caller>, xid: Xid, is_needed: bool) -> Self {
        let (is_started, is_handed_out, has_key, drives) = Default::default();
        Self { caller, xid, is_needed: is_needed.into(), is_started, is_handed_out, has_key, drives }
    }

    /// Holds the transaction until its outcome. Returns false if this client sends no holds.
    pub(super) fn cover_key(&self) -> bool {
        self.has_key.store(true, Relaxed);
        self.start();
        self.is_needed.load(Relaxed)
    }

    pub(super) fn start(&self) {
        if !self.is_needed.load(Relaxed) || self.is_started.swap(true, Relaxed) {
            return;
        }
        let mut table = self.caller.holds.table.lock();
        table
            .held
            .entry(self.xid)
            .or_insert(Held { since: Instant::now(), handles: 0, lingers_since: None })
            .handles += 1;
        if !table.has_task {
            table.has_task = true;
            spawn_apart(send_holds(Arc::clone(&self.caller)));
        }
    }

    /// Other code gets the xid, and may prepare a branch at any time.
    pub(super) fn hand_out(&self) {
        self.is_handed_out.store(true, Relaxed);
        self.start();
    }

    /// Services prepare branches, and only this handle gets their votes.
    pub(super) fn cover_calls(&self) {
        self.drives.store(true, Relaxed);
        self.hand_out();
    }

    /// The handle drives a branch. If it drives all, none is prepared before its commit.
    pub(super) fn drive(&self, drives_all: bool) {
        self.drives.store(true, Relaxed);
        if drives_all && !self.is_handed_out.load(Relaxed) && !self.has_key.load(Relaxed) {
            self.release(|_, _| {});
        }
    }

    /// The transaction is decided, or the application has given it up.
    pub(super) fn end(&self) {
        if self.is_needed.swap(false, Relaxed) {
            self.caller.holds.table.lock().held.remove(&self.xid);
        }
    }

    fn release(&self, change: impl FnOnce(&mut Held, usize)) {
        if !self.is_needed.load(Relaxed) {
            return;
        }
        let was_started = self.is_started.swap(false, Relaxed);
        let mut table = self.caller.holds.table.lock();
        let count = table.held.len();
        let Some(held) = table.held.get_mut(&self.xid) else { return };
        held.handles = held.handles.saturating_sub(was_started.into());
        change(held, count);
        if !held.is_wanted() {
            table.held.remove(&self.xid);
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.release(|held, count| {
            if self.drives.load(Relaxed) {
                held.lingers_since = None;
            } else if self.is_handed_out.load(Relaxed) && count <= MAX_LINGERING {
                held.lingers_since = Some(Instant::now());
            }
        });
    }
}

impl Held {
    fn is_wanted(&self) -> bool {
        self.handles > 0 || self.lingers_since.is_some_and(|since| since.elapsed() < LINGER)
    }
}

/// Ends when nothing is held.
async fn send_holds(caller: Arc<Caller>) {
    let mut pause = HOLD_EVERY;
    loop {
        sleep(pause).await;
        let xids: Vec<Bytes> = {
            let mut table = caller.holds.table.lock();
            table.held.retain(|_, held| held.is_wanted());
            let Some(oldest) = table.held.values().map(|held| held.since).min() else {
                table.has_task = false;
                return;
            };
            pause = HOLD_EVERY.saturating_sub(oldest.elapsed());
            if !pause.is_zero() {
                continue;
            }
            table.held.keys().map(|xid| xid.to_wire()).collect()
        };
        pause = HOLD_EVERY;
        let mut channels = caller.holds.channels.lock();
        caller.state().routes.connect_to_all(&mut channels);
        let mut pauses = caller.holds.pauses.lock();
        let now = Instant::now();
        pauses.retain(|_, end| *end > now);
        // All members get it: a silent leader would swallow it, and the next one would abort the transactions.
        for (node, channel) in channels.iter().filter(|(node, _)| !pauses.contains_key(*node)) {
            let is_balancer = caller.state().routes.may_be_balancer(node, None);
            if is_balancer && caller.holds.balancers.lock().entry(node.clone()).or_default().record_hold(now) {
                let first = xids.iter().take(XIDS_PER_CALL).cloned().collect();
                drop(tokio::spawn(redial(Arc::clone(&caller), node.clone(), first)));
            }
            for xids in xids.chunks(XIDS_PER_CALL) {
                drop(tokio::spawn(send_hold(Arc::clone(&caller), node.clone(), channel.clone(), xids.to_vec())));
            }
        }
    }
}

/// Keeps the new connection only if it replies first, so a slow node is still reached.
async fn redial(caller: Arc<Caller>, node: String, xids: Vec<Bytes>) {
    let Some(fresh) = caller.state().routes.dial(&node) else { return };
    if send_hold(Arc::clone(&caller), node.clone(), fresh.clone(), xids).await {
        caller.holds.channels.lock().insert(node, fresh);
    }
}

/// Returns whether it got the first reply of a balancer since the last hold.
async fn send_hold(caller: Arc<Caller>, node: String, channel: CheckedChannel, xids: Vec<Bytes>) -> bool {
    let request = caller.timed_request(HoldRequest { xids }, CALL_TIMEOUT);
    let sent_at = Instant::now();
    let pause_ms = match timeout(CALL_TIMEOUT, HoldsClient::new(channel).hold(request)).await {
        Ok(Ok(reply)) => reply.get_ref().pause_ms,
        Ok(Err(status)) if wire::detail(&status).is_some() => 0,
        Ok(Err(_)) | Err(_) => return false,
    };
    if pause_ms > 0 {
        caller.holds.pauses.lock().insert(node.clone(), sent_at + Duration::from_millis(pause_ms.into()));
    }
    caller.holds.balancers.lock().get_mut(&node).is_some_and(|balancer| std::mem::take(&mut balancer.is_unanswered))
}

/// Runs a task on the thread for holds, which all clients of a process share.
fn spawn_apart(task: impl Future<Output = ()> + Send + 'static) {
    #[cfg(madsim)]
    drop(tokio::spawn(task));
    #[cfg(not(madsim))]
    {
        use std::{io, sync::LazyLock, thread};
        use tokio::runtime::{Builder, Handle};

        static RUNTIME: LazyLock<io::Result<Handle>> = LazyLock::new(|| {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let handle = runtime.handle().clone();
            let runtime = Box::leak(Box::new(runtime));
            thread::Builder::new()
                .name("verdict-holds".to_owned())
                .spawn(|| runtime.block_on(std::future::pending::<()>()))?;
            Ok(handle)
        });
        match &*RUNTIME {
            Ok(runtime) => drop(runtime.spawn(task)),
            Err(error) => {
                tracing::warn!(%error, "could not start the thread for holds: a blocked runtime can abort transactions");
                drop(Handle::try_current().map(|runtime| runtime.spawn(task)));
            }
        }
    }
}
