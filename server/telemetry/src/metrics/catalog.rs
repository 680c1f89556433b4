//! The list of all metrics and alerts. The metrics of a node, their documentation, the dashboard and the alert rules are
//! made from it.

/// A metric. Its name in Prometheus begins with `verdict_`; that of a counter ends in `_total`.
#[derive(Debug)]
pub struct Metric {
    pub name: &'static str,
    pub kind: Kind,
    /// Their values come from the settings or from the code, never from callers, so there is a fixed number of series.
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

pub(super) const fn counter(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Counter, labels, help }
}

pub(super) const fn gauge(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Gauge, labels, help }
}

pub(super) const fn histogram(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Histogram, labels, help }
}

pub const METRICS: &[Metric] = &[
    counter("transactions", &["outcome"], "Transactions that ended while this node led"),
    gauge("open_transactions", &[], "Transactions that are undecided or not settled"),
    gauge("in_doubt_transactions", &[], "Open transactions with a branch that is prepared and not settled"),
    gauge("in_doubt_oldest_seconds", &[], "Age of the oldest transaction in doubt"),
    gauge("heuristic_transactions", &[], "Settled transactions with a branch that ended against the decision"),
    gauge("settle_backlog", &["resource"], "Branches that have not voted or not acknowledged the outcome"),
    gauge("database_unconfigured", &["resource"], "1 if this node has no connection string for the database"),
    gauge("database_unreachable", &["resource"], "1 if this node leads and cannot read the database"),
    gauge(
        "database_identity_unconfirmed",
        &["resource"],
        "1 if this node leads and the database has a new identity that waits for an admin",
    ),
    gauge(
        "database_lost_commits",
        &["resource"],
        "Transactions that a database or service has lost or may have lost, until they are repaired or confirmed",
    ),
    gauge("database_prepared_oldest_seconds", &["resource"], "How long the leader has seen the oldest branch prepared"),
    gauge("database_lock_wait_seconds", &["resource"], "The longest current wait for a lock, if this node leads"),
    gauge(
        "database_last_point_timestamp_seconds",
        &["resource"],
        "When `verdict point create` last succeeded for the database, or 0",
    ),
    gauge(
        "database_last_dump_timestamp_seconds",
        &["resource"],
        "When `verdict point dump` last succeeded for the database, or 0",
    ),
    counter("deadlocks", &[], "Transactions that this node has aborted to end deadlocks across databases"),
    gauge("limit_used_ratio", &["limit"], "How much of a limit of the cluster is in use, from 0 to 1"),
    gauge(
        "capacity_left_seconds",
        &["of"],
        "When the disk is full or a limit is reached at the present rate, up to 30 days",
    ),
    gauge("disk_free_bytes", &[], "Free room on the disk of the data folder"),
    gauge(
        "damaged_sections",
        &[],
        "Sections with keys or outcomes that this node cannot read, and has not fetched again",
    ),
    histogram("commit_seconds", &[], "Time until this node answered a Commit"),
    histogram("prepare_seconds", &["resource"], "Time until a participant answered Prepare"),
    counter("panics", &[], "Panics of tasks. A relay exports it too"),
    counter("log_lines_dropped", &[], "Lines that could not be written to standard error. A relay exports it too"),
    gauge("parked_steps", &[], "Steps of sagas that are not called any more. Only the leader counts them"),
    gauge("late_hazards", &[], "Branches that were presumed done before an XA error arrived, in the last 24 hours"),
    counter("branches_presumed_done", &["resource"], "Committed branches that an xa resource no longer listed"),
    counter("calls", &["method"], "Calls of clients, participants and people that this node answered"),
    counter("calls_rejected", &["code"], "Calls of clients that this node answered with an error, by gRPC status"),
    histogram("write_seconds", &[], "Time of a write to a file of the log"),
    histogram("sync_seconds", &[], "Time of a sync (fdatasync) of a file of the log"),
    gauge("disk_wait_seconds", &[], "How long the running write or sync in the data folder has taken so far"),
    histogram("append_seconds", &[], "Time until an entry of this leader was replicated and applied, or given up"),
    histogram("batch_commands", &[], "Commands in an entry of this leader"),
    histogram("snapshot_seconds", &[], "Time to store the files of a snapshot"),
    gauge("applied_index", &[], "Index of the last log entry that this node has applied"),
    gauge("leads", &[], "1 if this node is the leader"),
    gauge("has_leader", &[], "1 if this node is in contact with a leader, or leads a majority"),
    gauge("serving", &[], "1 if this node can serve clients, itself or through the leader"),
    gauge("follower_late_seconds", &["follower"], "How long a follower is silent or lacks an entry; 0 below 2 s"),
    gauge("history_stopped", &[], "1 while this node cannot write its history of ended transactions"),
    counter("leader_changes", &[], "How often this node has followed or become a new leader"),
    gauge("cluster_version", &[], "Cluster version in force, as far as this node has applied the log"),
    gauge("differing_ledgers", &[], "Nodes whose ledger differed from this node's at the latest comparison"),
    gauge("frozen_transactions", &[], "Transactions that are known to wait for a thaw after a restore"),
    gauge("restore_open", &[], "1 from a restore until it is closed"),
    gauge("certificate_ends_soon", &[], "1 if the certificate of this node expires within 14 days"),
];

