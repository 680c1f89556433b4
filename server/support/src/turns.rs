//! Clients' connections take turns at being read, and those of other nodes never wait.
//!
//! Raft shares its threads with calls. If hundreds of connections were read at once, each step of a heartbeat would wait for
//! all their calls, and the leader would lose its majority.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf},
    runtime::Handle,
    sync::{Notify, Semaphore},
    task::{spawn_blocking, unconstrained, yield_now},
    time::Instant,
};
use tonic::{codegen::http::Request, transport::server::Connected};
use verdict_client::{Caller, Role};
use verdict_engine::{ConnectionOwner, internal::panics::keep_running};

/// How many connections are read in one round, for each thread.
const TURNS: usize = 8;

/// A turn ends when it has used up both, because one connection can carry thousands of calls. The parts of a large request are
/// cheap to read, so it needs few turns.
const TURN_BYTES: usize = 512;
const TURN_TIME: Duration = Duration::from_micros(50);

/// The HTTP library grows the buffer of a connection while reads fill it, up to 400 KiB, and no budget counts that buffer.
const MAX_READ_BYTES: usize = 16 << 10;

pub struct Turns {
    /// It advances only when a connection finds no turn left.
    round: AtomicU64,
    left: Semaphore,
    wanted: Notify,
    report_wait: Box<dyn Fn(Duration) + Send + Sync>,
}

pub struct TakingTurns<C> {
    connection: C,
    turns: Arc<Turns>,
    turn: Turn,
    waiting: Option<BoxFuture<'static, ()>>,
    is_peer: Arc<AtomicBool>,
}

struct Turn {
    round: u64,
    began: Instant,
    bytes: usize,
}

impl Turn {
    fn begin(round: u64) -> Self {
        Self { round, began: Instant::now(), bytes: 0 }
    }

    fn is_used_up(&self) -> bool {
        self.bytes >= TURN_BYTES && self.began.elapsed() >= TURN_TIME
    }
}

#[derive(Clone)]
pub struct Origin {
    owner: ConnectionOwner,
    is_peer: Arc<AtomicBool>,
}

impl Turns {
    pub fn start(report_wait: impl Fn(Duration) + Send + Sync + 'static) -> Arc<Self> {
        let left = Semaphore::new(0);
        let wanted = Notify::new();
        let report_wait = Box::new(report_wait);
        let turns = Arc::new(Self { round: 1.into(), left, wanted, report_wait });
        tokio::spawn(keep_running("reading connections in turns", Arc::clone(&turns), Self::hand_out));
        turns
    }

    async fn hand_out(self: Arc<Self>) {
        let runtime = Handle::current().metrics();
        let count = TURNS * runtime.num_workers();
        loop {
            while self.left.available_permits() == 0 {
                yield_now().await;
                // A yield overtakes the tasks that have overflowed into the global queue. A task that another thread spawns
                // comes after them.
                if runtime.global_queue_depth() > count
                    && let Ok(last) = spawn_blocking(|| tokio::spawn(async {})).await
                {
                    drop(last.await);
                }
                self.round.fetch_add(1, Relaxed);
                self.left.add_permits(count);
            }
            self.wanted.notified().await;
        }
    }

    pub fn wrap<C>(self: &Arc<Self>, connection: C) -> TakingTurns<C> {
        TakingTurns {
            connection,
            turns: Arc::clone(self),
            turn: Turn::begin(0),
            waiting: None,
            is_peer: Arc::default(),
        }
    }

    pub async fn take(self: Arc<Self>) {
        let since = Instant::now();
        // Unconstrained, so that the first poll joins the queue.
        let mut acquired = pin!(unconstrained(self.left.acquire()));
        let permit = poll_fn(|cx| {
            let poll = acquired.poll_unpin(cx);
            if poll.is_pending() {
                self.wanted.notify_one();
            }
            poll
        });
        if let Ok(permit) = permit.await {
            permit.forget();
        }
        (self.report_wait)(since.elapsed());
    }
}

