//! Prints the result of a command, as text or as JSON.

use clap::ValueEnum;
use comfy_table::{ColumnConstraint, ContentArrangement, Table, presets};
use serde::Serialize;
use thiserror::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Text,
    Json,
}

#[derive(Debug, Error)]
#[error("cannot write the output")]
pub(crate) struct OutputError(#[from] pub(crate) std::io::Error);

/// Prints `view` as JSON, or as the text that `text` returns for it.
pub(crate) fn print<T: Serialize>(
    format: Format,
    view: &T,
    text: impl FnOnce(&T) -> String,
) -> Result<(), OutputError> {
    use std::io::Write as _;
    let text = match format {
        // Reasons and names come from others: they must not control the terminal.
        Format::Text => text(view).replace(|char: char| char.is_control() && char != '\n', "\u{fffd}"),
        Format::Json => serde_json::to_string_pretty(view).map_err(std::io::Error::other)?,
    };
    let mut out = std::io::stdout().lock();
    match writeln!(out, "{}", text.trim_end()) {
        // The reader closed the pipe, as `head` does.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        written => written.map_err(OutputError),
    }
}

/// An empty table without borders.
pub(crate) fn new_table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table
}

/// Wraps the columns after the first `fixed` ones, so that the table fits the terminal. Other output has a line for each row,
/// for `grep` and the like.
pub(crate) fn wrap_columns_after(table: &mut Table, fixed: usize) {
    let terminal = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(0, |size| size.ws_col);
    let columns = || std::env::var("COLUMNS").ok()?.parse().ok();
    let Some(width) = Some(terminal).filter(|width| *width > 0).or_else(columns) else { return };
    table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    for column in table.column_iter_mut().take(fixed) {
        column.set_constraint(ColumnConstraint::ContentWidth);
    }
}
