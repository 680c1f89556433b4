//! Replies of the cluster as commands, the JSON API and the console show them. The names of their fields are public.

pub mod audit;
pub mod cluster;
pub mod event;
pub mod history;
pub mod limits;
pub mod locks;
pub mod losses;
pub mod resource;
pub mod saga;
pub mod saga_calls;
pub mod states;
pub mod transaction;
mod unreachable;
