//! What a saga with web steps consists of, and what its client does.

use std::time::Duration;

use http::StatusCode;
use rand::{RngExt as _, rngs::StdRng};
use verdict_client::{CallError, Saga, SagaStep, Verdict};

use super::external;
use crate::{history::now, randomness::pick};

/// Longer than the faults, and than any saga takes after them.
pub(super) const LONG_LIMIT: Duration = Duration::from_secs(3 * 86_400);
/// The resources, each with its address.
pub(super) const RESOURCES: [(&str, &str); 8] = [
    (external::RESOURCE, "http://10.3.1.2:7200"),
    ("charges", "web"),
    ("letters", "web"),
    ("stock", "web"),
    ("cards", "web"),
    ("table", "http://10.3.1.1:7200"),
    ("approval", "signal"),
    ("pause", "timer"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Web,
    /// A web service without an undo.
    Letter,
    /// A web service with a safe undo.
    Stock,
    /// A web service with narrow bounds, whose configuration keeps changing. It needs an operator.
    Card,
    /// A participant with tombstones.
    Table,
    Signal,
    Timer(Duration),
    Pivot,
    Retriable,
}

impl Kind {
    pub(super) fn has_effect(self) -> bool {
        !matches!(self, Self::Signal | Self::Timer(_))
    }

    /// Whether the undos of earlier steps may pass it.
    pub(super) fn may_be_passed(self) -> bool {
        matches!(self, Self::Letter | Self::Card)
    }
}

/// What is wrong with a web service for a while, from its first request for a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    NoConnection,
    Error,
    /// Its reply says that a repeat will not help.
    StoredError,
    /// The request takes effect without a reply, and copies get status 422.
    Slow,
    /// Status 401, which is listed as not processed.
    TurnedAway,
    /// The first request takes effect, but a proxy answers with this status. Later ones are turned away.
    TurnedAwayAfter(StatusCode),
}

/// What the client does to a saga besides approving its signals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interference {
    None,
    Cancel,
    Reject,
    /// It approves nothing, and the time limit is short.
    Leave,
}

/// Each step follows the one before it.
#[derive(Clone, Debug)]
pub(super) struct SagaPlan {
    pub(super) begins: Duration,
    pub(super) steps: Vec<Kind>,
    pub(super) refuses: Option<u32>,
    pub(super) outage: Option<(u32, Outage, Duration)>,
    pub(super) interference: Interference,
    /// An `ExternalStep` calls the services of letters, stock and cards.
    pub(super) is_external: bool,
}

impl SagaPlan {
    pub(super) fn undisturbed(steps: Vec<Kind>) -> Self {
        Self { begins: now(), steps, refuses: None, outage: None, is_external: false, interference: Interference::None }
    }

    pub(super) fn draw(random: &mut StdRng, has_operator: bool) -> Self {
        let timer = Kind::Timer(Duration::from_millis(random.random_range(0..800)));
        let card = if has_operator { Kind::Card } else { Kind::Web };
        let kinds = [
            Kind::Web,
            Kind::Web,
            card,
            card,
            Kind::Letter,
            Kind::Stock,
            Kind::Table,
            Kind::Table,
            Kind::Signal,
            timer,
        ];
        let mut steps: Vec<Kind> = (0..random.random_range(1..=4)).map(|_| *pick(random, &kinds)).collect();
        steps.extend([Kind::Pivot, Kind::Retriable].into_iter().filter(|_| random.random_bool(0.4)));
        let number = random.random_range(1..=12);
        let may_refuse = matches!(steps.get(number as usize - 1), Some(Kind::Web | Kind::Table | Kind::Pivot));
        let interference = match random.random_range(0..10) {
            0..3 => Interference::Cancel,
            3 if steps.contains(&Kind::Signal) => Interference::Reject,
            4 => Interference::Leave,
            _ => Interference::None,
        };
        let (step, kind) = *pick(random, &(1..).zip(steps.clone()).collect::<Vec<_>>());
        let outages = [Outage::NoConnection, Outage::Error, Outage::Slow];
        let (outages, most_ms) = if kind == Kind::Card { (&outages[..], 6_000) } else { (&outages[..2], 1_500) };
        let outage = (step, *pick(random, outages), Duration::from_millis(random.random_range(0..most_ms)));
        let outage = random.random_bool(0.6).then_some(outage);
        let is_external = has_operator && random.random_bool(0.25);
        Self { outage, is_external, refuses: may_refuse.then_some(number), interference, ..Self::undisturbed(steps) }
    }

    /// A web step sends the result of a step right before it.
    pub(super) fn referred_by(&self, number: u32) -> Option<u32> {
        matches!(self.steps[..number as usize], [.., Kind::Web | Kind::Table, Kind::Web]).then(|| number - 1)
    }

    pub(super) fn must_commit(&self) -> bool {
        self.refuses.is_none() && self.interference == Interference::None
    }

    pub(super) fn saga(&self, verdict: &Verdict) -> Result<Saga, CallError> {
        let limit = if self.interference == Interference::Leave { Duration::from_secs(4) } else { LONG_LIMIT };
        let mut saga = match self.interference {
            Interference::Reject => verdict.saga(verdict.new_xid().to_string()).keep_aborted(),
            Interference::None | Interference::Cancel | Interference::Leave => verdict.saga(""),
        }
        .time_limit(limit);
        let step = |resource: &str| SagaStep::raw(resource, "work".into());
        for (number, kind) in (1..).zip(&self.steps) {
            let payload = self
                .referred_by(number)
                .map_or_else(|| "work".to_owned(), |step| format!(r#"{{"$result": "{step}"}}"#));
            match kind {
                Kind::Web => saga.step(SagaStep::raw("charges", payload.into())),
                Kind::Letter | Kind::Stock | Kind::Card if self.is_external => {
                    saga.step(SagaStep::new(external::RESOURCE, &()))
                }
                Kind::Letter => saga.step(step("letters")),
                Kind::Stock => saga.step(step("stock")),
                Kind::Card => saga.step(step("cards")),
                Kind::Table => saga.step(step("table")),
                Kind::Signal => saga.step(step("approval")),
                Kind::Timer(delay) => saga.step(SagaStep::new("pause", &format!("{}ms", delay.as_millis()))),
                Kind::Pivot => saga.pivot(step("charges")),
                Kind::Retriable => saga.retriable(step("charges")),
            }?;
        }
        Ok(saga)
    }
}
