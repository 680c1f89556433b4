//! What the command line and the web port share: calls to a cluster or an outbox, and views of the replies.

mod capacity;
pub(crate) mod choices;
pub(crate) mod commit;
pub(crate) mod connect;
mod databases;
pub(crate) mod outbox;
pub(crate) mod preview;
pub(crate) mod relays;
pub(crate) mod restore;
pub(crate) mod settings;
pub(crate) mod summary;
pub(crate) mod views;
