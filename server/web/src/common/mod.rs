//! What the JSON API and the console share.

mod body;
pub(crate) mod console_secret;
pub(crate) mod guard;
pub(crate) mod operations;
pub(crate) mod problem;
pub(crate) mod requests;
pub(crate) mod visitor;
