//! The state of a cluster, and what in it needs a person. The console and `verdict doctor` show it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync;
use verdict_client::{Caller, Clock as _, ErrorKind, Role, SystemClock, Verdict};
use verdict_proto::v1::{ListLossesRequest, ListParkedRequest, NodeFinding, ResourceProblems, node_finding::Severity};
use verdict_protocol::ClusterVersion;
use verdict_support::format::{format_count, format_duration};

use super::{
    connect::{ClientError, Target},
    restore::RestoreView,
    views::{
        cluster::{self, StatusView},
        limits::{self, LimitsView},
        locks::{self, LocksView},
        losses::{self, LossesView},
        resource::{ResourceView, resource_view},
    },
};

/// How old a summary may be that a page shows.
const MAX_AGE: Duration = Duration::from_secs(1);
/// Summaries that are kept, one for each token.
const MAX_TOKENS: usize = 256;
/// A branch that has waited this long is worth a look. Others are about to be settled.
const WAITS_LONG_MS: u64 = 5_000;
const DAMAGE_ADVICE: &str = "its log names them. If no running node has a whole copy, put back the files from a copy of any \
    data folder, or restore a backup";
pub(crate) const PANIC_ADVICE: &str = "this is a bug in Verdict: report it with the message in that log";
pub const CERTIFICATE_WARNING: Duration = Duration::from_secs(30 * 24 * 3_600);

#[derive(Debug)]
pub struct Summary {
    pub status: StatusView,
    pub resources: Vec<ResourceView>,
    pub locks: LocksView,
    /// Without the transactions.
    losses: LossesView,
    /// None without a leader, which alone knows more than the status.
    pub limits: Option<LimitsView>,
    /// None unless the cluster was restored from a backup.
    restore: Option<RestoreView>,
    step_problems: Vec<ResourceProblems>,
    of_nodes: Vec<NodeFinding>,
}

/// Something that needs a person.
#[derive(Debug)]
pub struct Finding {
    pub is_urgent: bool,
    pub what: String,
    /// What to do.
    pub advice: String,
    /// The page of the console that shows more.
    pub page: String,
}

impl Summary {
    pub async fn fetch(target: &Target, cluster: &Verdict) -> Result<Self, ClientError> {
        let status = cluster::status(target).await?;
        // Older nodes lack some of the calls below.
        if !status.serving || status.is_unconverted() {
            return Ok(Self {
                status,
                resources: Vec::new(),
                locks: LocksView::default(),
                losses: LossesView::default(),
                limits: None,
                restore: None,
                step_problems: Vec::new(),
                of_nodes: Vec::new(),
            });
        }
        // A former leader that is cut off would answer too, and report all resources as failing.
        let has_outsider = status.nodes.iter().any(|node| node.state == "not serving");
        let cluster = &if has_outsider { target.at(&status.answered_at).connect()? } else { cluster.clone() };
        let (resources, limits, of_nodes, locks, losses) = tokio::join!(
            cluster.list_resources(),
            cluster.limits(),
            cluster.list_findings(),
            cluster.list_lock_waits(),
            cluster.list_losses(ListLossesRequest::default())
        );
        let resources = resources?.into_iter().map(resource_view).collect();
        let restore = if status.incarnation > 1 { Some(cluster.restore_status().await?.into()) } else { None };
        let step_problems = cluster.list_parked(ListParkedRequest::default()).await?.resources;
        Ok(Self {
            status,
            resources,
            limits: Some(limits::view(limits?)),
            restore,
            step_problems,
            of_nodes: of_nodes?,
            locks: locks::view(locks?),
            losses: losses::view(losses?),
        })
    }

    /// What works, but could be set up better.
    pub fn notes(&self) -> impl Iterator<Item = &NodeFinding> {
        self.of_nodes.iter().filter(|found| found.severity() == Severity::Note)
    }

    /// Resources that transactions have waited for, longer than a commit takes.
    pub fn blocked(&self) -> impl Iterator<Item = &ResourceView> {
        // An identity that waits for its confirmation delays no transaction.
        let is_failing = |it: &ResourceView| it.error.is_some() && it.error_kind != ErrorKind::UnconfirmedIdentity;
        let is_blocked = move |it: &&ResourceView| it.unsettled > 0 && (is_failing(it) || it.oldest_ms > WAITS_LONG_MS);
        // A step may take minutes.
        let is_working = |it: &&ResourceView| it.oldest_ms < 600_000 && it.error_kind == ErrorKind::StillRunning;
        self.resources.iter().filter(move |it| is_blocked(it) && !is_working(it))
    }

