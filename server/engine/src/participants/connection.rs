//! Whether one connection to a participant still answers. While it does, a call on it is slow and not lost.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use verdict_participant::ResourceManager;

use crate::tasks::Tasks;

const PING_EVERY: Duration = Duration::from_millis(450);
/// The first ping of a call fails before its first attempt ends, so the second attempt can send a copy.
const PING_TIMEOUT: Duration = Duration::from_millis(1_400);

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) manager: Arc<dyn ResourceManager>,
    /// None unless all calls share one gRPC connection.
    pings: Option<Mutex<Pings>>,
}

#[derive(Debug, Default)]
struct Pings {
    sent_at: Option<Instant>,
    /// None if the ping that ended last was answered.
    failed_at: Option<Instant>,
}

impl Connection {
    pub(super) fn new(manager: Arc<dyn ResourceManager>) -> Arc<Self> {
        let pings = manager.ping().map(|_| Mutex::default());
        Arc::new(Self { manager, pings })
    }

    /// Whether it may have lost a message of a call that began at this time.
    pub(super) fn may_have_lost(&self, began: Instant) -> bool {
        self.pings.as_ref().is_none_or(|pings| pings.lock().failed_at.is_some_and(|at| at >= began))
    }

    /// All calls that wait on this connection share its pings.
    pub(super) fn ping_if_due(self: &Arc<Self>, tasks: &Tasks) {
        let Some(mut pings) = self.pings.as_ref().map(Mutex::lock) else { return };
        if pings.sent_at.is_some_and(|at| at.elapsed() < PING_EVERY) {
            return;
        }
        pings.sent_at = Some(Instant::now());
        drop(pings);
        let this = Arc::clone(self);
        tasks.spawn(async move {
            let Some((ping, pings)) = this.manager.ping().zip(this.pings.as_ref()) else { return };
            let is_answered = timeout(PING_TIMEOUT, ping).await.unwrap_or(false);
            pings.lock().failed_at = (!is_answered).then(Instant::now);
        });
    }
}
