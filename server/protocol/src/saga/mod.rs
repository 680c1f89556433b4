//! Sagas: transactions whose branches run in an order, and are undone in the reverse order after an abort.
//!
//! [`plan`] has the steps and their order, [`ledger`] records their progress, and [`coordinator`] calls them.

pub(crate) mod built_in;
mod coordinator;
pub(crate) mod ledger;
pub(crate) mod notes;
mod parking;
pub(crate) mod plan;
pub(crate) mod reasons;
pub(crate) mod remarks;
