//! Finds the share of the [budget](crate::request_budget) that a request uses.

use tonic::Status;
use verdict_protocol::{Caller, Role};

use super::{ConnectionOwner, Services, context::ApiContext, error::ApiError};
use crate::request_budget::{Holder, NoRoom, Party, Port, Room, SMALL_BYTES};

/// What a request shows about its sender before its body is read.
#[derive(Clone, Copy, Debug)]
pub struct Sender<'a> {
    pub owner: &'a ConnectionOwner,
    pub token: Option<&'a str>,
    /// Its role if the node does without TLS and it has no token.
    pub presumed_role: Role,
}

/// An empty room for a gRPC request.
#[must_use]
pub fn grpc_room(services: &Services, sender: Sender<'_>) -> Room {
    services.0.room(sender, Port::Grpc)
}

/// An empty room for the body of an HTTP request.
#[must_use]
pub fn http_room(services: &Services, sender: Sender<'_>) -> Room {
    services.0.room(sender, Port::Http)
}

impl From<NoRoom> for Status {
    fn from(full: NoRoom) -> Self {
        ApiError::from(full).into_status(None)
    }
}

impl ApiContext {
    /// The room for a call that arrived inside another message. None if it is small.
    pub(super) fn room_for_call(&self, caller: Option<&Caller>, bytes: usize) -> Result<Option<Room>, NoRoom> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        let party = caller.map_or(Party::Role(Role::Client), |caller| self.party_of(caller));
        let mut room = self.request_budget.room(Holder { party, port: Port::Grpc });
        room.grow_to(bytes)?;
        Ok(Some(room))
    }

    fn room(&self, sender: Sender<'_>, port: Port) -> Room {
        let party = match (sender.token, sender.owner) {
            (Some(token), _) => self.settings().owner_of_token(token).map_or(Party::Strangers, |it| self.party_of(&it)),
            (None, ConnectionOwner::Certified(caller)) => self.party_of(caller),
            (None, ConnectionOwner::Unchecked) => Party::Role(sender.presumed_role),
            (None, ConnectionOwner::Anonymous) => Party::Strangers,
        };
        self.request_budget.room(Holder { party, port })
    }

    fn party_of(&self, caller: &Caller) -> Party {
        self.settings().tenant_of(caller).cloned().map_or(Party::Role(caller.role), Party::Tenant)
    }
}
