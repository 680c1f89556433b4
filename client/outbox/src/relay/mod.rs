//! The relay publishes the events of an outbox, in order, and deletes them once the broker has stored them.
//!
//! ```text
//!   Relay ─┬─ lane 0 ── Store ──▶ verdict_outbox, verdict_relay, verdict_parked
//!          │        └── Broker ─▶ NATS, RabbitMQ, Redis, Kafka
//!          └─ lane 1 …
//! ```
//!
//! Several relays can run for one outbox. One at a time works on a lane; if it dies or hangs, another goes on within 4
//! seconds. The databases and brokers are behind the traits [`Store`] and [`Broker`].

mod boxed;
mod broker;
pub(crate) mod holder;
mod lane;
mod lease;
pub mod memory;
mod portion;
#[cfg(any(feature = "postgres", feature = "mysql", feature = "sqlite"))]
pub(crate) mod read_ids;
pub(crate) mod refusal;
mod settings;
mod store;
mod transactions;

use std::{
    convert::Infallible,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::{sync::watch, task::JoinSet, time::timeout};
use tracing::{Instrument as _, info, info_span, warn};

pub use self::{
    broker::{Broker, LastMessage, PublishError},
    settings::{Activity, Observer, OnRefused, Settings},
    store::{
        Advance, BEHIND, LaneState, MAX_BATCH_BYTES, ParkedKey, Store, StoredEvent, WAITING, format_batch, parse_batch,
    },
    transactions::Transactions,
};
use crate::{Error, durability::Unsafe};

/// Pause before the next attempt, after the connection to the database or the broker has failed.
const RECONNECT: Duration = Duration::from_secs(1);
/// How long both connections may take, with all their hosts and first queries.
const MAX_CONNECTING: Duration = Duration::from_secs(120);

/// Opens a connection for one lane: a [`Store`] or a [`Broker`].
pub trait Connect: Send + Sync + 'static {
    type Connection: Send;

    /// Connects.
    ///
    /// # Errors
    /// The server can't be used now. The relay tries again.
    fn connect(&self, lane: u16) -> impl Future<Output = Result<Self::Connection, Error>> + Send;
}

/// A relay. It stops at once when this is dropped; [`Relay::stop`] lets it finish its batches.
#[derive(Debug)]
pub struct Relay {
    lanes: JoinSet<()>,
    stop: watch::Sender<bool>,
    counters: Arc<Counters>,
}

/// How a relay publishes. A name alone is enough.
#[derive(Clone, Debug)]
pub struct RelayOptions {
    /// Shown to people who look at the lanes. It need not be unique.
    pub name: String,
    /// Publish an event with an [`xid`](crate::Event::xid) only when its transaction has ended, so that its consumers find
    /// all databases changed. Without this, an event is published as soon as its own database has committed.
    pub after_end: Option<Arc<dyn Transactions>>,
}

impl<S: Into<String>> From<S> for RelayOptions {
    fn from(name: S) -> Self {
        Self { name: name.into(), after_end: None }
    }
}

/// What a relay has done since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RelayStats {
    /// Events that the broker has stored.
    pub published: u64,
    /// Events that were sent again, because a confirmation was missing.
    pub repeated: u64,
    /// Lanes that this relay took.
    pub takeovers: u64,
    /// Lanes that another relay took from this one.
    pub fenced: u64,
    /// Events that were parked.
    pub parked: u64,
}

#[derive(Debug, Default)]
struct Counters {
    published: AtomicU64,
    repeated: AtomicU64,
    takeovers: AtomicU64,
    fenced: AtomicU64,
    parked: AtomicU64,
}

/// What the lanes of a relay share.
#[derive(Debug)]
struct Shared {
    settings: Settings,
    /// When a failed call to the cluster was last logged.
    warned_at: std::sync::Mutex<Option<tokio::time::Instant>>,
    /// Lanes that this relay holds.
    held: AtomicU32,
    counters: Arc<Counters>,
    stop: watch::Receiver<bool>,
}

/// Why a relay stops working on a lane.
#[derive(Debug)]
enum End {
    /// The relay was stopped, and has released the lane.
    Stopped,
    /// Another relay works on the lane.
    TakenOver,
    Failed(Error),
}

impl Relay {
    /// Starts a relay for these lanes.
    #[must_use]
    pub fn start<D, B>(
        options: impl Into<RelayOptions>,
        lanes: impl IntoIterator<Item = u16>,
        database: D,
        broker: B,
    ) -> Self
    where
        D: Connect<Connection: Store>,
        B: Connect<Connection: Broker>,
    {
        Self::start_with(Settings::new(options), lanes, database, broker)
    }

