//! Refuses TOML that nests too deeply. The parser limits nested values and dotted keys only each by itself. Together they
//! reach thousands of levels, and whatever walks such a document overflows the stack.

use toml::de::{DeTable, DeValue};

const MAX_DEPTH: usize = 80;

/// Accepts text that is no TOML: the caller's parser reports that.
///
/// # Errors
/// A sentence that names the limit.
pub fn check_depth(text: &str) -> Result<(), String> {
    let (table, errors) = DeTable::parse_recoverable(text);
    let mut is_too_deep = errors.iter().any(|error| error.message().contains("recurs"));
    // Takes the document apart, because dropping it whole would recurse too.
    let mut unvisited = vec![(DeValue::Table(table.into_inner()), 0)];
    while let Some((value, depth)) = unvisited.pop() {
        is_too_deep |= depth > MAX_DEPTH;
        match value {
            DeValue::Table(table) => unvisited.extend(table.into_iter().map(|(_, it)| (it.into_inner(), depth + 1))),
            DeValue::Array(items) => unvisited.extend(items.into_iter().map(|it| (it.into_inner(), depth + 1))),
            _ => {}
        }
    }
    if is_too_deep { Err(format!("its keys and values nest deeper than {MAX_DEPTH} levels")) } else { Ok(()) }
}
