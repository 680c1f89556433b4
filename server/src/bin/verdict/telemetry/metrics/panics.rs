//! The counter of panics, which nodes and relays export.

use std::fmt;

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder},
    metrics::{MetricType, counter::ConstCounter},
};
use verdict_server::internal::panics;

#[derive(Clone, Debug)]
pub(super) struct PanicCounter;

impl EncodeMetric for PanicCounter {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        ConstCounter::new(panics::count()).encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Counter
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::events::{EventMetrics, Tables},
        *,
    };

    #[test]
    fn a_panic_of_any_thread_is_exported_and_makes_a_relay_unready() {
        let metrics = EventMetrics::new(&[]);
        metrics.set_tables(Some(Tables::default()));
        assert_eq!(metrics.problem(), None);
        panics::start_counting();
        assert!(std::thread::spawn(|| panic!("on purpose")).join().is_err());
        assert!(metrics.text().contains("\nverdict_panics_total 1\n"), "{}", metrics.text());
        assert!(metrics.problem().is_some_and(|problem| problem.contains("panics.rs")));
    }
}
