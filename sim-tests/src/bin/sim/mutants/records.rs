//! The records of a search: the killers in `sim-tests/seeds`, and the table in `docs/dev/mutants.md`.

use std::{collections::BTreeMap, fmt::Write as _, fs, path::Path};

use verdict_sim_tests::seeded_bugs::{self, How};

use super::{Row, search::Found};

const KILLERS: &str = "sim-tests/seeds/killers";
const TABLE: &str = "docs/dev/mutants.md";

/// Killers: for each seeded bug, a seed that finds it.
#[derive(Debug, Default)]
pub(super) struct Killers(BTreeMap<u8, (u64, String)>);

impl Killers {
    /// Reads the recorded killers.
    pub(super) fn read(root: &Path) -> Result<Self, String> {
        let text = fs::read_to_string(root.join(KILLERS)).map_err(|error| format!("{KILLERS}: {error}"))?;
        Ok(Self(seeded_bugs::killers(&text).map_err(|error| format!("{KILLERS}: {error}"))?))
    }

    pub(super) fn of(&self, number: u8) -> Option<u64> {
        self.0.get(&number).map(|(seed, _)| *seed)
    }

    pub(super) fn set(&mut self, number: u8, found: Option<Found>) {
        match found {
            Some(Found { seed, invariant, .. }) => drop(self.0.insert(number, (seed, invariant))),
            None => drop(self.0.remove(&number)),
        }
    }

    pub(super) fn write(&self, root: &Path) -> Result<(), String> {
        let mut text = "# A seed for each seeded bug that finds it, and the first invariant that fails.\n\
                        # Updated by `sim mutants --record` after the plan or the workload has changed.\n"
            .to_owned();
        for (number, (seed, invariant)) in &self.0 {
            let _infallible = writeln!(text, "M{number} {seed} {invariant}");
        }
        fs::write(root.join(KILLERS), text).map_err(|error| format!("{KILLERS}: {error}"))
    }
}

/// A line for the terminal.
pub(super) fn line(row: &Row) -> String {
    let name = row.bug.name();
    match (&row.found, &row.bug.how) {
        (Some(Found { tried, seed, invariant, what }), _) => {
            let what: String = what.chars().take(160).collect();
            let outdated = if row.outdated { ", the recorded killer did not find it" } else { "" };
            format!(
                "{name:<4} found after {tried} seeds, {:.0} s, by seed {seed}{outdated}: {invariant}: {what}",
                row.seconds
            )
        }
        (None, How::Missing(why)) => format!("{name:<4} NOT COVERED: {why}"),
        (None, _) => format!("{name:<4} NOT FOUND, {:.0} s: {}", row.seconds, row.bug.wrong),
    }
}

pub(super) fn totals(rows: &[Row]) -> String {
    let found = rows.iter().filter(|row| row.found.is_some()).count();
    let missing = rows.iter().filter(|row| row.bug.is_missing()).count();
    format!("{found} seeded bugs found, {} not found, {missing} not covered", rows.len() - found - missing)
}

/// Writes `docs/dev/mutants.md`.
pub(super) fn write_table(root: &Path, rows: &[Row], seeds: u64) -> Result<(), String> {
    let mut text = format!(
        "# Seeded bugs\n\n\
         Written by `sim mutants --record`: the number of seeds until each bug is found, {seeds} at most. A \
         wrapper changes the behaviour of a public interface of the product. An edit changes the code in a copy of the \
         workspace, and is switched on at run time. [seeded-bugs.toml](../../sim-tests/seeded-bugs.toml) lists them all, \
         and explains how to add one. Without a bug (M0), the edited program gives the same histories as the original, \
         and passes.\n\n\
         | | what is wrong | kind | seeds | found by |\n|---|---|---|---|---|\n"
    );
    for row in rows {
        let (name, wrong) = (row.bug.name(), &row.bug.wrong);
        let (kind, seeds, by) = match (&row.bug.how, &row.found) {
            (How::Missing(why), _) => ("—", "**not covered**".to_owned(), why.clone()),
            (how, found) => {
                let kind = if matches!(how, How::Edits(_)) { "edit" } else { "wrapper" };
                match found {
                    Some(found) => (kind, found.tried.to_string(), found.invariant.clone()),
                    None => (kind, "**not found**".to_owned(), String::new()),
                }
            }
        };
        let _infallible = writeln!(text, "| {name} | {wrong} | {kind} | {seeds} | {by} |");
    }
    let _infallible = writeln!(text, "\n{}.", totals(rows));
    fs::write(root.join(TABLE), text).map_err(|error| format!("{TABLE}: {error}"))
}