    /// Whether the caller may change something.
    pub fn may_operate(&self) -> bool {
        let caller = self.status.caller.clone().map(Caller::try_from);
        caller.is_none_or(|caller| caller.is_ok_and(|it| matches!(it.role, Role::Operator | Role::Admin)))
    }

    /// The most urgent first.
    pub fn findings(&self) -> Vec<Finding> {
        let status = &self.status;
        let mut findings = Vec::new();
        findings.extend(self.restore.as_ref().and_then(RestoreView::finding));
        let mut add = |is_urgent, page: &str, what: String, advice: &str| {
            findings.push(Finding { is_urgent, what, advice: advice.to_owned(), page: page.to_owned() });
        };
        if let Some(version) = status.cluster_version.filter(|_| status.is_unconverted()) {
            let what = format!("the cluster has version {version}, which this release does not serve");
            add(true, "/cluster", what, status.advise_on_conversion());
            return findings;
        }
        if let Some(problem) = &status.problem {
            let advice =
                "start the missing nodes. If a majority has lost its data, restore the cluster: see docs/backup.md";
            add(true, "/cluster", format!("nothing commits: {problem}"), advice);
        }
        let differing = status.nodes.iter().flat_map(|node| {
            node.ledger_differs_from.iter().map(|other| (node.node.min(*other), node.node.max(*other)))
        });
        for (one, other) in differing.collect::<BTreeSet<_>>() {
            let advice = "stop the node that differs from the others, and keep its data folder: see docs/upgrading.md";
            add(true, "/cluster", format!("the ledgers of nodes {one} and {other} differ"), advice);
        }
        if status.heuristic > 0 {
            let count = format_count(status.heuristic, "transaction has", "transactions have");
            let what = format!("{count} a branch that may have ended against the decision");
            let advice = if self.losses.databases.is_empty() {
                "compare the data of those that `verdict tx list --heuristic` shows, then run `verdict tx forget`"
            } else {
                "those that `verdict tx list --heuristic` shows may be among the lost commits, which \
                 `verdict resource repair` forgets. Compare the data of the others, then run `verdict tx forget`"
            };
            add(true, "/transactions?heuristic=true", what, advice);
        }
        for ResourceProblems { resource, parked, reason, searches_payloads, undo_problem } in &self.step_problems {
            let page = format!("/sagas?resource={resource}");
            if *parked > 0 {
                let what =
                    format!("{resource}: {}: {reason}", format_count(*parked, "step is parked", "steps are parked"));
                add(true, &page, what, "see `verdict parked list`, look at the service, then retry or resolve them");
            }
            if !undo_problem.is_empty() {
                let advice = format!("correct the undo in [web.{resource}]; this shows for an hour");
                add(false, &page, format!("{resource}: {undo_problem}"), &advice);
            }
            if *searches_payloads {
                let what = format!("{resource}: `$result` in a payload lets users' data read earlier results");
                let advice =
                    format!("let callers declare references, and set references = \"declared\" in [web.{resource}]");
                add(false, &page, what, &advice);
            }
        }
        let only_parks = |it: &ResourceView| {
            it.oldest_ms == 0 && self.step_problems.iter().any(|its| its.resource == it.resource && its.parked > 0)
        };
        for resource in self.blocked().filter(|it| !only_parks(it)) {
            let name = &resource.resource;
            let error = resource.error.as_deref().unwrap_or("no answer yet");
            let age = format_duration(Duration::from_millis(resource.oldest_ms));
            let what = format!("{name}: transactions wait, the oldest for {age}: {error}");
            add(false, &format!("/in-doubt/{name}"), what, &advise_on_failing_calls(name, resource.error_kind));
        }
        for node in status.nodes.iter().filter(|node| !["up", cluster::UNREACHABLE].contains(&node.state)) {
            let what = format!("node {} at {} is {}", node.node, node.address, node.state);
            add(false, "/cluster", what, node.problem.as_deref().unwrap_or(advise_on_state(node.state)));
        }
        for node in &status.nodes {
            if node.damaged_sections > 0 {
                let what = format!(
                    "node {} cannot read {} of its sections with keys and outcomes",
                    node.node, node.damaged_sections
                );
                add(true, "/cluster", what, DAMAGE_ADVICE);
            }
            if let Some(panic) = &node.panic {
                add(true, "/cluster", format!("node {}: {panic}", node.node), PANIC_ADVICE);
            }
            if let Some(end) = node.certificate_ends_ms.and_then(describe_expiry) {
                let advice = format!("`verdict certs create node {}` makes a new one: copy it to the node", node.node);
                add(false, "/cluster", format!("the certificate of node {} {end}", node.node), &advice);
            }
        }
        for found in self.of_nodes.iter().filter(|found| found.severity() != Severity::Note) {
            add(found.severity() == Severity::Error, "/cluster", found.problem.clone(), &found.advice);
        }
        // An older node does not report all that this program looks for, so "no problems" could be wrong.
        let highest = status
            .nodes
            .iter()
            .filter_map(|node| node.highest_version)
            .max()
            .max(Some(ClusterVersion::HIGHEST.number()));
        for node in status.nodes.iter().filter(|node| node.highest_version.is_some() && node.highest_version < highest)
        {
            let what = format!(
                "node {} runs an older program, so some checks are missing: {}",
                node.node,
                node.describe_program()
            );
            add(false, "/cluster", what, "restart it with the new program: see docs/upgrading.md");
        }
        findings.extend(super::capacity::findings(&status.nodes, self.limits.as_ref()));
        findings.extend(self.resources.iter().flat_map(|resource| super::databases::findings(resource, &self.losses)));
        findings.extend(super::databases::find_long_wait(&self.locks));
        findings.sort_by_key(|finding| !finding.is_urgent);
        findings
    }
}

