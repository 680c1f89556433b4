//! `verdict metrics`: prints what belongs to the metrics of a node, made from the same list.

use std::{fmt::Write as _, process::ExitCode};

use clap::Subcommand;
use serde_json::{Value, json};
use verdict_admin::connect::ClientError;
use verdict_support::output::{Format, print};
use verdict_telemetry::metrics::{
    catalog::{ALERTS, CHARTS, Chart, Kind, METRICS, Metric},
    events,
};

/// The panels of the dashboard: two in a row.
const PANEL_WIDTH: usize = 12;
const PANEL_HEIGHT: usize = 8;

#[derive(Debug, Subcommand)]
pub(crate) enum MetricsCommand {
    /// Describe all metrics that a node exports.
    List {
        /// Those of relays and inboxes instead.
        #[arg(long)]
        relay: bool,
    },
    /// Print alert rules for Prometheus.
    Alerts,
    /// Print a dashboard for Grafana.
    Dashboard,
}

impl MetricsCommand {
    pub(crate) fn run(&self) -> Result<ExitCode, ClientError> {
        print(Format::Text, &(), |()| match self {
            Self::List { relay } => list(if *relay { events::METRICS } else { METRICS }),
            Self::Alerts => alerts(),
            Self::Dashboard => dashboard(),
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

/// A table in Markdown.
pub(super) fn list(metrics: &[Metric]) -> String {
    let mut text = "| metric | kind | labels | meaning |\n|---|---|---|---|\n".to_owned();
    for metric in metrics {
        let (kind, ending) = match metric.kind {
            Kind::Counter => ("counter", "_total"),
            Kind::Gauge => ("gauge", ""),
            Kind::Histogram => ("histogram", ""),
        };
        let name = metric.name;
        let labels = metric.labels.join(", ");
        let help = metric.help;
        // Writing to a string does not fail.
        let _ = writeln!(text, "| `verdict_{name}{ending}` | {kind} | {labels} | {help} |");
    }
    text
}

/// Rules in YAML. Strings of JSON are valid there.
pub(super) fn alerts() -> String {
    let mut text = "groups:\n  - name: verdict\n    rules:\n".to_owned();
    for alert in ALERTS.iter().chain(events::ALERTS) {
        let expression = json!(alert.expression);
        let summary = json!(alert.summary);
        let _ = write!(
            text,
            "      - alert: {}\n        expr: {expression}\n        for: {}\n        annotations:\n          summary: {summary}\n",
            alert.name, alert.lasts
        );
    }
    text
}

pub(super) fn dashboard() -> String {
    let panels: Vec<Value> =
        CHARTS.iter().chain(events::CHARTS).enumerate().map(|(place, chart)| panel(place, chart)).collect();
    let dashboard = json!({
        "title": "Verdict",
        "uid": "verdict",
        "schemaVersion": 39,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [{"name": "source", "label": "Data source", "type": "datasource", "query": "prometheus"}]},
        "panels": panels,
    });
    format!("{dashboard:#}\n")
}

fn panel(place: usize, chart: &Chart) -> Value {
    let target = |(expression, legend): &(&str, &str)| json!({"expr": expression, "legendFormat": legend});
    json!({
        "id": place + 1,
        "title": chart.title,
        "type": "timeseries",
        "datasource": {"type": "prometheus", "uid": "${source}"},
        "fieldConfig": {"defaults": {"unit": chart.unit, "min": 0}, "overrides": []},
        "gridPos": {
            "x": place % 2 * PANEL_WIDTH, "y": place / 2 * PANEL_HEIGHT, "w": PANEL_WIDTH, "h": PANEL_HEIGHT,
        },
        "targets": chart.lines.iter().map(target).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use std::{collections::BTreeSet, fs, path::Path};

    use super::*;

    /// The metrics in expressions: words that begin with the prefix, without the endings that Prometheus adds.
    fn names_in(text: &str) -> BTreeSet<String> {
        let words = text.split(|char: char| !char.is_ascii_alphanumeric() && char != '_');
        let names = words.filter_map(|word| word.strip_prefix("verdict_"));
        names.map(|name| name.trim_end_matches("_total").trim_end_matches("_bucket").to_owned()).collect()
    }

    #[test]
    fn alerts_and_dashboard_use_only_metrics_that_exist() {
        let known: BTreeSet<String> = METRICS
            .iter()
            .chain(events::METRICS)
            .chain([&verdict_telemetry::metrics::catalog::BACKUP_LAG])
            .map(|metric| metric.name.to_owned())
            .collect();
        let used: BTreeSet<String> = names_in(&alerts()).union(&names_in(&dashboard())).cloned().collect();
        assert!(used.is_subset(&known), "{:?}", used.difference(&known).collect::<Vec<_>>());
        assert_eq!(known.difference(&used).collect::<Vec<_>>(), [""; 0], "each metric has a use");
    }

    #[test]
    fn the_files_in_the_repository_are_up_to_date() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for (path, text, command) in [
            ("deploy/prometheus-alerts.yaml", alerts(), "alerts"),
            ("deploy/grafana-dashboard.json", dashboard(), "dashboard"),
        ] {
            let file = fs::read_to_string(root.join(path)).unwrap_or_default();
            assert_eq!(file, text, "run: verdict metrics {command} > {path}");
        }
    }
}