/// The one metric of `verdict backup --follow`.
pub const BACKUP_LAG: Metric = gauge("backup_lag_seconds", &[], "Age of the oldest commit that the folder may lack");

/// A rule for Prometheus: the alert fires if the expression has a result for this long.
#[derive(Debug)]
pub struct Alert {
    pub name: &'static str,
    pub expression: &'static str,
    pub lasts: &'static str,
    /// What it means, and what to do.
    pub summary: &'static str,
}

pub const ALERTS: &[Alert] = &[
    Alert {
        name: "VerdictInDoubt",
        expression: "max(verdict_in_doubt_oldest_seconds) > 60",
        lasts: "0m",
        summary: "A transaction is in doubt for more than a minute. `verdict resource list` shows what it waits for.",
    },
    Alert {
        name: "VerdictDatabaseUnconfigured",
        expression: "max by (resource) (verdict_database_unconfigured) > 0",
        lasts: "0m",
        summary: "A node has no connection string for a database. While it leads, no agent settles branches there.",
    },
    Alert {
        name: "VerdictDatabaseUnreachable",
        expression: "max by (resource) (verdict_database_unreachable) > 0",
        lasts: "1m",
        summary: "The leader cannot read a database. `verdict resource list` shows why.",
    },
    Alert {
        name: "VerdictDatabaseIdentity",
        expression: "max by (resource) (verdict_database_identity_unconfirmed) > 0",
        lasts: "0m",
        summary: "A database was failed over or restored. `verdict doctor` shows the command that confirms it.",
    },
    Alert {
        name: "VerdictLostCommits",
        expression: "max by (resource) (verdict_database_lost_commits) > 0",
        lasts: "0m",
        summary: "A database has lost {{ $value }} commits, or may have. `verdict resource losses` lists them.",
    },
    Alert {
        name: "VerdictDatabaseLocks",
        expression: "max by (resource) (verdict_database_prepared_oldest_seconds) > 60",
        lasts: "0m",
        summary: "A branch is prepared for more than a minute. `verdict resource list` shows what it waits for.",
    },
    Alert {
        name: "VerdictHeuristicOutcome",
        expression: "max(verdict_heuristic_transactions) > 0",
        lasts: "0m",
        summary: "A branch ended against the decision of its transaction. `verdict tx list --heuristic` shows it.",
    },
    Alert {
        name: "VerdictParkedStep",
        expression: "max(verdict_parked_steps) > 0",
        lasts: "0m",
        summary: "A step of a saga waits for an operator. `verdict parked list` shows it.",
    },
    Alert {
        name: "VerdictLateHazard",
        expression: "max(verdict_late_hazards) > 0",
        lasts: "0m",
        summary: "A branch that was presumed done may have ended against the decision. `verdict audit` names it.",
    },
    Alert {
        name: "VerdictDamagedSection",
        expression: "verdict_damaged_sections > 0",
        lasts: "1m",
        summary: "A node cannot read some of its keys or outcomes, and no other node has sent a copy.",
    },
    Alert {
        name: "VerdictPanic",
        expression: "verdict_panics_total > 0 unless verdict_panics_total == verdict_panics_total offset 1h",
        lasts: "0m",
        summary: "A task of a node or a relay has panicked. Its log has the message.",
    },
    Alert {
        name: "VerdictLogLinesDropped",
        expression: "increase(verdict_log_lines_dropped_total[1h]) > 0",
        lasts: "0m",
        summary: "A node or a relay could not write its log, and has dropped lines.",
    },
    Alert {
        name: "VerdictFrozen",
        expression: "max(verdict_frozen_transactions) > 0",
        lasts: "0m",
        summary: "Transactions are frozen after a restore, and may hold locks. `verdict tx thaw` lists them.",
    },
    Alert {
        name: "VerdictBackupBehind",
        expression: "verdict_backup_lag_seconds > 5 or up{job=~\"verdict-backup.*\"} == 0",
        lasts: "1m",
        summary: "A following backup is down or behind, so a restore would lose more work. Its log has the cause.",
    },
    Alert {
        name: "VerdictDatabaseBackupMissing",
        // The later of the two times. Both are 0 for a database whose backups are made by other means.
        expression: "max by (resource) (verdict_database_last_dump_timestamp_seconds > \
                     verdict_database_last_point_timestamp_seconds or verdict_database_last_point_timestamp_seconds) \
                     > 0 < time() - 26 * 3600",
        lasts: "0m",
        summary: "A database has had no dump and no point for 26 hours. The last `verdict point` has printed why.",
    },
    Alert {
        name: "VerdictRestoreOpen",
        expression: "max(verdict_restore_open) > 0",
        lasts: "30m",
        summary: "A restore is not closed, so nothing expires. `verdict restore status` shows the next step.",
    },
    Alert {
        name: "VerdictLedgersDiffer",
        expression: "max(verdict_differing_ledgers) > 0",
        lasts: "0m",
        summary: "Two nodes have computed different ledgers from the same log. `verdict doctor` names them.",
    },
    Alert {
        name: "VerdictNoLeader",
        expression: "max(verdict_has_leader) == 0 or absent(verdict_has_leader)",
        lasts: "10s",
        summary: "No node knows a leader, so nothing commits. `verdict cluster status` shows which nodes are missing.",
    },
    Alert {
        name: "VerdictLeaderChanges",
        expression: "max(increase(verdict_leader_changes_total[10m])) > 3.5",
        lasts: "0m",
        summary: "The leadership keeps moving, which interrupts work. `verdict doctor` shows the reason for handovers.",
    },
    Alert {
        name: "VerdictNodeDown",
        expression: "up{job=\"verdict\"} == 0",
        lasts: "1m",
        summary: "A node does not answer. If another one is lost as well, nothing commits.",
    },
    Alert {
        name: "VerdictNodeNotServing",
        expression: "verdict_serving == 0",
        lasts: "1m",
        summary: "A node runs, but takes no part. Do not stop another one. `verdict doctor` shows the reason.",
    },
    Alert {
        name: "VerdictNodeLate",
        expression: "max by (follower) (verdict_follower_late_seconds) > 0",
        lasts: "1m",
        summary: "Node {{ $labels.follower }} stores the leader's entries late or not at all. Do not stop another one.",
    },
    Alert {
        name: "VerdictHistoryStopped",
        expression: "verdict_history_stopped > 0",
        lasts: "1m",
        summary: "A node cannot write its history of ended transactions. `verdict doctor` shows the reason.",
    },
    Alert {
        name: "VerdictDiskHangs",
        expression: "verdict_disk_wait_seconds > 2.5",
        lasts: "0m",
        summary: "The disk of a node hangs, so the node counts as down. Do not stop another one.",
    },
    Alert {
        name: "VerdictSlowDisk",
        expression: "histogram_quantile(0.99, sum by (le, instance) (rate(verdict_sync_seconds_bucket[5m]))) > 0.05",
        lasts: "5m",
        summary: "A node needs more than 50 ms to sync its disk, which delays commits if it leads.",
    },
    Alert {
        name: "VerdictCertificateEnds",
        expression: "verdict_certificate_ends_soon == 1",
        lasts: "0m",
        summary: "The certificate of a node expires within 14 days: `verdict certs create` makes a new one.",
    },
    Alert {
        name: "VerdictLimitNearlyReached",
        expression: "max by (limit) (verdict_limit_used_ratio) > 0.8",
        lasts: "1m",
        summary: "More than 80 % of a limit are in use. `verdict cluster limits` shows and changes it.",
    },
    Alert {
        name: "VerdictCapacityEnds",
        expression: "verdict_capacity_left_seconds > 0 < 21600",
        lasts: "5m",
        summary: "At the present rate, a disk is full or a limit is reached within six hours. `verdict doctor` names it.",
    },
    Alert {
        name: "VerdictDiskFull",
        expression: "verdict_capacity_left_seconds{of=\"disk\"} == 0",
        lasts: "0m",
        summary: "The disk of a node is full. New work is refused unless a majority of the nodes has room.",
    },
];

