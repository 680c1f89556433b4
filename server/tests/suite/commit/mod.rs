//! Two-phase commit: outcomes, costs, keys, holds, lost leaders and the decisions of operators.

mod basics;
mod client_votes;
mod cost_guard;
mod costs;
mod holds;
mod last_resource;
mod late_messages;
mod leader_killed;
mod operators;
mod previews;
mod services;
mod sessions;
