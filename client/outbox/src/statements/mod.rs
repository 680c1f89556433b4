//! What all drivers of a database share. Only for Verdict's own crates: any release may change this module.

pub mod mysql;
pub mod postgres;

use crate::Event;

/// The column `headers`.
#[must_use]
pub fn headers(event: &Event) -> String {
    event.headers_as_json()
}
