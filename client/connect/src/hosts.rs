//! Tries the hosts of a connection string in turn, each with a time limit.

use std::{collections::BTreeMap, error::Error, fmt, iter, net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::{ConnectError, replaced::Skipped};

pub(crate) type Failure = Box<dyn Error + Send + Sync>;

/// A host counts as silent if an attempt is given up after at least this time.
const SILENT_AFTER: Duration = Duration::from_secs(1);
const SILENT_FOR: Duration = Duration::from_secs(60);

/// With several hosts, the third is tried within the five seconds of an agent's call.
pub(crate) fn default_timeout(hosts: usize) -> Duration {
    Duration::from_secs(if hosts > 1 { 2 } else { 5 })
}

pub(crate) fn is_local(host: &str) -> bool {
    let is_loopback = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    is_loopback || host.starts_with('/') || host.eq_ignore_ascii_case("localhost")
}

/// Remembers silent hosts and tries them last. So a caller that gives up before a host's time limit still reaches the
/// next host when it retries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Dialer {
    silent: Arc<Mutex<BTreeMap<String, Instant>>>,
    pub(crate) skipped: Skipped,
}

impl Dialer {
    pub(crate) async fn first_of<H: fmt::Display, T, F: Future<Output = Result<T, Failure>>>(
        &self,
        mut hosts: Vec<H>,
        limit: Duration,
        connect: impl Fn(H) -> F,
    ) -> Result<T, ConnectError> {
        self.silent.lock().retain(|_, since| since.elapsed() < SILENT_FOR);
        hosts.sort_by_cached_key(|host| self.silent.lock().get(&host.to_string()).copied());
        let mut failures = Vec::new();
        for host in hosts {
            let mut attempt = Attempt { dialer: self, host: host.to_string(), began: Instant::now(), answered: false };
            let result = timeout(limit, connect(host)).await;
            attempt.answered = result.is_ok();
            match result.unwrap_or_else(|_| Err(format!("no answer within {limit:?}").into())) {
                Ok(connection) => return Ok(connection),
                Err(failure) => failures.push((attempt.host.clone(), failure)),
            }
        }
        let (last, source) = failures.pop().ok_or(ConnectError::Missing("host"))?;
        let earlier = failures.iter().map(|(host, failure)| format!("{host} ({})", root_cause(&**failure)));
        Err(ConnectError::Unreachable { hosts: earlier.chain([last]).collect::<Vec<_>>().join(" or "), source })
    }
}

pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error).to_string()
}

/// Records a silent host when it is dropped, because the caller may be cancelled.
struct Attempt<'a> {
    dialer: &'a Dialer,
    host: String,
    began: Instant,
    answered: bool,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.answered && self.began.elapsed() >= SILENT_AFTER {
            self.dialer.silent.lock().insert(self.host.clone(), Instant::now());
        }
    }
}
