//! Replies of the cluster as commands, the JSON API and the console show them. The names of their fields are public.

pub(crate) mod audit;
pub(crate) mod cluster;
pub(crate) mod event;
pub(crate) mod history;
pub(crate) mod limits;
pub(crate) mod resource;
pub(crate) mod saga;
pub(crate) mod saga_calls;
pub(crate) mod transaction;