fn advise_on_state(state: &str) -> &'static str {
    if state == "behind" { "it is catching up: do not stop another node meanwhile" } else { "its log names the reason" }
}

fn advise_on_failing_calls(resource: &str, kind: ErrorKind) -> String {
    let list =
        |key| format!("list it under `{key}` in [web.{resource}], and send each node SIGHUP or restart `verdict dev`");
    let not_processed = |cure| {
        format!(
            "{cure}. With this status under `not_processed` in [web.{resource}], new sagas can abort without the service"
        )
    };
    match kind {
        ErrorKind::UnlistedRefusal => {
            format!("if this status means that the service refuses the step, {}", list("refuse"))
        }
        ErrorKind::UnlistedUndo => format!("if this status means that the step is undone already, {}", list("undone")),
        ErrorKind::Unauthorized => not_processed("renew the credentials"),
        ErrorKind::RateLimited => not_processed("raise the service's rate limit, or wait"),
        ErrorKind::NeedsAnswer => {
            "the step may have run, so it is repeated until it answers: repair the service, or check it by hand \
            and run `verdict tx resolve`"
                .to_owned()
        }
        _ => "it is called again until it succeeds: repair the participant, or make it reachable".to_owned(),
    }
}

/// Such as `expires in 3 d 4 h`, if it is time to renew a certificate.
pub fn describe_expiry(ends_ms: u64) -> Option<String> {
    match ends_ms.checked_sub(SystemClock.now().as_millis()).map(Duration::from_millis) {
        None => Some("has expired".to_owned()),
        Some(left) => (left < CERTIFICATE_WARNING).then(|| format!("expires in {}", format_duration(left))),
    }
}

type Entry = Arc<sync::Mutex<Option<(Instant, Arc<Summary>)>>>;

/// The latest summary for each token, so that many open tabs cost one call a second.
#[derive(Debug, Default)]
pub struct Summaries(Mutex<BTreeMap<Option<String>, Entry>>);

impl Summaries {
    /// Returns a summary that is at most a second old. Calls at the same time wait for the same one.
    pub async fn get(&self, target: &Target, cluster: &Verdict) -> Result<Arc<Summary>, ClientError> {
        let entry = {
            let mut entries = self.0.lock();
            if entries.len() >= MAX_TOKENS {
                entries.clear();
            }
            Arc::clone(entries.entry(target.token.clone()).or_default())
        };
        let mut latest = entry.lock().await;
        if let Some((at, summary)) = latest.as_ref()
            && at.elapsed() < MAX_AGE
        {
            return Ok(Arc::clone(summary));
        }
        let summary = Arc::new(Summary::fetch(target, cluster).await?);
        *latest = Some((Instant::now(), Arc::clone(&summary)));
        Ok(summary)
    }
}