    /// The same with further settings.
    #[must_use]
    pub fn start_with<D, B>(settings: Settings, lanes: impl IntoIterator<Item = u16>, database: D, broker: B) -> Self
    where
        D: Connect<Connection: Store>,
        B: Connect<Connection: Broker>,
    {
        Self::start_lanes(settings, lanes.into_iter().collect(), database, Box::new(broker))
    }

    fn start_lanes(
        settings: Settings,
        lanes: Vec<u16>,
        database: impl Connect<Connection: Store>,
        broker: Box<dyn boxed::AnyBroker>,
    ) -> Self {
        let (stop, stopped) = watch::channel(false);
        let counters = Arc::new(Counters::default());
        let shared = Arc::new(Shared {
            settings,
            warned_at: None.into(),
            held: AtomicU32::new(0),
            counters: Arc::clone(&counters),
            stop: stopped,
        });
        let servers = Arc::new((database, broker));
        let mut tasks = JoinSet::new();
        for lane in lanes {
            let servers = Arc::clone(&servers);
            let shared = Arc::clone(&shared);
            let work = async move { run_lane(lane, &servers.0, &*servers.1, &shared).await };
            tasks.spawn(work.instrument(info_span!("relay", lane)));
        }
        Self { lanes: tasks, stop, counters }
    }

    /// Finishes the batches that are being published and releases the lanes, so that another relay goes on at once.
    pub async fn stop(mut self) {
        self.stop.send_replace(true);
        while self.lanes.join_next().await.is_some() {}
    }

    #[must_use]
    pub fn stats(&self) -> RelayStats {
        let Counters { published, repeated, takeovers, fenced, parked } = &*self.counters;
        RelayStats {
            published: published.load(Relaxed),
            repeated: repeated.load(Relaxed),
            takeovers: takeovers.load(Relaxed),
            fenced: fenced.load(Relaxed),
            parked: parked.load(Relaxed),
        }
    }
}

async fn run_lane(
    lane: u16,
    database: &impl Connect<Connection: Store>,
    broker: &dyn boxed::AnyBroker,
    shared: &Arc<Shared>,
) {
    let portion = portion::Portion::unlimited();
    let mut problem = None;
    let mut seen = None;
    loop {
        let work = async {
            let connect = async {
                let store = database.connect(lane).await?;
                match broker.connect(lane).await {
                    Ok(broker) => Ok((store, broker)),
                    Err(error) => {
                        let what =
                            if error.is::<Unsafe>() { "refused the broker" } else { "cannot connect to the broker" };
                        let text = format!("{what}: {}", holder::describe(&*error));
                        // The log needs the broker's error, also if the database fails now.
                        let _ = lease::leave_problem(store, text, &mut seen).await;
                        Err(End::Failed(error))
                    }
                }
            };
            let connect = async { timeout(MAX_CONNECTING, connect).await.map_err(|_| "a server does not answer")? };
            let (store, broker) = shared.unless_stopped(connect).await?;
            lane::run(lane, store, broker, shared, &portion, problem.take()).await
        };
        let Err(end): Result<Infallible, End> = catch_panic(work).await;
        match end {
            End::Stopped => return,
            End::TakenOver => info!("another relay works on the lane"),
            End::Failed(error) => {
                problem = Some(holder::describe(&*error));
                shared.report(lane, Activity::Ready(false));
                warn!(error = &*error as &(dyn std::error::Error + 'static), "cannot work on the lane, will retry");
                let _ = timeout(RECONNECT, shared.stopped()).await;
            }
        }
    }
}

/// A lane whose driver has panicked goes on like one that has lost its connections.
async fn catch_panic<T>(work: impl Future<Output = Result<T, End>>) -> Result<T, End> {
    AssertUnwindSafe(Box::pin(work))
        .catch_unwind()
        .await
        .unwrap_or_else(|_| Err(End::Failed("the lane panicked".into())))
}

impl Shared {
    fn report(&self, lane: u16, activity: Activity) {
        match activity {
            Activity::Published(events) => _ = self.counters.published.fetch_add(events, Relaxed),
            Activity::Repeated(events) => _ = self.counters.repeated.fetch_add(events, Relaxed),
            Activity::Fenced => _ = self.counters.fenced.fetch_add(1, Relaxed),
            Activity::BatchStored(_) | Activity::TookOver | Activity::Rewound | Activity::Ready(_) => {}
        }
        if let Some(observer) = &self.settings.observer {
            observer.observe(lane, activity);
        }
    }

    fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Returns when the relay is to stop. If its owner is gone, this task ends anyway.
    async fn stopped(&self) {
        let _ = self.stop.clone().wait_for(|stop| *stop).await;
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = Result<T, End>>) -> Result<T, End> {
        tokio::select! {
            done = work => done,
            () = self.stopped() => Err(End::Stopped),
        }
    }
}

impl<E: Into<Error>> From<E> for End {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}
