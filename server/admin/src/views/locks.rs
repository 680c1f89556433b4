//! The lock waits in the databases.

use std::{cmp::Reverse, collections::BTreeMap, fmt};

use serde::Serialize;
use verdict_client::Xid;
use verdict_proto::v1::{DatabaseLocks, LockParty};

#[derive(Debug, Default, Serialize)]
pub struct LocksView {
    /// The longest first.
    pub waits: Vec<WaitView>,
    /// The databases that could not be read, each with the reason.
    pub unread: BTreeMap<String, String>,
}

#[derive(Debug, Serialize)]
pub struct WaitView {
    pub resource: String,
    pub waiter: PartyView,
    pub holder: PartyView,
    pub waited_ms: u64,
}

#[derive(Debug, Serialize)]
pub struct PartyView {
    pub xid: Option<String>,
    /// None for a prepared transaction without a connection.
    pub session: Option<u64>,
}

impl fmt::Display for PartyView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.xid, self.session) {
            (Some(xid), Some(session)) => write!(f, "{xid} (session {session})"),
            (Some(xid), None) => write!(f, "{xid} (prepared)"),
            (None, Some(session)) => write!(f, "session {session}"),
            (None, None) => f.write_str("a prepared transaction"),
        }
    }
}

fn party(party: Option<LockParty>) -> PartyView {
    let LockParty { xid, session } = party.unwrap_or_default();
    PartyView { xid: Xid::from_slice(&xid).ok().map(|xid| xid.to_string()), session: (session != 0).then_some(session) }
}

pub fn view(databases: Vec<DatabaseLocks>) -> LocksView {
    let mut view = LocksView::default();
    for DatabaseLocks { resource, waits, error, .. } in databases {
        view.waits.extend(waits.into_iter().map(|wait| WaitView {
            resource: resource.clone(),
            waiter: party(wait.waiter),
            holder: party(wait.holder),
            waited_ms: wait.waited_ms,
        }));
        view.unread.extend((!error.is_empty()).then_some((resource, error)));
    }
    view.waits.sort_by_key(|wait| Reverse(wait.waited_ms));
    view
}
