//! The problems that only a node itself can see: its logins, its disk, its log, and what the leader finds.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::join;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use verdict_participant::xa::{self, CheckResult};
use verdict_proto::v1::{
    CanStopRequest, CanStopResponse, ListFindingsRequest, ListFindingsResponse, ListLateNodesRequest,
    ListLateNodesResponse, ListLockWaitsRequest, ListLockWaitsResponse, ListLossesRequest, ListLossesResponse,
    ListUndosRequest, ListUndosResponse, NodeFinding, RecordRepairRequest, RecordRepairResponse, doctor_server::Doctor,
    node_finding::Severity,
};
use verdict_protocol::{ResourceName, known_server};

use super::{Services, access::Credentials, context::ApiContext};
use crate::{
    late_doubts,
    participants::{Checked, FOREIGN_BRANCHES},
};

/// How long dropped lines of the log are reported after they were noticed.
const REPORTED_FOR: Duration = Duration::from_secs(60);
const LISTED_HAZARDS: usize = 100;

/// The lines that the program around this node could not write to its log.
#[derive(Debug, Default)]
pub(crate) struct DroppedLines {
    count: OnceLock<fn() -> u64>,
    noticed: Mutex<Option<(u64, Instant)>>,
}

impl DroppedLines {
    /// Their number, if it has grown lately.
    fn recent(&self) -> Option<u64> {
        let count = self.count.get()?();
        let mut noticed = self.noticed.lock();
        noticed.take_if(|(known, _)| *known != count);
        (noticed.get_or_insert((count, Instant::now())).1.elapsed() < REPORTED_FOR && count > 0).then_some(count)
    }
}

#[derive(Debug)]
struct Service(Arc<ApiContext>);

impl Services {
    /// For `verdict doctor` and the console.
    #[doc(hidden)]
    #[must_use]
    pub fn doctor(&self, count_dropped_lines: fn() -> u64) -> impl Doctor + use<> {
        self.0.dropped_lines.count.get_or_init(|| count_dropped_lines);
        Service(Arc::clone(&self.0))
    }
}

#[tonic::async_trait]
impl Doctor for Service {
    async fn list_late_nodes(
        &self,
        request: Request<ListLateNodesRequest>,
    ) -> Result<Response<ListLateNodesResponse>, Status> {
        self.0.route(request).await
    }

    async fn can_stop(&self, request: Request<CanStopRequest>) -> Result<Response<CanStopResponse>, Status> {
        self.0.route(request).await
    }

    async fn list_lock_waits(
        &self,
        request: Request<ListLockWaitsRequest>,
    ) -> Result<Response<ListLockWaitsResponse>, Status> {
        self.0.route(request).await
    }

    async fn list_undos(&self, request: Request<ListUndosRequest>) -> Result<Response<ListUndosResponse>, Status> {
        self.0.route(request).await
    }

    async fn list_losses(&self, request: Request<ListLossesRequest>) -> Result<Response<ListLossesResponse>, Status> {
        self.0.route(request).await
    }

    async fn record_repair(
        &self,
        request: Request<RecordRepairRequest>,
    ) -> Result<Response<RecordRepairResponse>, Status> {
        self.0.route(request).await
    }

    async fn list_findings(
        &self,
        request: Request<ListFindingsRequest>,
    ) -> Result<Response<ListFindingsResponse>, Status> {
        let api = &self.0;
        if let Err(error) = api.admit_caller(&Credentials::of(&request), "Doctor/ListFindings").await {
            return api.respond(Err(error));
        }
        let (own, mut all) = join(api.own_findings(), api.peers.ask_findings()).await;
        all.push((api.options.node, own));
        all.sort_by_key(|(node, _)| *node);
        api.respond(Ok(ListFindingsResponse { findings: all.into_iter().flat_map(|(_, it)| it.findings).collect() }))
    }
}

