//! Sends large messages in pieces, so that they arrive over any link that carries bytes.
//!
//! ```text
//!   append or snapshot    ── Put (empty) ──► ── Put ──► ── Put ──► ── Handle ──►     the reply to the whole message
//!   reply to a fetch      ── Fetch ──► Shelved ── Piece (empty) ──► ── Piece ──► ── Piece ──►
//! ```
//!
//! One piece is under way at a time, and [`pace`] makes it so small that a heartbeat behind it is not late. Each piece has a
//! timeout of its own, and only that piece is repeated. The empty ones measure the round trip. On a fast link, the size of a
//! piece soon exceeds that of the usual messages, which then go whole.

mod pace;
pub(super) mod shelf;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::RwLock;
use tokio::time::{Instant, timeout};

pub(super) use self::pace::MIN_PIECE;
use self::pace::Pace;
use super::options::Options;
use super::wire::{self, Fetch, FetchReply, Label, Piece, PieceReply, WireError};
use crate::{LinkError, MessageKind, NodeId, PeerLink};

/// A transfer ends when it has not advanced for this long.
const MAX_STANDSTILL: Duration = Duration::from_secs(10);
/// The longest timeout of a piece. It limits the wait after a link is back.
const MAX_PIECE_TIMEOUT: Duration = Duration::from_secs(2);

/// A link whose `within` limits how long a small message may take. A large one takes as long as it advances.
pub(super) struct PiecewiseLink {
    link: Arc<dyn PeerLink>,
    first_pace: Pace,
    paces: Mutex<BTreeMap<Route, Pace>>,
    transfers: AtomicU64,
    /// Each piece under way holds it for reading. An empty piece that measures the round trip needs it alone.
    line: RwLock<()>,
}

/// The two directions of a link may differ in bandwidth.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    To(NodeId),
    From(NodeId),
}

impl PeerLink for PiecewiseLink {
    fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        body: Bytes,
        within: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        match kind {
            MessageKind::Append | MessageKind::PutSections if body.len() > MIN_PIECE => {
                Box::pin(self.send(to, kind, body, within))
            }
            MessageKind::Fetch => Box::pin(self.fetch(to, body, within)),
            _ => self.link.call(to, kind, body, within),
        }
    }
}

impl PiecewiseLink {
    pub(super) fn new(link: Arc<dyn PeerLink>, options: &Options) -> Self {
        Self {
            link,
            first_pace: Pace::new(options),
            paces: Mutex::default(),
            transfers: AtomicU64::new(0),
            line: RwLock::new(()),
        }
    }

    fn pace<T>(&self, route: Route, work: impl FnOnce(&mut Pace) -> T) -> T {
        work(self.paces.lock().entry(route).or_insert(self.first_pace))
    }

    async fn send(&self, to: NodeId, kind: MessageKind, body: Bytes, within: Duration) -> Result<Bytes, LinkError> {
        let length = body.len();
        if length > self.pace(Route::To(to), Pace::piece_bytes) {
            // Boxed, or the future of each append would have room for it.
            return Box::pin(self.send_pieces(to, kind, body, within)).await;
        }
        let began = Instant::now();
        let reply = self.link.call(to, kind, body, within).await;
        self.pace(Route::To(to), |pace| pace.record_whole(length, began.elapsed()));
        reply
    }

    async fn send_pieces(
        &self,
        to: NodeId,
        kind: MessageKind,
        body: Bytes,
        within: Duration,
    ) -> Result<Bytes, LinkError> {
        let label = Label::new(self.transfers.fetch_add(1, Ordering::Relaxed), &body);
        let put = |offset: usize, length: usize, within| {
            let piece = Piece::Put { label, offset: offset as u64, bytes: body.slice(offset..offset + length) };
            self.send_piece(to, piece, within)
        };
        self.open(Route::To(to), put(0, 0, within)).await?.into_result()?;
        let store = |offset, length, within| put(offset, length, within).map(|reply| reply?.into_result().map(drop));
        self.transfer(Route::To(to), body.len(), store).await?;

        // A slow disk must not cost the whole transfer.
        let mut patience = Patience::new(within);
        loop {
            let began = Instant::now();
            match self.send_piece(to, Piece::Handle { label, kind: kind.into() }, patience.timeout).await {
                Err(LinkError::TimedOut) => patience.record_timeout()?,
                reply => {
                    self.pace(Route::To(to), |pace| pace.record_handling(began.elapsed()));
                    return reply?.into_result();
                }
            }
        }
    }

    async fn send_piece(&self, to: NodeId, piece: Piece, within: Duration) -> Result<PieceReply, LinkError> {
        let reply = self.link.call(to, MessageKind::Piece, wire::encode(&piece).map_err(unusable)?, within).await?;
        wire::decode(&reply).map_err(unusable)
    }

