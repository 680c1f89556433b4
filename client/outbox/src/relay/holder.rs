//! The column `holder` of `verdict_relay`: the relay's name and, on a second line, why the lane stands still.
//!
//! Every relay may write this column and every operator reads it, so the cause needs no migration and no privilege.

use std::error::Error;

/// The column's width in MySQL, in characters.
const WIDTH: usize = 255;
const CUT: &str = "...";

#[derive(Debug, Default)]
pub(crate) struct Holder {
    /// Empty if the lane is free.
    pub(crate) name: String,
    pub(crate) problem: Option<String>,
}

impl Holder {
    pub(crate) fn parse(column: &str) -> Self {
        let mut lines = column.splitn(2, '\n').map(str::to_owned);
        Self { name: lines.next().unwrap_or_default(), problem: lines.next() }
    }

    /// The problem becomes printable ASCII, because a text that the database refuses would end the lease.
    pub(super) fn to_column(&self) -> String {
        let name = self.name.replace('\n', " ");
        let room = WIDTH.saturating_sub(name.chars().count() + 1);
        let Some(problem) = self.problem.as_ref().filter(|_| room > CUT.len()) else { return name };
        let mut text = String::new();
        for char in problem.chars().take(WIDTH) {
            if matches!(char, ' '..='~') { text.push(char) } else { text.extend(char.escape_default()) }
        }
        if text.len() > room {
            text.replace_range(room - CUT.len().., CUT);
        }
        format!("{name}\n{text}")
    }
}

/// An error with its causes.
pub(super) fn describe(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source()).map(ToString::to_string);
    causes.fold(error.to_string(), |text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") })
}

/// Selects the lanes that have a problem, from their numbers and columns.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
pub(crate) fn problems(lanes: Vec<(u16, String)>) -> std::collections::BTreeMap<u16, String> {
    lanes.into_iter().filter_map(|(lane, column)| Some((lane, Holder::parse(&column).problem?))).collect()
}
