//! Events that cannot be published, and the reasons that are stored with them.

use super::{BEHIND, WAITING};
use crate::Event;

/// Holds the cause in the stand-in of an unreadable row. No event may use a header with this prefix.
const UNREADABLE: &str = "verdict-unreadable";
/// In characters. A reason may quote a header of any size.
const MAX_REASON: usize = 500;

/// What a store returns in the place of a row that it cannot read. The relay parks the row.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
pub(crate) fn stand_in(seq: i64, id: &str, key: String, cause: &crate::Error) -> super::StoredEvent {
    let reason = format!("the row with seq {seq} and id {id:?} is unreadable: {cause}");
    let event = Event { id: shown_id(seq, id), ..Event::new("", key, "").header(UNREADABLE, reason) };
    super::StoredEvent { seq, written_at: std::time::UNIX_EPOCH, event }
}

/// The id by which operators name a row. It is made from the row's number if its own is no UUID.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
pub(crate) fn shown_id(seq: i64, id: &str) -> uuid::Uuid {
    id.parse().unwrap_or_else(|_| uuid::Uuid::from_u64_pair(0, seq.cast_unsigned()))
}

pub(super) fn check_readable(event: &Event) -> Result<(), String> {
    event.headers.get(UNREADABLE).cloned().map_or(Ok(()), Err)
}

/// A text that every database can store, that is safe in a terminal, and that differs from the relay's own markers in
/// every collation.
pub(super) fn stored_reason(reason: &str) -> String {
    let letters: String = reason.chars().take(MAX_REASON).filter(|char| char.is_alphanumeric()).collect();
    let may_be_marker = letters.chars().count() <= BEHIND.len().max(WAITING.len());
    let mut text = String::from(if may_be_marker { "refused: " } else { "" });
    for char in reason.chars().take(MAX_REASON) {
        if char.is_control() { text.extend(char.escape_default()) } else { text.push(char) }
    }
    if reason.chars().nth(MAX_REASON).is_some() {
        text.push('…');
    }
    text
}
