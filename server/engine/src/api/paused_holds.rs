//! Tells the leader of the holds that were answered with a pause. Their clients will not repeat them, so this node does.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use verdict_client::{Caller, wire::ToWire as _};
use verdict_proto::peer::v1::ForwardedHold;
use verdict_protocol::Xid;

use super::context::ApiContext;
use crate::{group::holds::Holders, panics};

const SEND_EVERY: Duration = Duration::from_millis(200);
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// For each tenant.
const MAX_UNSENT: usize = 32_768;

/// Each entry has a task.
#[derive(Clone, Debug, Default)]
pub(super) struct PausedHolds(Arc<Mutex<BTreeMap<Holders, Paused>>>);

#[derive(Debug)]
struct Paused {
    last_caller: Option<Caller>,
    until: Instant,
    unsent: BTreeSet<Xid>,
}

impl PausedHolds {
    /// Returns false if there is no room. The client must then get no pause.
    pub(super) fn add(&self, api: &Arc<ApiContext>, caller: Option<&Caller>, xids: &[Xid], pause: Duration) -> bool {
        let holders = Holders::of(caller, &api.settings());
        let until = Instant::now() + pause;
        let mut all = self.0.lock();
        let paused = all.entry(holders).or_insert_with_key(|holders| {
            let parts = (self.clone(), Arc::downgrade(api), holders.clone());
            drop(tokio::spawn(panics::keep_running("forwarding holds", parts, |(this, api, holders)| {
                this.repeat(api, holders)
            })));
            Paused { last_caller: None, until, unsent: BTreeSet::new() }
        });
        (paused.last_caller, paused.until) = (caller.cloned(), paused.until.max(until));
        let has_room = paused.unsent.len() < MAX_UNSENT;
        if has_room {
            paused.unsent.extend(xids);
        }
        has_room
    }

    /// Goes on after a reply, because the next leader must learn of the pause too.
    async fn repeat(self, api: Weak<ApiContext>, holders: Holders) {
        while let Some((api, Paused { last_caller, until, unsent })) = api.upgrade().zip(self.take(&holders)) {
            let hold = ForwardedHold {
                xids: unsent.iter().copied().map(Xid::to_wire).collect(),
                pause_ms: whole_millis(until.saturating_duration_since(Instant::now())),
            };
            let reply = timeout(SEND_TIMEOUT, api.answer(hold, last_caller.as_ref())).await;
            if !matches!(reply, Ok(Ok(_)))
                && let Some(paused) = self.0.lock().get_mut(&holders)
            {
                let room = (2 * MAX_UNSENT).saturating_sub(paused.unsent.len());
                paused.unsent.extend(unsent.into_iter().take(room));
            }
            drop(api);
            sleep(SEND_EVERY).await;
        }
    }

    /// Removes the entry when the last pause has ended.
    fn take(&self, holders: &Holders) -> Option<Paused> {
        let mut all = self.0.lock();
        let Some(paused) = all.get_mut(holders).filter(|paused| Instant::now() < paused.until + SEND_TIMEOUT) else {
            all.remove(holders);
            return None;
        };
        Some(Paused {
            last_caller: paused.last_caller.clone(),
            until: paused.until,
            unsent: mem::take(&mut paused.unsent),
        })
    }
}

pub(super) fn whole_millis(pause: Duration) -> u32 {
    u32::try_from(pause.as_millis()).unwrap_or(u32::MAX)
}