/// A chart of the dashboard.
#[derive(Debug)]
pub struct Chart {
    pub title: &'static str,
    /// As Grafana calls it: `ops`, `s`, `short` or `percentunit`.
    pub unit: &'static str,
    /// Each expression with the legend of its lines.
    pub lines: &'static [(&'static str, &'static str)],
}

pub const CHARTS: &[Chart] = &[
    Chart {
        title: "Transactions per second",
        unit: "ops",
        lines: &[("sum by (outcome) (rate(verdict_transactions_total[1m]))", "{{outcome}}")],
    },
    Chart {
        title: "Commit latency",
        unit: "s",
        lines: &[
            ("histogram_quantile(0.5, sum by (le) (rate(verdict_commit_seconds_bucket[1m])))", "p50"),
            ("histogram_quantile(0.99, sum by (le) (rate(verdict_commit_seconds_bucket[1m])))", "p99"),
        ],
    },
    Chart {
        title: "Open transactions",
        unit: "short",
        lines: &[
            ("max(verdict_open_transactions)", "open"),
            ("max(verdict_in_doubt_transactions)", "in doubt"),
            ("max(verdict_heuristic_transactions)", "heuristic"),
            ("sum(increase(verdict_branches_presumed_done_total[1h]))", "branches presumed done in the last hour"),
        ],
    },
    Chart {
        title: "Oldest transaction in doubt",
        unit: "s",
        lines: &[("max(verdict_in_doubt_oldest_seconds)", "age")],
    },
    Chart {
        title: "Prepare latency by resource (p99)",
        unit: "s",
        lines: &[(
            "histogram_quantile(0.99, sum by (le, resource) (rate(verdict_prepare_seconds_bucket[1m])))",
            "{{resource}}",
        )],
    },
    Chart {
        title: "Branches waiting by resource",
        unit: "short",
        lines: &[("max by (resource) (verdict_settle_backlog)", "{{resource}}")],
    },
    Chart {
        title: "Disk (p99)",
        unit: "s",
        lines: &[
            (
                "histogram_quantile(0.99, sum by (le, instance) (rate(verdict_sync_seconds_bucket[1m])))",
                "sync {{instance}}",
            ),
            (
                "histogram_quantile(0.99, sum by (le, instance) (rate(verdict_write_seconds_bucket[1m])))",
                "write {{instance}}",
            ),
        ],
    },
    Chart {
        title: "Append latency (p99)",
        unit: "s",
        lines: &[(
            "histogram_quantile(0.99, sum by (le, instance) (rate(verdict_append_seconds_bucket[1m])))",
            "{{instance}}",
        )],
    },
    Chart {
        title: "Commands per log entry (p50)",
        unit: "short",
        lines: &[(
            "histogram_quantile(0.5, sum by (le, instance) (rate(verdict_batch_commands_bucket[1m])))",
            "{{instance}}",
        )],
    },
    Chart {
        title: "Time to store a snapshot (p99)",
        unit: "s",
        lines: &[(
            "histogram_quantile(0.99, sum by (le, instance) (rate(verdict_snapshot_seconds_bucket[1h])))",
            "{{instance}}",
        )],
    },
    Chart {
        title: "Log entries applied per second",
        unit: "ops",
        lines: &[("deriv(verdict_applied_index[1m])", "{{instance}}")],
    },
    Chart {
        title: "Leader",
        unit: "short",
        lines: &[
            ("verdict_leads", "{{instance}} leads"),
            ("verdict_has_leader", "{{instance}} has a leader"),
            ("increase(verdict_leader_changes_total[5m])", "{{instance}} changes"),
            ("verdict_cluster_version", "{{instance}} cluster version"),
        ],
    },
    Chart {
        title: "Calls per second",
        unit: "ops",
        lines: &[("sum by (method) (rate(verdict_calls_total[1m]))", "{{method}}")],
    },
    Chart {
        title: "Rejected calls per second",
        unit: "ops",
        lines: &[("sum by (code) (rate(verdict_calls_rejected_total[1m]))", "{{code}}")],
    },
    Chart { title: "Free room on disks", unit: "bytes", lines: &[("verdict_disk_free_bytes", "{{instance}}")] },
    Chart {
        title: "Limits in use",
        unit: "percentunit",
        lines: &[("max by (limit) (verdict_limit_used_ratio)", "{{limit}}")],
    },
    Chart {
        title: "Deadlocks across databases",
        unit: "ops",
        lines: &[("sum(rate(verdict_deadlocks_total[5m]))", "victims")],
    },
    Chart {
        title: "Longest lock wait",
        unit: "s",
        lines: &[("max by (resource) (verdict_database_lock_wait_seconds)", "{{resource}}")],
    },
    Chart {
        title: "Age of the last backup of a database",
        unit: "s",
        lines: &[
            ("time() - max by (resource) (verdict_database_last_dump_timestamp_seconds > 0)", "{{resource}}: dump"),
            ("time() - max by (resource) (verdict_database_last_point_timestamp_seconds > 0)", "{{resource}}: point"),
        ],
    },
];
