//! The records of a search: the killers in `sim-tests/seeds`, and the table in `docs/dev/mutants.md`.

use std::{fmt::Write as _, fs, path::Path};

use verdict_sim_tests::seeded_bugs::{self, How, Killer, Killers, SeededBug};

use super::{Row, search::Found};

const KILLERS: &str = "sim-tests/seeds/killers";
const TABLE: &str = "docs/dev/mutants.md";

const KILLERS_HEAD: &str = "\
# For each seeded bug: the kind of run and the seed that found it, how many fresh seeds of that kind that took, and the
# first invariant that failed. Written by `sim mutants --record`.
";
const TABLE_HEAD: &str = "\
# Seeded bugs

This table shows how many fresh seeds [the simulation](simulation.md#seeded-bugs) needed to find each seeded bug.
`cargo sim mutants --record` writes it. The search starts at a seed taken from the clock, and repeats a round of 10 short,
4 scripted, 3 narrow and 1 long run until one fails. That run must pass without the bug. The column *seeds* has its kind, and counts the runs of
that kind. Each number is one sample, so another search may need several times as many.

A *wrapper* changes the behaviour of a public interface of the product. An *edit* changes the code in a copy of the workspace.
[seeded-bugs.toml](../../sim-tests/seeded-bugs.toml) has them all, and explains how to add one.

| | what is wrong | how | seeds | found by |
|---|---|---|---|---|
";

pub(super) fn read_killers(root: &Path) -> Result<Killers, String> {
    let text = fs::read_to_string(root.join(KILLERS)).map_err(|error| format!("{KILLERS}: {error}"))?;
    seeded_bugs::killers(&text).map_err(|error| format!("{KILLERS}: {error}"))
}

/// Writes the killers and the table. Bugs that were not searched for keep their rows.
pub(super) fn record(root: &Path, bugs: &[SeededBug], rows: &[Row]) -> Result<(), String> {
    let mut killers = read_killers(root)?;
    for Row { bug, found, .. } in rows {
        killers.remove(&bug.number);
        if let Some(Found { kind, seed, tried, violation }) = found.clone() {
            killers.insert(bug.number, Killer { kind, seed, tried, invariant: violation.invariant.to_owned() });
        }
    }
    killers.retain(|number, _| bugs.iter().any(|bug| bug.number == *number));
    let mut list = KILLERS_HEAD.to_owned();
    for (number, Killer { kind, seed, tried, invariant }) in &killers {
        let _infallible = writeln!(list, "M{number} {kind} {seed} {tried} {invariant}");
    }
    let write = |file, text| fs::write(root.join(file), text).map_err(|error| format!("{file}: {error}"));
    write(KILLERS, list)?;
    write(TABLE, table(bugs, &killers))
}

fn table(bugs: &[SeededBug], killers: &Killers) -> String {
    let mut text = TABLE_HEAD.to_owned();
    for bug in bugs {
        let how = if matches!(bug.how, How::Edits(_)) { "edit" } else { "wrapper" };
        let result = match (&bug.how, killers.get(&bug.number)) {
            (How::Missing(why), _) => format!("— | **not covered** | {why}"),
            (_, Some(Killer { kind, tried, invariant, .. })) => format!("{how} | {tried} {kind} | {invariant}"),
            (_, None) => format!("{how} | **not found** |"),
        };
        let _infallible = writeln!(text, "| {} | {} | {result} |", bug.name(), bug.wrong);
    }
    let missing = bugs.iter().filter(|bug| bug.is_missing()).count();
    text + &format!("\n{}.\n", format_totals(bugs.len(), killers.len(), missing))
}

/// A line for the terminal.
pub(super) fn line(row: &Row) -> String {
    let (name, seconds) = (row.bug.name(), row.seconds);
    match (&row.found, &row.bug.how) {
        _ if row.escapes_cargo_test => format!("{name:<4} NOT FOUND by the seeds of `cargo test`: {}", row.bug.wrong),
        (Some(Found { kind, seed, tried, violation }), _) => {
            let violation: String = violation.to_string().replace('\n', " ").chars().take(200).collect();
            let outdated = if row.outdated { ", the recorded killer did not find it" } else { "" };
            format!("{name:<4} found after {tried} {kind} seeds, {seconds:.0} s, by seed {seed}{outdated}: {violation}")
        }
        (None, How::Missing(why)) => format!("{name:<4} NOT COVERED: {why}"),
        (None, _) => format!("{name:<4} NOT FOUND, {seconds:.0} s: {}", row.bug.wrong),
    }
}

pub(super) fn totals(rows: &[Row]) -> String {
    let found = rows.iter().filter(|row| row.found.is_some()).count();
    format_totals(rows.len(), found, rows.iter().filter(|row| row.bug.is_missing()).count())
}

fn format_totals(all: usize, found: usize, missing: usize) -> String {
    format!("{found} seeded bugs found, {} not found, {missing} not covered", all - found - missing)
}
