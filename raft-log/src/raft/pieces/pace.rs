//! The size of the pieces on one link.
//!
//! Separate connections share the queue in front of a narrow link, so a heartbeat waits for all bytes that were sent before
//! it. Therefore a piece is as large as the link carries in less than the time between two heartbeats.

use std::time::Duration;

use tokio::time::Instant;

use crate::Options;

/// A smaller message always goes whole.
pub(crate) const MIN_PIECE: usize = 2 << 10;
/// For a link that was not measured lately.
const FIRST_PIECE: usize = 8 << 10;
/// The usual largest append goes whole.
const MAX_PIECE: usize = 1_280 << 10;
/// One measurement changes the size at most by this factor.
const MAX_STEP: u32 = 4;
/// How long a measurement counts. Other traffic on the link comes and goes.
const VALID_FOR: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    /// How much longer a piece should take than an empty one.
    aim: Duration,
    max_round_trip: Duration,
    bytes: usize,
    measured_at: Instant,
    /// Of the last empty piece.
    round_trip: Duration,
    /// The shortest one, of the measurements that count.
    best_round_trip: Duration,
    /// Of a large message whose bytes have arrived already: a round trip and the receiver's disk.
    handling: Duration,
}

impl Pace {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            aim: options.heartbeat * 4 / 5,
            max_round_trip: options.election_max,
            bytes: FIRST_PIECE,
            measured_at: Instant::now(),
            round_trip: Duration::ZERO,
            best_round_trip: options.election_max,
            handling: Duration::ZERO,
        }
    }

    pub(super) fn piece_bytes(&mut self) -> usize {
        if self.measured_at.elapsed() > VALID_FOR {
            self.bytes = self.bytes.min(FIRST_PIECE);
            (self.best_round_trip, self.measured_at) = (self.max_round_trip, Instant::now());
        }
        self.bytes
    }

    /// Of the first attempt at a piece.
    pub(super) fn timeout(&self) -> Duration {
        (self.round_trip + self.aim) * MAX_STEP + self.aim
    }

    pub(super) fn is_slow(&self, took: Duration) -> bool {
        took > self.round_trip + self.aim * 2
    }

    /// One stall must not make huge pieces look fast.
    pub(super) fn record_round_trip(&mut self, took: Duration) {
        self.round_trip = took.min(self.max_round_trip);
        self.best_round_trip = self.best_round_trip.min(took);
    }

    /// The empty piece may have waited behind the pieces for other peers.
    pub(super) fn record_crowded_round_trip(&mut self, took: Duration) {
        self.record_round_trip(took.min(self.best_round_trip));
    }

    pub(super) fn record_handling(&mut self, took: Duration) {
        self.handling = took.min(self.max_round_trip);
    }

    /// Transfers that share a line lengthen each other's round trips, and would grow without end. So only the best round
    /// trip lets a piece grow.
    pub(super) fn record_piece(&mut self, length: usize, took: Duration) {
        if took > self.round_trip + self.aim {
            self.set(self.fitting(length, took - self.round_trip));
        } else {
            // The last piece of a message is short, and says nothing against longer ones.
            self.set(self.fitting(length, took.saturating_sub(self.best_round_trip)).max(self.bytes));
        }
    }

    /// The size that meets the aim, if `length` bytes have taken this long on the link.
    fn fitting(&self, length: usize, on_link: Duration) -> usize {
        let on_link = on_link.clamp(self.aim / MAX_STEP, self.aim * MAX_STEP);
        usize::try_from(length as u128 * self.aim.as_nanos() / on_link.as_nanos()).unwrap_or(MAX_PIECE)
    }

    /// A whole message also waits for the disk. If it is slow, the next one goes in pieces, which measure the link alone.
    pub(super) fn record_whole(&mut self, length: usize, took: Duration) {
        if took > self.handling + self.aim * 2 {
            self.set(self.bytes.min(length / 2));
        }
    }

    pub(super) fn record_timeout(&mut self, length: usize) {
        self.set(self.bytes.min(length / MAX_STEP as usize));
    }

    fn set(&mut self, bytes: usize) {
        (self.bytes, self.measured_at) = (bytes.clamp(MIN_PIECE, MAX_PIECE), Instant::now());
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use crate::NodeId;

    /// The size after ten pieces.
    fn settle(bytes_a_second: u64, round_trip_ms: u64) -> usize {
        let mut pace = Pace::new(&Options::new(NodeId(1), [].into()));
        let round_trip = Duration::from_millis(round_trip_ms);
        pace.record_round_trip(round_trip);
        for _ in 0..10 {
            let length = pace.piece_bytes();
            pace.record_piece(
                length,
                round_trip + Duration::from_nanos(length as u64 * 1_000_000_000 / bytes_a_second),
            );
        }
        pace.piece_bytes()
    }

    #[test]
    fn a_piece_fills_the_link_for_less_than_a_heartbeat_at_any_distance() {
        for round_trip_ms in [0, 80] {
            assert_eq!(settle(100_000, round_trip_ms), 4_000);
            assert_eq!(settle(5_000_000, round_trip_ms), 200_000);
            assert_eq!(settle(1_000, round_trip_ms), MIN_PIECE);
            assert_eq!(settle(100_000_000, round_trip_ms), MAX_PIECE);
        }
    }
}
