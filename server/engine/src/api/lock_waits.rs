//! Shows operators the waits for locks in the databases.

use std::{cmp::Reverse, collections::BTreeSet};

use verdict_client::wire::ToWire;
use verdict_participant::xa::sessions::Session;
use verdict_proto::v1::{DatabaseLocks, ListLockWaitsRequest, ListLockWaitsResponse, LockParty, LockWait};

use super::{call::Call, error::ApiError, routing::LeaderCall};
use crate::{millis, participants::waits};

const MAX_LISTED: usize = 100;

impl LeaderCall for ListLockWaitsRequest {
    const KIND: u32 = 137;
    const METHOD: &'static str = "Doctor/ListLockWaits";
    type Reply = ListLockWaitsResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ListLockWaitsResponse, ApiError> {
        let readings = api.sweep_results.locks.readings.lock().clone();
        let databases = readings.into_iter().map(|(resource, reading)| match reading {
            Ok(sessions) => DatabaseLocks { resource: resource.into(), ..describe(&sessions) },
            Err(error) => DatabaseLocks { resource: resource.into(), error, ..DatabaseLocks::default() },
        });
        Ok(ListLockWaitsResponse { databases: databases.collect() })
    }
}

fn describe(sessions: &[Session]) -> DatabaseLocks {
    let party = |it: &Session| Some(LockParty { xid: it.xid.map(ToWire::to_wire).unwrap_or_default(), session: it.id });
    let wait = |(waiter, holder): (&Session, &Session)| LockWait {
        waiter: party(waiter),
        holder: party(holder),
        waited_ms: waiter.wait.as_ref().map_or(0, |wait| millis(wait.lasted)),
    };
    let mut waits: Vec<_> = waits(sessions).into_iter().map(wait).collect();
    waits.sort_by_key(|wait| Reverse(wait.waited_ms));
    waits.dedup();
    waits.truncate(MAX_LISTED);
    let open: BTreeSet<_> = sessions.iter().filter_map(|session| session.xid).collect();
    DatabaseLocks { waits, open_xids: open.into_iter().map(ToWire::to_wire).collect(), ..DatabaseLocks::default() }
}
