//! The bytes that large requests in flight may have at one node, whichever way they arrive.
//!
//! A holder may have at most as many bytes as it leaves free. So one holder alone gets half of the budget, and the next one
//! half of the rest.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use thiserror::Error;
use verdict_protocol::{Role, TenantName};

const BUDGET_BYTES: usize = 128 << 20;
/// A request up to this size needs no room, so votes, commits and reads get through while the budget is used up. The headers
/// of a request may be as long.
pub const SMALL_BYTES: usize = 16 << 10;

/// Whose share a request uses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party {
    Tenant(TenantName),
    /// All callers with this role that have no tenant.
    Role(Role),
    /// All callers without valid credentials. Their requests are read before they are refused.
    Strangers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Port {
    Grpc,
    /// An HTTP request makes gRPC calls. With one share for both, waiting bodies would leave no room for their own calls.
    Http,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Holder {
    pub(crate) party: Party,
    pub(crate) port: Port,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct RequestBudget(Arc<Mutex<Use>>);

#[derive(Debug, Default)]
struct Use {
    total: usize,
    /// None is zero.
    by_holder: BTreeMap<Holder, usize>,
}

/// The bytes of one request. They are free again when this is dropped.
#[derive(Debug)]
pub struct Room {
    budget: RequestBudget,
    holder: Holder,
    bytes: usize,
}

/// The request was not read, and has had no effect.
#[derive(Clone, Copy, Debug, Error)]
#[error("this node has no room for more large requests in flight: call again, or send fewer at a time")]
pub struct NoRoom;

impl RequestBudget {
    /// An empty room.
    pub(crate) fn room(&self, holder: Holder) -> Room {
        Room { budget: self.clone(), holder, bytes: 0 }
    }
}

impl Room {
    /// Makes sure that the room has at least this many bytes.
    ///
    /// # Errors
    /// If its holder would have more than it leaves free. The room then stays as it is.
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), NoRoom> {
        let added = bytes.saturating_sub(self.bytes);
        if added == 0 {
            return Ok(());
        }
        let mut used = self.budget.0.lock();
        let free = (BUDGET_BYTES - used.total).checked_sub(added).ok_or(NoRoom)?;
        let held = used.by_holder.get(&self.holder).unwrap_or(&0) + added;
        if held > free {
            return Err(NoRoom);
        }
        used.total += added;
        used.by_holder.insert(self.holder.clone(), held);
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        let mut used = self.budget.0.lock();
        used.total -= self.bytes;
        let Some(held) = used.by_holder.get_mut(&self.holder) else { return };
        *held -= self.bytes;
        if *held == 0 {
            used.by_holder.remove(&self.holder);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;

    #[test]
    fn each_holder_gets_half_of_what_the_others_leave_and_gives_all_back() {
        let budget = RequestBudget::default();
        let fill = |role| {
            let take = || {
                let mut room = budget.room(Holder { party: Party::Role(role), port: Port::Grpc });
                room.grow_to(1 << 19).and_then(|()| room.grow_to(1 << 20)).ok().map(|()| room)
            };
            iter::from_fn(take).collect::<Vec<_>>()
        };
        let rooms = [Role::Client, Role::Participant, Role::Admin].map(fill);
        assert_eq!(rooms.each_ref().map(Vec::len), [64, 32, 16]);
        drop(rooms);
        let used = budget.0.lock();
        assert!(used.total == 0 && used.by_holder.is_empty(), "{used:?}");
    }
}
