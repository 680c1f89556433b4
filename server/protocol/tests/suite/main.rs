//! The rules of the ledger and of the coordinator: one test for each rule, properties over random histories, and a
//! model checker that visits every state of a small cluster.

#![allow(unreachable_pub, reason = "the modules of the model checker share their types")]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod branch_list;
mod client_votes;
mod codec;
mod coordinator_commit;
mod coordinator_faults;
mod costs;
mod delegation;
mod facts;
mod identities;
mod keys;
mod limits;
mod long_sagas;
mod losses;
mod model_check;
mod operators;
mod oracle;
mod origins;
mod properties;
mod releases;
mod repeats;
mod resources;
mod restore;
mod saga_model;
mod sessions;
mod snapshots;
mod support;
mod tables;
mod tenants;
mod time;
mod transitions;
mod unresponsive;
mod votes;
