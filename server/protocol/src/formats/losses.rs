//! The losses in a snapshot. Cluster version 8 stores each only with the time of its confirmation.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::codec::{self, Malformed, decode_whole};
use crate::{
    ClusterVersion, ListedCommit, ListedPeriod, LogTime, Losses, LostCommit, ResourceName, UnclearPeriod, Xid,
};

#[derive(Serialize, Deserialize)]
pub(super) struct LossesSection<T = Arc<Losses>> {
    /// That of the entry that has last changed them.
    pub(super) index: u64,
    pub(super) losses: BTreeMap<ResourceName, T>,
}

#[derive(Serialize, Deserialize)]
struct Version8 {
    commits: BTreeMap<Xid, (LostCommit, Option<LogTime>)>,
    periods: Vec<(UnclearPeriod, Option<LogTime>)>,
}

impl LossesSection {
    pub(super) fn encode(self, format: ClusterVersion) -> Bytes {
        if format >= ClusterVersion::V9 {
            return codec::encode(format, &self);
        }
        let losses = self.losses.into_iter().map(|(name, losses)| (name, Version8::of(&losses))).collect();
        codec::encode(format, &LossesSection { index: self.index, losses })
    }

    pub(super) fn decode(format: ClusterVersion, body: &[u8]) -> Result<Self, Malformed> {
        if format >= ClusterVersion::V9 {
            return decode_whole(body);
        }
        let LossesSection::<Version8> { index, losses } = decode_whole(body)?;
        Ok(Self { index, losses: losses.into_iter().map(|(name, stored)| (name, Arc::new(stored.read()))).collect() })
    }
}

impl Version8 {
    fn of(losses: &Losses) -> Self {
        Self {
            commits: losses.commits.iter().map(|(xid, it)| (*xid, (it.commit.clone(), it.confirmed_at))).collect(),
            periods: losses.periods.iter().map(|it| (it.period.clone(), it.confirmed_at)).collect(),
        }
    }

    fn read(self) -> Losses {
        let last_seen_at = LogTime::default();
        let commit = |(commit, confirmed_at)| ListedCommit { commit, is_aborted: false, last_seen_at, confirmed_at };
        let period = |(period, confirmed_at)| ListedPeriod { period, last_seen_at, confirmed_at };
        Losses {
            commits: self.commits.into_iter().map(|(xid, stored)| (xid, commit(stored))).collect(),
            periods: self.periods.into_iter().map(period).collect(),
        }
    }
}
