//! Seeded bugs: typical mistakes in a transaction manager. They measure how much the simulation finds.
//!
//! They are listed in `sim-tests/seeded-bugs.toml`. Most are edits of the product's code, applied to a copy of the
//! workspace ([`edits`]). Some are wrappers around a public interface ([`Flaw`]). The product itself contains none of
//! them.

pub mod edits;
mod hints;
pub mod source;

use std::{collections::BTreeMap, fs, path::Path};

use clap::ValueEnum as _;
use serde::Deserialize;

use crate::{flaws::Flaw, plan::Kind};
use edits::Edit;

/// The list, relative to the root of the workspace.
pub const LIST: &str = "sim-tests/seeded-bugs.toml";

#[derive(Clone, Debug)]
pub struct SeededBug {
    pub number: u16,
    pub wrong: String,
    pub how: How,
    /// The short seeds of `cargo test` must find it.
    pub in_cargo_test: bool,
}

/// How the bug is added.
#[derive(Clone, Debug)]
pub enum How {
    Wrapper(Flaw),
    Edits(Vec<Edit>),
    /// The simulation does not cover it, for this reason.
    Missing(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    wrong: String,
    wrapper: Option<String>,
    #[serde(default)]
    edit: Vec<Edit>,
    missing: Option<String>,
    #[serde(default)]
    in_cargo_test: bool,
}

impl SeededBug {
    #[must_use]
    pub fn name(&self) -> String {
        format!("M{}", self.number)
    }

    #[must_use]
    pub fn is_missing(&self) -> bool {
        matches!(self.how, How::Missing(_))
    }

    fn new(name: &str, entry: Entry) -> Result<Self, String> {
        let number = number(name)?;
        let how = match (entry.wrapper, entry.edit, entry.missing) {
            (Some(flaw), edits, None) if edits.is_empty() => {
                How::Wrapper(Flaw::of_name(&flaw).ok_or_else(|| format!("{name}: there is no wrapper {flaw:?}"))?)
            }
            (None, edits, None) if !edits.is_empty() => How::Edits(edits),
            (None, edits, Some(why)) if edits.is_empty() => How::Missing(why),
            _ => return Err(format!("{name} needs one of `wrapper`, `edit` and `missing`")),
        };
        Ok(Self { number, wrong: entry.wrong, how, in_cargo_test: entry.in_cargo_test })
    }
}

/// Parses a name such as "M16".
///
/// # Errors
/// It is not the name of a seeded bug.
pub fn number(name: &str) -> Result<u16, String> {
    let number = name.strip_prefix(['M', 'm']).and_then(|number| number.parse().ok());
    number.ok_or_else(|| format!("{name:?} is not the name of a seeded bug, such as M16"))
}

/// Reads the list, ordered by number.
///
/// # Errors
/// The file cannot be read, or an entry is wrong.
pub fn read(root: &Path) -> Result<Vec<SeededBug>, String> {
    let text = fs::read_to_string(root.join(LIST)).map_err(|error| format!("{LIST}: {error}"))?;
    parse(&text).map_err(|error| format!("{LIST}: {error}"))
}

/// Parses the list.
///
/// # Errors
/// An entry is wrong.
pub fn parse(text: &str) -> Result<Vec<SeededBug>, String> {
    let entries: BTreeMap<String, Entry> = toml::from_str(text).map_err(|error| error.to_string())?;
    let bugs: Result<Vec<_>, _> = entries.into_iter().map(|(name, entry)| SeededBug::new(&name, entry)).collect();
    let mut bugs = bugs?;
    bugs.sort_by_key(|bug| bug.number);
    Ok(bugs)
}

/// A seed that has found a bug.
#[derive(Clone, Debug)]
pub struct Killer {
    pub kind: Kind,
    pub seed: u64,
    /// How many fresh seeds of its kind the search needed.
    pub tried: u64,
    /// The first one that failed.
    pub invariant: String,
}

/// By the number of the bug.
pub type Killers = BTreeMap<u16, Killer>;

/// Parses the recorded killers.
///
/// # Errors
/// A line is malformed.
pub fn killers(text: &str) -> Result<Killers, String> {
    let parse = |line: &str| {
        let [name, kind, seed, tried, invariant] = line.splitn(5, ' ').collect::<Vec<_>>().try_into().ok()?;
        let killer = Killer {
            kind: Kind::from_str(kind, false).ok()?,
            seed: seed.parse().ok()?,
            tried: tried.parse().ok()?,
            invariant: invariant.to_owned(),
        };
        Some((number(name).ok()?, killer))
    };
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    lines.map(|line| parse(line).ok_or_else(|| format!("{line:?} is not like \"M1 short 4711 3 I6 ...\""))).collect()
}
