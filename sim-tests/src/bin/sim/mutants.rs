//! `sim mutants`: measures how many seeds it takes to find each seeded bug.

mod records;
mod scratch;
mod search;

use std::{path::Path, process::ExitCode, thread, time::Instant};

use parking_lot::Mutex;
use verdict_sim_tests::{
    plan::Kind,
    runner::Program,
    scenario::Scenario,
    seeded_bugs::{self, How, Killers, SeededBug},
};

use search::{Found, ROUND, Search};

/// The number of rounds in which the edited program without a bug is compared with this one.
const CONTROL_ROUNDS: u64 = 4;
/// `cargo test` runs the short seeds from 1 to this one.
const CARGO_TEST_SEEDS: u64 = 100;

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// Search for each bug in at most this many rounds of 10 short, 4 scripted and 1 long seed
    #[arg(long, default_value_t = 700)]
    rounds: u64,
    /// Leave out the other kinds of runs
    #[arg(long, value_enum)]
    kind: Option<Kind>,
    /// Start with this seed (default: from the current time)
    #[arg(long)]
    first: Option<u64>,
    /// Search for this many bugs at the same time
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Search only for these bugs, for example M1,M16
    #[arg(long, value_delimiter = ',', value_parser = seeded_bugs::number)]
    only: Vec<u16>,
    /// Only check that the edits fit the code; for others, show where their code probably is now
    #[arg(long)]
    check: bool,
    /// Only build the edited program
    #[arg(long)]
    build: bool,
    /// Try the recorded killers first, and other seeds only if they find nothing
    #[arg(long, conflicts_with = "record")]
    recorded: bool,
    /// Record the seeds that were needed, and update docs/dev/mutants.md
    #[arg(long)]
    record: bool,
}

/// The result for one bug.
struct Row {
    bug: SeededBug,
    found: Option<Found>,
    /// The recorded killer did not find it.
    outdated: bool,
    /// The seeds of `cargo test` must find it, and do not.
    escapes_cargo_test: bool,
    seconds: f64,
}

pub(super) fn run(arguments: &Arguments) -> ExitCode {
    match try_run(arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

fn try_run(arguments: &Arguments) -> Result<bool, String> {
    let first = arguments.first.unwrap_or_else(super::tool::seed_from_time);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().ok_or("sim-tests is not in a workspace")?;
    let bugs = seeded_bugs::read(root)?;
    if arguments.check {
        let count = scratch::check(root, &bugs)?;
        println!("{count} edits fit");
        return Ok(true);
    }
    if arguments.build {
        return scratch::build(root, &bugs).map(|_| true);
    }
    let chosen = choose(&bugs, arguments)?;
    let edited = if chosen.iter().any(|bug| matches!(bug.how, How::Edits(_))) {
        let begun = Instant::now();
        let edited = Program::at(scratch::build(root, &bugs)?);
        println!("built the edited program in {:.0} s", begun.elapsed().as_secs_f64());
        control(&edited, first)?;
        Some(edited)
    } else {
        None
    };
    let killers = if arguments.recorded { records::read_killers(root)? } else { Killers::new() };
    let begun = Instant::now();
    let search = |bug| search_bug(bug, edited.as_ref(), &killers, first, arguments);
    let rows = search_all(&chosen, arguments.jobs, search)?;
    println!("{:.0} s of wall time", begun.elapsed().as_secs_f64());
    if rows.iter().any(|row| row.outdated) {
        println!("some recorded killers find nothing any more: update them with `sim mutants --record`");
    }
    if arguments.record {
        records::record(root, &bugs, &rows)?;
    }
    println!("{}, {} not tried in this run", records::totals(&rows), bugs.len() - rows.len());
    // A bug that is asked for by name has to be found, even if it is known not to be covered.
    let is_excused = |row: &Row| row.bug.is_missing() && arguments.only.is_empty();
    Ok(rows.iter().all(|row| row.found.is_some() && !row.escapes_cargo_test || is_excused(row)))
}

fn choose<'a>(bugs: &'a [SeededBug], arguments: &Arguments) -> Result<Vec<&'a SeededBug>, String> {
    if let Some(unknown) = arguments.only.iter().find(|number| bugs.iter().all(|bug| bug.number != **number)) {
        return Err(format!("there is no seeded bug M{unknown}, see {}", seeded_bugs::LIST));
    }
    let is_named = |bug: &&SeededBug| arguments.only.is_empty() || arguments.only.contains(&bug.number);
    Ok(bugs.iter().filter(is_named).collect())
}

/// M0: without a bug, the edited program must behave as this one, and find nothing.
fn control(edited: &Program, first: u64) -> Result<(), String> {
    for (kind, count) in ROUND {
        for place in 0..count * CONTROL_ROUNDS {
            let scenario = Scenario::new(kind, first.wrapping_add(place));
            let (ours, theirs) = (Program::current().run(&scenario), edited.run(&scenario));
            if let Some(violation) = ours.violations.first() {
                return Err(format!("the program fails without a seeded bug (M0): seed {scenario} finds {violation}"));
            }
            if ours.hash != theirs.hash {
                return Err(format!(
                    "without a seeded bug, the edited program behaves differently with seed {scenario}: trace hash \
                     {:016x}, not {:016x}: an edit lacks its BUG, or changes more than it should",
                    theirs.hash, ours.hash
                ));
            }
        }
    }
    println!("M0   {CONTROL_ROUNDS} rounds from seed {first} on without a bug: unchanged, all passed");
    Ok(())
}

fn search_all<'a>(
    chosen: &[&'a SeededBug],
    jobs: usize,
    search: impl Fn(&'a SeededBug) -> Result<Row, String> + Sync,
) -> Result<Vec<Row>, String> {
    let next = Mutex::new(chosen.iter());
    let rows = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let Some(bug) = next.lock().next() else { return };
                    let row = search(bug);
                    if let Ok(row) = &row {
                        println!("{}", records::line(row));
                    }
                    rows.lock().push(row);
                }
            });
        }
    });
    rows.into_inner().into_iter().collect()
}

fn search_bug(
    bug: &SeededBug,
    edited: Option<&Program>,
    killers: &Killers,
    first: u64,
    arguments: &Arguments,
) -> Result<Row, String> {
    let begun = Instant::now();
    let mut row = Row { bug: bug.clone(), found: None, outdated: false, escapes_cargo_test: false, seconds: 0.0 };
    let Some(search) = Search::new(bug, edited) else { return Ok(row) };
    if let Some(killer) = killers.get(&bug.number) {
        row.found = search.run_seeds(killer.kind, killer.seed, 1)?;
        row.outdated = row.found.is_none();
    }
    if row.found.is_none() {
        row.found = search.run_rounds(first, arguments.rounds, arguments.kind)?;
    }
    row.escapes_cargo_test = bug.in_cargo_test && search.run_seeds(Kind::Short, 1, CARGO_TEST_SEEDS)?.is_none();
    Ok(Row { seconds: begun.elapsed().as_secs_f64(), ..row })
}