    async fn fetch(&self, peer: NodeId, request: Bytes, within: Duration) -> Result<Bytes, LinkError> {
        let route = Route::From(peer);
        let limit = self.pace(route, Pace::piece_bytes);
        let request = wire::limit_reply(&request, limit).map_err(unusable)?;
        let reply = self.link.call(peer, MessageKind::Fetch, request, within).await;
        if matches!(reply, Err(LinkError::TimedOut)) {
            self.pace(route, |pace| pace.record_timeout(limit));
        }
        let reply = reply?;
        match wire::decode(&reply).map_err(unusable)? {
            FetchReply::Shelved(label) => self.fetch_pieces(peer, label, within).await,
            _ => Ok(reply),
        }
    }

    async fn fetch_pieces(&self, peer: NodeId, label: Label, within: Duration) -> Result<Bytes, LinkError> {
        let lost = || LinkError::Refused("it no longer has the reply that it began to send".to_owned());
        let body = &Mutex::new(BytesMut::new());
        let get = |offset: usize, length: usize, within| async move {
            let request = Fetch::Piece { label, offset: offset as u64, length: length as u64 };
            let reply = self.link.call(peer, MessageKind::Fetch, wire::encode(&request).map_err(unusable)?, within);
            match wire::decode(&reply.await?).map_err(unusable)? {
                FetchReply::Piece(bytes) if bytes.len() == length => body.lock().extend_from_slice(&bytes),
                _ => return Err(lost()),
            }
            Ok(())
        };
        self.open(Route::From(peer), get(0, 0, within)).await?;
        let length = usize::try_from(label.length).map_err(|_| lost())?;
        self.transfer(Route::From(peer), length, get).await?;
        let body = body.lock().split().freeze();
        if label.is_of(&body) { Ok(body) } else { Err(lost()) }
    }

    /// Times the empty piece that begins a transfer. Its peer may be gone, so other transfers do not wait for it.
    async fn open<T>(&self, route: Route, empty: impl Future<Output = Result<T, LinkError>>) -> Result<T, LinkError> {
        let (began, is_alone) = (Instant::now(), self.line.try_write().is_ok());
        let reply = empty.await?;
        let record = if is_alone { Pace::record_round_trip } else { Pace::record_crowded_round_trip };
        self.pace(route, |pace| record(pace, began.elapsed()));
        Ok(reply)
    }

    /// Moves `total` bytes with `move_piece`, which takes an offset, a length and a timeout.
    async fn transfer<F: Future<Output = Result<(), LinkError>>>(
        &self,
        route: Route,
        total: usize,
        move_piece: impl Fn(usize, usize, Duration) -> F,
    ) -> Result<(), LinkError> {
        let (mut offset, mut patience) = (0, Patience::new(self.pace(route, |pace| pace.timeout())));
        while offset < total {
            let shared = self.line.read().await;
            let (length, began) = (self.pace(route, Pace::piece_bytes).min(total - offset), Instant::now());
            let moved = move_piece(offset, length, patience.timeout).await;
            drop(shared);
            match moved {
                Err(LinkError::TimedOut) => {
                    self.pace(route, |pace| pace.record_timeout(length));
                    patience.record_timeout()?;
                    continue;
                }
                moved => moved?,
            }
            let took = began.elapsed();
            offset += length;
            // A busy machine delays a piece of any size. Smaller pieces would then only be more of them.
            if self.pace(route, |pace| pace.is_slow(took))
                && let Ok(_alone) = timeout(took, self.line.write()).await
            {
                let began = Instant::now();
                if move_piece(offset, 0, took).await.is_ok() {
                    self.pace(route, |pace| pace.record_round_trip(began.elapsed()));
                }
            }
            self.pace(route, |pace| pace.record_piece(length, took));
            patience = Patience::new(self.pace(route, |pace| pace.timeout()).max(took * 2));
        }
        Ok(())
    }
}

/// The timeouts of the attempts at one step.
struct Patience {
    timeout: Duration,
    since: Instant,
}

impl Patience {
    fn new(timeout: Duration) -> Self {
        Self { timeout, since: Instant::now() }
    }

    fn record_timeout(&mut self) -> Result<(), LinkError> {
        self.timeout = self.timeout.max((self.timeout * 2).min(MAX_PIECE_TIMEOUT));
        if self.since.elapsed() < MAX_STANDSTILL { Ok(()) } else { Err(LinkError::TimedOut) }
    }
}

impl PieceReply {
    fn into_result(self) -> Result<Bytes, LinkError> {
        match self {
            Self::Done(reply) => Ok(reply),
            Self::Refused(why) => Err(LinkError::Refused(why)),
        }
    }
}

fn unusable(error: WireError) -> LinkError {
    LinkError::Refused(error.to_string())
}
