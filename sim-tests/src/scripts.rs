//! Scripted runs. Each script plays one story on a small cluster of its own, with details that the seed draws.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use madsim::runtime::Runtime;
use rand::rngs::StdRng;

use crate::{
    bad_day, failovers,
    history::{Event, History, now},
    members, minority, old_folders,
    plan::Kind,
    points,
    randomness::stream,
    report::Report,
    restore, waiting, web,
};

#[derive(Clone, Copy)]
pub(crate) struct Script {
    /// The name of its counter.
    pub name: &'static str,
    /// What a panic violates: scripts check with assertions.
    pub invariant: &'static str,
    pub play: fn(StdRng, History) -> BoxFuture<'static, ()>,
}

/// The seeds take them in turn.
fn all(kind: Kind) -> Vec<Script> {
    if kind == Kind::Narrow {
        return minority::NARROW_SCRIPTS.to_vec();
    }
    let others = [restore::SCRIPT, members::SCRIPT];
    [
        bad_day::SCRIPTS.as_slice(),
        &[old_folders::SCRIPT],
        &minority::SCRIPTS,
        &waiting::SCRIPTS,
        &web::SCRIPTS,
        &failovers::SCRIPTS,
        &points::SCRIPTS,
        &others,
    ]
    .concat()
}

pub(crate) fn names(kind: Kind) -> Vec<&'static str> {
    all(kind).into_iter().map(|script| script.name).collect()
}

/// The thread must be a new one, because hash maps take their order from it.
pub(crate) fn run(kind: Kind, seed: u64) -> Report {
    let scripts = all(kind);
    let Script { name, invariant, play } = scripts[usize::try_from(seed % scripts.len() as u64).expect("it is small")];
    let mut runtime = Runtime::with_seed_and_config(seed, madsim::Config::default());
    runtime.set_time_limit(Duration::from_secs(600));
    let (admin, history) = (runtime.create_node().ip([10, 3, 3, 1].into()).build(), History::default());
    let playing = admin.spawn(play(stream(seed, name), history.clone()));
    // Every message and every wake-up draws a number, so the next one stands for the whole history.
    let ended = playing.map(|ended| ended.map(|()| (now(), madsim::rand::random())).expect("the machine stays up"));
    let report = match catch_unwind(AssertUnwindSafe(|| runtime.block_on(ended))) {
        Ok((simulated, hash)) => Report { seed, hash, simulated, ..Report::default() },
        Err(panic) => {
            // The tasks of a runtime that panicked cannot be dropped safely.
            std::mem::forget(runtime);
            Report::panicked(seed, invariant, &*panic)
        }
    };
    Report { counters: [(name, 1)].into(), trace: history.events().iter().map(Event::to_string).collect(), ..report }
}
