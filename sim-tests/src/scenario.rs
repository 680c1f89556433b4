//! What defines a run: its seed, its kind, and what is added to it or left out.

use std::fmt;

use clap::Args;

use crate::{
    flaws::Flaw,
    overrides::Overrides,
    plan::{Kind, Plan},
    report::Report,
    run, scripts,
};

#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct Scenario {
    pub seed: u64,
    /// The kind of run
    #[arg(long, value_enum, default_value_t)]
    pub kind: Kind,
    /// Add a seeded bug
    #[arg(long)]
    pub flaw: Option<Flaw>,
    #[command(flatten)]
    pub overrides: Overrides,
}

impl Scenario {
    #[must_use]
    pub fn new(kind: Kind, seed: u64) -> Self {
        Self { seed, kind, ..Self::default() }
    }

    /// None for a scripted run.
    #[must_use]
    pub fn plan(&self) -> Option<Plan> {
        let drawn = match self.kind {
            Kind::Short => Plan::draw_short(self.seed, self.flaw),
            Kind::Long => Plan::draw_long(self.seed, self.flaw),
            Kind::Scripted | Kind::Narrow => return None,
        };
        Some(self.overrides.apply(drawn))
    }

    /// # Errors
    /// A scripted run has options that it would ignore.
    pub fn check(&self) -> Result<(), String> {
        if self.kind.is_scripted() && *self != Self::new(self.kind, self.seed) {
            return Err("a scripted run has no plan, so it takes neither --flaw nor limits".to_owned());
        }
        Ok(())
    }

    /// The thread must be a new one, because hash maps take their order from it.
    pub(crate) fn run(&self, full_trace: bool) -> Report {
        self.plan().map_or_else(|| scripts::run(self.kind, self.seed), |plan| run::run(plan, full_trace))
    }

    /// The command that runs it again.
    #[must_use]
    pub fn replay_command(&self) -> String {
        format!("cargo sim replay {self} --trace")
    }
}

/// As the command line takes it.
impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.seed)?;
        if self.kind != Kind::default() {
            write!(f, " --kind {}", self.kind)?;
        }
        if let Some(flaw) = self.flaw {
            write!(f, " --flaw {flaw}")?;
        }
        self.overrides.fmt(f)
    }
}
