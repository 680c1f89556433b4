//! The same seed gives the same history, seeds of all kinds pass, and the checks find seeded bugs.

use std::{
    collections::BTreeSet,
    env,
    path::Path,
    process::{Command, Stdio},
    time::{SystemTime, UNIX_EPOCH},
};

use verdict_sim_tests::{
    history::Intrusion,
    plan::{Kind, Plan},
    report::{Totals, WHOLE_BATCH},
    runner::{self, Batch, Flow},
    scenario::Scenario,
    seeded_bugs::{self, How, Killers},
    situations,
};

use crate::sim;

const KINDS: [Kind; 4] = [Kind::Short, Kind::Long, Kind::Scripted, Kind::Narrow];
const FIXED_SEEDS: u64 = 700;
/// The number of transactions that the fixed long seeds decide, at least.
const DECIDED: u64 = 100_000;
/// The number of new seeds of each kind.
const NEW_SEEDS: [(Kind, u64); 4] =
    [(Kind::Short, 5_000), (Kind::Long, 60), (Kind::Scripted, 280), (Kind::Narrow, 300)];

fn from_env(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is a number, not {text:?}")))
}

fn killers() -> Killers {
    seeded_bugs::killers(include_str!("../../seeds/killers")).expect("the recorded killers are valid")
}

#[test]
fn the_same_seed_gives_the_same_history() {
    for kind in KINDS {
        for scenario in (1..=20).map(|seed| Scenario::new(kind, seed)) {
            let (one, other) = (sim().run(&scenario), sim().run(&scenario));
            assert!(kind.is_scripted() || one.lines > 100, "seed {scenario} did nothing");
            assert_eq!((one.hash, one.lines), (other.hash, other.lines), "seed {scenario} differs from itself");
        }
    }
}

#[test]
fn a_short_run_does_not_depend_on_the_earlier_ones_in_its_process() {
    let batch = Batch { kind: Kind::Short, first: 1, seeds: 23, jobs: 2, flaw: None };
    let mut seeds = BTreeSet::new();
    runner::run_batch(&sim(), &batch, |report| {
        assert_eq!(report.hash, sim().run(&batch.scenario(report.seed)).hash, "seed {}", report.seed);
        assert!(seeds.insert(report.seed));
        Flow::Continue
    });
    assert_eq!(seeds, (1..=23).collect());
}

#[test]
fn most_seeds_have_an_outage_of_a_minority_with_three_nodes_and_with_five() {
    for draw in [Plan::draw_short, Plan::draw_long] {
        let outages: Vec<_> =
            (1..=1_000).map(|seed| draw(seed, None)).filter_map(|it| Some((it.nodes, it.outage?))).collect();
        assert!(outages.len() > 600, "{}", outages.len());
        let sizes: BTreeSet<_> = outages.iter().map(|(nodes, outage)| (*nodes, outage.absences.len())).collect();
        assert_eq!(sizes, [(3, 1), (5, 1), (5, 2)].into());
    }
}

#[test]
fn fixed_seeds_pass() {
    for kind in KINDS {
        let totals = run(kind, 1, FIXED_SEEDS);
        if kind == Kind::Long {
            let decided = totals.counters["transactions committed"] + totals.counters["transactions aborted"];
            assert!(decided >= DECIDED, "{} seeds decided {decided} transactions only", totals.seeds);
        }
    }
}

#[test]
fn each_seed_whose_process_dies_fails() {
    let batch = Batch { kind: Kind::Short, first: 7, seeds: 3, jobs: 1, flaw: None };
    let totals = runner::run_batch(&runner::Program::at("false"), &batch, |_| Flow::Continue);
    let failures: Vec<_> = totals.failures.iter().map(|it| (it.seed, it.violations[0].invariant)).collect();
    assert_eq!(failures, [(7, "process"), (8, "process"), (9, "process")]);
}

#[test]
fn a_scripted_run_refuses_options_that_it_would_ignore() {
    for command in ["replay 1 --nodes 3", "run --flaw m7-vote-invented", "shrink 1"] {
        let output = Command::new(sim().path).args(command.split(' ')).arg("--kind=scripted").output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{command}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("a scripted run has no plan"), "{command}");
    }
}

#[test]
fn a_report_arrives_whole_from_its_process() {
    let summarize = |report| {
        let mut totals = Totals::default();
        totals.add(&report);
        format!("{totals} {:?}", totals.sample)
    };
    let scenario = Scenario::new(Kind::Long, 1);
    assert_eq!(summarize(sim().run(&scenario)), summarize(runner::run_here(&scenario, false, runner::HANG_TIMEOUT)));
}

