//! What the command line and the web port share: calls to a cluster, and views of the replies.

mod capacity;
pub mod choices;
pub mod commit;
pub mod connect;
mod databases;
pub mod interventions;
pub mod outbox;
pub mod preview;
pub mod relays;
pub mod restore;
pub mod settings;
pub mod summary;
pub mod views;
