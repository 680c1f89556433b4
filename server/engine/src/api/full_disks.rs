//! Keeps a majority of the disks from filling up, so that open transactions can still end.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use verdict_raft_log::NodeId;

use super::{ApiContext, Services};
use crate::{
    capacity::{DiskSpace, Forecast, Forecaster},
    group::hand_over::transfer,
};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A node that has been silent for longer is no help, whatever room it has.
const SILENCE: Duration = Duration::from_secs(3);
/// The leadership may come back, if only this node reaches a database.
const HAND_OVER_EVERY: Duration = Duration::from_secs(10);

impl Services {
    pub(crate) fn forecast(&self) -> Forecast {
        self.0.forecast.lock().clone()
    }

    pub(crate) fn count_damaged_sections(&self) -> usize {
        self.0.group.files.damaged_count()
    }

    /// Never returns.
    pub(crate) async fn follow_capacity<F: Future<Output = Option<DiskSpace>>>(self, measure: impl Fn() -> F) {
        let api = &self.0;
        let own = self.0.options.node;
        let mut forecaster = Forecaster::default();
        let mut is_full = BTreeMap::new();
        let mut may_leave_at = Instant::now();
        loop {
            let disk = measure().await;
            let leads = api.group.leads();
            let forecast = forecaster.update(api.clocks.own_ms(), disk, self.limits_in_use(), &api.settings().rules);
            if !leads {
                is_full.clear();
            }
            is_full.insert(own, forecast.is_disk_full());
            api.publish(forecast);
            if leads {
                is_full.extend(api.peers.ask_disks().await);
            }
            let voters = api.peers.roster.voters();
            let full: BTreeSet<NodeId> = voters.iter().copied().filter(|it| is_full.get(it) == Some(&true)).collect();
            let up = api.clocks.heard_within(SILENCE).into_iter().chain([own]);
            let with_room: Vec<NodeId> = up.filter(|node| !full.contains(node)).collect();
            let is_majority = with_room.len() > voters.len() / 2;
            api.group.refuse_for_disks(if is_majority && !is_full[&own] { BTreeSet::new() } else { full });
            if leads && is_majority && is_full[&own] && Instant::now() >= may_leave_at {
                let members = api.replica.status().members.into_iter();
                let successor = members.filter(|it| with_room.contains(&it.node)).max_by_key(|it| it.matched);
                transfer(&api.replica, &api.peers, successor.map(|it| it.node), "its disk is full", &[]).await;
                may_leave_at = Instant::now() + HAND_OVER_EVERY;
            }
            sleep(CHECK_EVERY).await;
        }
    }
}

impl ApiContext {
    fn publish(&self, forecast: Forecast) {
        let is_full = forecast.is_disk_full();
        let free_bytes = forecast.free_bytes;
        let before = std::mem::replace(&mut *self.forecast.lock(), forecast);
        match (before.is_disk_full(), is_full) {
            (false, true) => warn!(free_bytes, "the disk of the data folder is full, except for a reserve: make room"),
            (true, false) => info!(free_bytes, "the disk of the data folder has room again"),
            _ => {}
        }
    }
}
