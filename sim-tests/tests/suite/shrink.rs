//! A failing seed shrinks to a smaller scenario that fails in the same way, and the printed command reproduces it.

use std::time::Duration;

use clap::Parser;
use verdict_sim_tests::{
    flaws::Flaw,
    overrides::Overrides,
    plan::{Fault, Kind, Plan},
    runner,
    scenario::Scenario,
    shrink,
};

const FLAW: Option<Flaw> = Some(Flaw::VoteInvented);

/// The options of `sim replay` that define the scenario.
#[derive(Debug, Parser)]
struct Line {
    #[arg(value_parser = ["replay"])]
    command: String,
    #[arg(long)]
    trace: bool,
    #[command(flatten)]
    scenario: Scenario,
}

#[test]
fn a_failing_seed_shrinks_to_a_few_transactions() {
    let mut scenarios = (1..50).map(|seed| Scenario { flaw: FLAW, ..Scenario::new(Kind::Long, seed) });
    let scenario =
        scenarios.find(|it| !crate::sim().run(it).passed()).expect("the seeded bug is found within 50 seeds");
    let mut steps = Vec::new();
    // The search ends by itself long before this, so its result does not depend on the speed of the machine.
    let budget = Duration::from_secs(3_600);
    let shrunk = shrink::shrink(&crate::sim(), &scenario, budget, |step| steps.push(step.to_owned()))
        .expect("it fails when it is run again");
    println!("{}", steps.join("\n"));

    let whole = scenario.plan().unwrap();
    assert!(shrunk.size.transactions <= 10, "{}", shrunk.size);
    assert!(shrunk.size.length < whole.length / 2, "{}", shrunk.size);
    assert!(shrunk.size.faults.len() <= whole.faults.len() / 2, "{}", shrunk.size);

    // The printed command is valid, and reproduces the failure.
    let smallest = Scenario { overrides: shrunk.overrides, ..scenario };
    let line = smallest.replay_command();
    let options = line.strip_prefix("cargo sim ").expect("it uses the alias");
    let read = Line::try_parse_from(["sim"].into_iter().chain(options.split_whitespace())).expect("it is well formed");
    assert_eq!((read.command.as_str(), &read.scenario, read.trace), ("replay", &smallest, true));
    let report = runner::run_here(&read.scenario, false, runner::HANG_TIMEOUT);
    assert_eq!(report.lines, shrunk.size.lines);
    assert!(report.violations.contains(&shrunk.violation), "{:?}", report.violations);
}

#[test]
fn what_is_left_out_changes_nothing_else() {
    let (seed, plan) = (1..)
        .map(|seed| (seed, Plan::draw_long(seed, None)))
        .find(|(_, plan)| plan.faults.len() > 5 && plan.nodes > 3)
        .expect("there are many seeds");
    let gone: Vec<Fault> = plan.faults.keys().copied().take(2).collect();
    let smaller = Overrides { without: gone.clone(), nodes: Some(3), participants: Some(99), ..Overrides::default() };
    let left = smaller.apply(Plan::draw_long(seed, None));
    for (fault, gap) in &plan.faults {
        let expected = (!gone.contains(fault)).then_some(gap);
        assert_eq!(left.faults.get(fault), expected, "{fault}");
    }
    assert_eq!((left.nodes, left.participants, left.length), (3, plan.participants, plan.length));
}