/// If the runner kept the memory of its seeds, these would take about 120 MB.
#[test]
#[cfg(target_os = "linux")]
fn a_batch_keeps_no_memory_of_its_seeds() {
    let mut command = Command::new(sim().path);
    let mut batch =
        command.args(["run", "--kind=long", "--first=1", "--seeds=4"]).stdout(Stdio::null()).spawn().unwrap();
    let mut peak_kib = 0;
    while batch.try_wait().unwrap().is_none() {
        let status = std::fs::read_to_string(format!("/proc/{}/status", batch.id())).unwrap_or_default();
        let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
        peak_kib = peak_kib.max(value.map_or(0, |kib| kib.parse().unwrap()));
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    assert!(batch.wait().unwrap().success());
    assert!((1..30_000).contains(&peak_kib), "{peak_kib} KiB");
}

#[test]
fn a_batch_fails_if_the_intruder_leaves_out_an_attempt() {
    let counters = situations::required(Kind::Long).into_iter().map(|name| (name, 100)).collect();
    let complete = Totals { kind: Kind::Long, seeds: WHOLE_BATCH, counters, ..Totals::default() };
    assert_eq!(complete.problems(), Vec::<String>::new());
    for attempt in Intrusion::ALL {
        let mut totals = complete.clone();
        totals.counters.remove(attempt.situation());
        assert!(totals.problems().concat().contains(attempt.situation()), "{attempt:?}");
    }
}

/// Runs new seeds, from the commit's seed or else from the current time on. `SIM_FIRST` and `SIM_SEEDS` choose others.
#[test]
fn new_seeds_pass() {
    let clock = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_secs() * 1_000);
    // The first tier has run the thousand seeds before these.
    let of_commit = from_env("VERDICT_TEST_COMMIT_SEED").map(|seed| (seed + 1) * 1_000);
    for (kind, seeds) in NEW_SEEDS {
        run(kind, from_env("SIM_FIRST").or(of_commit).unwrap_or(clock), from_env("SIM_SEEDS").unwrap_or(seeds));
    }
}

fn run(kind: Kind, first: u64, seeds: u64) -> Totals {
    let batch = Batch { kind, first, seeds, jobs: 2, flaw: None };
    let mut without_tables = Vec::new();
    let totals = runner::run_batch(&sim(), &batch, |report| {
        if !report.passed() {
            println!("{}: {:?}", batch.scenario(report.seed).replay_command(), report.violations);
        }
        if kind == Kind::Long && report.counters.get("seeds that read tables") != Some(&1) {
            without_tables.push(report.seed);
        }
        Flow::Continue
    });
    assert_eq!(totals.problems(), Vec::<String>::new());
    assert!(without_tables.is_empty(), "these long seeds have read no table: {without_tables:?}");
    totals
}

/// Runs the seeds that once failed, and those that find a seeded bug, without the bug.
#[test]
fn recorded_seeds_pass() {
    let recorded = include_str!("../../seeds/failed").lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let failed = recorded.map(|line| {
        let (kind, rest) = line.strip_prefix("short ").map_or((Kind::Long, line), |rest| (Kind::Short, rest));
        let seed = rest.split_whitespace().next().and_then(|seed| seed.parse().ok());
        (kind, seed.unwrap_or_else(|| panic!("seeds/failed: {line:?} does not begin with a seed")))
    });
    let seeds: BTreeSet<(Kind, u64)> =
        failed.chain(killers().into_values().map(|killer| (killer.kind, killer.seed))).collect();
    assert!(!seeds.is_empty(), "no seeds are recorded");
    for scenario in seeds.into_iter().map(|(kind, seed)| Scenario::new(kind, seed)) {
        let report = sim().run(&scenario);
        assert!(report.passed(), "seed {scenario}: {:?}", report.violations);
    }
}

/// Runs the recorded killers of the bugs that are wrappers. `sim mutants --recorded` also tries the edits.
#[test]
fn seeded_bugs_are_found_by_their_killers() {
    let (killers, mut missed) = (killers(), Vec::new());
    let bugs = seeded_bugs::read(Path::new("..")).expect("the list of seeded bugs is valid");
    for bug in &bugs {
        let (How::Wrapper(flaw), Some(killer)) = (&bug.how, killers.get(&bug.number)) else { continue };
        let scenario = Scenario { flaw: Some(*flaw), ..Scenario::new(killer.kind, killer.seed) };
        if sim().run(&scenario).passed() {
            missed.push(scenario.to_string());
        }
    }
    assert!(missed.is_empty(), "not found any more: {missed:?}; update the killers with `sim mutants --record`");
}
