//! Puts seeded bugs into the product's sources. An edit names a function and quotes code of it, so it still fits
//! after the code has moved.

use std::{collections::BTreeMap, ops::Range, path::PathBuf};

use serde::Deserialize;

use super::{
    hints,
    source::{Function, Source, Token, tokens},
};

/// Stands in the text of an edit for "this bug is switched on".
const SWITCH: &str = "BUG";

/// A change to one function.
#[derive(Clone, Debug, Deserialize)]
pub struct Edit {
    /// `name` or `Type::name`.
    #[serde(rename = "in")]
    pub(super) function: String,
    /// Code that the function contains exactly once.
    pub(super) find: String,
    #[serde(flatten)]
    change: Change,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Change {
    ReplaceWith(String),
    InsertBefore(String),
}

/// Text that replaces these bytes of a file.
struct Splice {
    bytes: Range<usize>,
    text: String,
}

/// Applies edits, each with the number of its bug. Returns the new text of the files that change.
///
/// # Errors
/// For each edit that does not fit: what is wrong, and where its code probably is now.
pub fn apply<'a>(
    sources: &[Source],
    edits: impl IntoIterator<Item = (u16, &'a Edit)>,
) -> Result<BTreeMap<PathBuf, String>, Vec<String>> {
    let mut splices: BTreeMap<usize, Vec<Splice>> = BTreeMap::new();
    let mut misfits = Vec::new();
    for (number, edit) in edits {
        match locate(sources, number, edit) {
            Ok((source, splice)) => splices.entry(source).or_default().push(splice),
            Err(misfit) => misfits.push(format!("M{number}: {misfit}")),
        }
    }
    let mut changed = BTreeMap::new();
    for (at, splices) in splices {
        let source = &sources[at];
        match splice(&source.text, splices) {
            Ok(text) => drop(changed.insert(source.path.clone(), text)),
            Err(twice) => misfits.push(format!("{}: two edits replace the same code: {twice}", source.path.display())),
        }
    }
    if misfits.is_empty() { Ok(changed) } else { Err(misfits) }
}

fn locate(sources: &[Source], number: u16, edit: &Edit) -> Result<(usize, Splice), String> {
    let wanted = tokens(&edit.find)?;
    if wanted.is_empty() {
        return Err(format!("`find` is empty: quote the code in {} that the edit is about", edit.function));
    }
    let mut places = Vec::new();
    for (at, source) in sources.iter().enumerate() {
        for function in source.functions.iter().filter(|function| function.name == edit.function) {
            places.extend(occurrences(source, function, &wanted).into_iter().map(|tokens| (at, tokens)));
        }
    }
    match places.as_slice() {
        [] => Err(hints::explain(sources, edit, &wanted)),
        [(at, tokens)] => {
            let found = sources[*at].bytes_of(tokens);
            let (bytes, text) = match &edit.change {
                Change::ReplaceWith(text) => (found, switched(text, number)?),
                Change::InsertBefore(text) => (found.start..found.start, switched(text, number)? + " "),
            };
            Ok((*at, Splice { bytes, text }))
        }
        several => {
            let lines = several
                .iter()
                .map(|(at, tokens)| format!("{}:{}", sources[*at].path.display(), sources[*at].line_of(tokens.start)));
            let lines: Vec<String> = lines.collect();
            Err(format!("{} contains `{}` more than once: {}", edit.function, edit.find.trim(), lines.join(", ")))
        }
    }
}

/// Where the function contains these tokens.
fn occurrences(source: &Source, function: &Function, wanted: &[Token]) -> Vec<Range<usize>> {
    let windows = source.tokens[function.tokens.clone()].windows(wanted.len()).zip(function.tokens.start..);
    let same = |window: &[Token]| window.iter().zip(wanted).all(|(one, other)| one.text == other.text);
    windows.filter(|(window, _)| same(window)).map(|(_, start)| start..start + wanted.len()).collect()
}

/// Replaces [`SWITCH`] with a call that asks whether the bug is switched on.
fn switched(text: &str, number: u16) -> Result<String, String> {
    let switches = tokens(text)?.into_iter().filter(|token| token.text == SWITCH);
    let call = format!("crate::seeded_bug({number})");
    splice(text, switches.map(|token| Splice { bytes: token.bytes(), text: call.clone() }).collect())
}

/// Applies all splices. Insertions at the same place keep their order.
fn splice(text: &str, mut splices: Vec<Splice>) -> Result<String, String> {
    splices.sort_by_key(|splice| (splice.bytes.start, splice.bytes.end));
    let (mut result, mut copied) = (String::new(), 0);
    for Splice { bytes, text: new } in splices {
        let between = text.get(copied..bytes.start).ok_or_else(|| text[bytes.clone()].to_owned())?;
        result.push_str(between);
        result.push_str(&new);
        copied = bytes.end;
    }
    result.push_str(&text[copied..]);
    Ok(result)
}
