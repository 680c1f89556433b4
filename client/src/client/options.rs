//! Options of a client, its clock, and its retry backoff.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rand::{Rng, SeedableRng, TryRng, rngs::StdRng, rngs::SysRng};
use thiserror::Error;
use verdict_types::LogTime;

use crate::Connector;

pub(super) const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);

/// The wall clock that gives transactions their start time, which is part of the xid. If it is far ahead of the
/// cluster's clocks, transactions are refused with [`RefusalCode::Skewed`](crate::RefusalCode::Skewed).
pub trait Clock: Send + Sync + fmt::Debug + 'static {
    /// The time now.
    fn now(&self) -> LogTime;
}

/// The operating system's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> LogTime {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        LogTime::from_millis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Options of a [`Verdict`](crate::Verdict) handle. [`Options::new`] sets defaults for a cluster in the same network.
#[derive(Clone, Debug)]
pub struct Options {
    /// The addresses where nodes serve clients: `host:port` or `http://host:port`. Name all nodes: the client works as
    /// long as it reaches one of them.
    pub nodes: Vec<String>,
    /// How long a call is retried before it fails with [`CallError::Unknown`](crate::CallError::Unknown). A commit may
    /// take longer, by the transaction's vote timeout. Default: 10 seconds. Unless one of the two is changed, a branch that
    /// this client drives may take a minute to prepare.
    pub deadline: Duration,
    /// How long one attempt waits for its answer before another node is tried. While the node answers other calls, the
    /// attempt waits up to eight times as long. The timeout doubles each time all nodes have timed out. So a slow cluster
    /// is not sent more calls than it can answer. Default: 500 milliseconds.
    pub attempt_timeout: Duration,
    /// How long connecting to a node may take. Default: 300 milliseconds.
    pub connect_timeout: Duration,
    /// The pauses between attempts. Default: from 10 milliseconds to 1 second.
    pub backoff: Backoff,
    /// Opens connections. Default: without TLS.
    pub connector: Connector,
    /// A token that is sent with each call, for a caller without a certificate. Default: none.
    pub token: Option<String>,
    /// Allows a token to go to other machines without TLS, and a participant to answer them. Default: `false`.
    pub insecure: bool,
    /// The wall clock. Default: [`SystemClock`].
    pub clock: Arc<dyn Clock>,
    /// The seed of the random numbers in xids and pauses, for reproducible tests. Default: `None`, a seed from the
    /// operating system.
    pub seed: Option<u64>,
}

impl Options {
    /// Options with defaults for a cluster whose nodes serve clients at these addresses.
    pub fn new<S: Into<String>>(nodes: impl IntoIterator<Item = S>) -> Self {
        Self {
            nodes: nodes.into_iter().map(Into::into).collect(),
            deadline: DEFAULT_DEADLINE,
            attempt_timeout: Duration::from_millis(500),
            connect_timeout: Duration::from_millis(300),
            backoff: Backoff { initial: Duration::from_millis(10), max: Duration::from_secs(1) },
            connector: Connector::default(),
            token: None,
            insecure: false,
            clock: Arc::new(SystemClock),
            seed: None,
        }
    }

    pub(super) fn random(&self) -> Result<StdRng, OptionsError> {
        let seed = match self.seed {
            Some(seed) => seed,
            None => SysRng.try_next_u64().map_err(OptionsError::Random)?,
        };
        Ok(StdRng::seed_from_u64(seed))
    }
}

/// Exponential backoff: each pause is about twice as long as the one before, with up to half of it taken off at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The first pause.
    pub initial: Duration,
    /// The longest pause.
    pub max: Duration,
}

impl Backoff {
    /// The pause after the `failures`-th failure in a row, counted from 1.
    pub fn pause(&self, failures: u32, random: &mut impl Rng) -> Duration {
        let doubled = self.initial.saturating_mul(1 << failures.saturating_sub(1).min(16));
        jitter(doubled.min(self.max), random)
    }
}

/// A random duration between half of `duration` and all of it.
pub(crate) fn jitter(duration: Duration, random: &mut impl Rng) -> Duration {
    let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
    let half = nanos / 2;
    Duration::from_nanos(nanos - half + random.next_u64() % (half + 1))
}

/// Why a client could not be created.
#[derive(Debug, Error)]
pub enum OptionsError {
    #[error("no nodes: name at least one node of the cluster, as host:port")]
    NoNodes,
    #[error("{address:?} is not a valid node address: use host:port or http://host:port")]
    Address { address: String },
    #[error("the token has characters that a token never has")]
    Token,
    #[error("the token would go to {address} unencrypted: give the client TLS, or set `insecure` in its options")]
    PlainToken { address: String },
    #[error("could not get a random seed from the operating system")]
    Random(#[source] rand::rngs::SysError),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum_with_jitter() {
        let backoff = Backoff { initial: Duration::from_millis(10), max: Duration::from_millis(100) };
        let mut random = StdRng::seed_from_u64(1);
        for (failures, whole) in [(1, 10), (2, 20), (3, 40), (4, 80), (5, 100), (40, 100), (u32::MAX, 100)] {
            let pauses: Vec<_> = (0..20).map(|_| backoff.pause(failures, &mut random)).collect();
            assert!(pauses.iter().all(|pause| (whole / 2..=whole).contains(&pause.as_millis())), "{pauses:?}");
            assert!(pauses.windows(2).any(|pair| pair[0] != pair[1]), "no jitter: {pauses:?}");
        }
    }
}