/// Gives a request its [`ConnectionOwner`], and frees a node's connection from taking turns.
pub fn recognize<B>(mut request: Request<B>) -> Request<B> {
    // A request without an owner would have all rights.
    let unknown = || Origin { owner: ConnectionOwner::Anonymous, is_peer: Arc::default() };
    let Origin { owner, is_peer } = request.extensions_mut().remove().unwrap_or_else(unknown);
    request.extensions_mut().insert(owner);
    is_peer.fetch_or(is_from_node(&request), Relaxed);
    request
}

/// Whether a request that has passed [`recognize`] is a message between nodes.
pub fn is_from_node<B>(request: &Request<B>) -> bool {
    let may_be_node = matches!(
        request.extensions().get::<ConnectionOwner>(),
        Some(ConnectionOwner::Unchecked | ConnectionOwner::Certified(Caller { role: Role::Node, .. }))
    );
    may_be_node && request.uri().path().starts_with("/verdict.peer.")
}

impl<C: Connected<ConnectInfo = ConnectionOwner>> Connected for TakingTurns<C> {
    type ConnectInfo = Origin;

    fn connect_info(&self) -> Origin {
        Origin { owner: self.connection.connect_info(), is_peer: Arc::clone(&self.is_peer) }
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for TakingTurns<C> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { connection, turns, turn, waiting, is_peer } = self.get_mut();
        if is_peer.load(Relaxed) {
            *waiting = None;
            return Pin::new(connection).poll_read(cx, buffer);
        }
        if turn.round != turns.round.load(Relaxed) || turn.is_used_up() {
            ready!(waiting.get_or_insert_with(|| Arc::clone(turns).take().boxed()).poll_unpin(cx));
            (*turn, *waiting) = (Turn::begin(turns.round.load(Relaxed)), None);
        }
        let before = buffer.filled().len();
        let limit = turn.bytes.clamp(TURN_BYTES, MAX_READ_BYTES);
        let read = pin!(connection.take(limit as u64)).poll_read(cx, buffer);
        turn.bytes += buffer.filled().len() - before;
        read
    }
}

impl<C: AsyncWrite + Unpin> AsyncWrite for TakingTurns<C> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use futures_util::future::try_join_all;
    use tokio::io::repeat;

    use super::*;

    #[tokio::test]
    async fn a_connection_whose_bytes_cause_work_gets_few_in_a_round() {
        let (mut connection, mut buffer) = (Turns::start(|_| ()).wrap(repeat(0)), [0; 8192]);
        let mut bytes = connection.read(&mut buffer).await.unwrap();
        for _ in 0..100 {
            std::thread::sleep(TURN_TIME);
            bytes += connection.read(&mut buffer).now_or_never().map_or(0, Result::unwrap);
        }
        assert_eq!(bytes, TURNS * TURN_BYTES);
    }

    #[tokio::test]
    async fn only_a_node_overtakes_waiting_clients_and_all_get_their_turn() {
        const PEER: &str = "/verdict.peer.v1.Peer/Link";
        let (turns, reads) = (Turns::start(|_| ()), Arc::new(AtomicU64::new(0)));
        let read = |owner, path| {
            let (mut connection, reads) = (turns.wrap(repeat(0)), Arc::clone(&reads));
            let origin = Origin { owner, is_peer: Arc::clone(&connection.is_peer) };
            let request = recognize(Request::post(path).extension(origin).body(()).unwrap());
            assert!(request.extensions().get::<ConnectionOwner>().is_some());
            tokio::spawn(async move { connection.read_u8().await.map(|_| reads.fetch_add(1, Relaxed)).unwrap() })
        };
        // These never use their turns.
        let mut stuck: Vec<_> = (0..2 * TURNS).map(|_| turns.wrap(repeat(0))).collect();
        assert!(stuck.iter_mut().all(|connection| connection.read_u8().now_or_never().is_none()));
        let clients: Vec<_> = (0..500).map(|_| read(ConnectionOwner::Unchecked, "/verdict.v1.Holds/Hold")).collect();
        let (stranger, node) = (read(ConnectionOwner::Anonymous, PEER), read(ConnectionOwner::Unchecked, PEER));
        assert!(node.await.unwrap() <= TURNS as u64);
        assert!(stranger.await.unwrap() > 490);
        try_join_all(clients).await.unwrap();
    }
}