impl ApiContext {
    pub(super) async fn own_findings(&self) -> ListFindingsResponse {
        let node = self.options.node;
        let mut findings = Vec::new();
        for (name, checked) in self.agents.check_all(&self.group).await {
            findings.extend(self.database_findings(&name, checked));
        }
        if let Some(problem) = self.peers.handovers.describe(Instant::now()).filter(|_| self.group.leads()) {
            findings.push(finding(Severity::Warning, problem, "the nodes' logs have the reason for each handover"));
        }
        if self.group.leads() {
            let now = self.group.now();
            let advice = "look for the branch's work in its resource, and repair the data; this shows for 24 hours";
            let hazards = self.group.read(|ledger, _| late_doubts::recent(ledger, now));
            let latest = hazards.into_iter().rev().take(LISTED_HAZARDS);
            findings.extend(latest.map(|hazard| finding(Severity::Error, hazard, advice)));
        }
        if self.replica.has_slow_peers() {
            let seconds = self.replica.disk_latency().as_secs_f64();
            let problem =
                format!("the disk of node {node} takes {seconds:.1} s for a sync, and other disks are slow too");
            findings.push(finding(
                Severity::Warning,
                problem,
                "commits wait for them: look at the storage that the nodes share",
            ));
        }
        if let Some(problem) = self.history.as_ref().and_then(|history| history.problem()) {
            findings.push(finding(
                Severity::Warning,
                format!("node {node} cannot write its history of ended transactions: {problem}"),
                "make room on its disk, or repair the disk. The history then resumes by itself",
            ));
        }
        if let Some(count) = self.dropped_lines.recent() {
            let problem =
                format!("node {node} could not write its log, and has dropped lines ({count} since its start)");
            findings.push(finding(
                Severity::Warning,
                problem,
                "make room on the log's disk, or repair the program that reads it",
            ));
        }
        ListFindingsResponse { findings }
    }

    /// The server that the last sweep has found, if the database has left it before.
    pub(super) fn former_server(&self, resource: &ResourceName) -> Option<String> {
        let found = self.agents.get(resource)?.database().failovers()?.last_mark()?.name;
        self.group.read(|ledger, _| known_server(ledger, resource)?.former_names.contains(&found).then_some(found))
    }

    /// All nodes report their own logins. Only the leader reports the settings, and the branches that it cannot end.
    fn database_findings(&self, name: &ResourceName, checked: Checked) -> Vec<NodeFinding> {
        let node = self.options.node;
        let sweep = self.sweep_results.get(name);
        let mut findings = Vec::new();
        if checked.is_outdated && checked.error.is_none() && self.group.leads() {
            let problem = format!("{name}: the check of the database is still running");
            findings.push(finding(
                Severity::Note,
                problem,
                "the database is slow or locked: ask again in five seconds",
            ));
        }
        // The error of a sweep is in the status of its resource.
        if let Some(error) = checked.error.filter(|_| sweep.as_ref().is_none_or(|sweep| sweep.error.is_none())) {
            let advice = format!("`verdict resource check {name} --config FILE` on that node tests the connection");
            findings.push(finding(
                Severity::Warning,
                format!("{name}: node {node} cannot use the database: {error}"),
                &advice,
            ));
        }
        if let Some(server) =
            sweep.as_ref().filter(|it| it.unconfirmed.is_some()).and_then(|_| self.former_server(name))
        {
            findings.push(finding(
                Severity::Error,
                format!("{name}: the nodes reach a server that has been replaced ({server}), and commits there are refused"),
                "stop that server, or correct the nodes' connection string. If it is the right one, confirm its identity",
            ));
        }
        if let Some(why) = sweep.and_then(|sweep| sweep.refusal) {
            let problem = format!("{name}: the leader cannot end a prepared branch: {why}");
            findings.push(finding(
                Severity::Warning,
                problem,
                "it keeps trying; `verdict resource list` shows the branches",
            ));
        }
        if let Some(why) = self.sweep_results.locks.problem(name) {
            let problem = format!("{name}: deadlocks and aborts do not free the locks of some sessions");
            findings.push(finding(Severity::Warning, problem, &why));
        }
        for CheckResult { setting, value, severity, advice } in
            checked.settings.filter(|_| self.group.leads()).unwrap_or_default()
        {
            let severity = match severity {
                xa::Severity::Fine => continue,
                xa::Severity::Warning if [FOREIGN_BRANCHES, "connection"].contains(&setting) => Severity::Warning,
                xa::Severity::Warning => Severity::Note,
                xa::Severity::Error => Severity::Error,
            };
            findings.push(finding(severity, format!("{name}: {setting} is {value:?}"), &advice));
        }
        findings
    }
}

fn finding(severity: Severity, problem: String, advice: &str) -> NodeFinding {
    NodeFinding { severity: severity.into(), problem, advice: advice.to_owned() }
}
