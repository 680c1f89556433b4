//! `verdict restore finish`: takes a restore as far as it can go without a person.

use std::{collections::BTreeMap, process::ExitCode, time::Duration};

use clap::Args;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use verdict_admin::{connect::ClientError, restore::RestoreView, views::transaction::view};
use verdict_client::{CallError, OperatorNote, Outcome, RefusalCode, Verdict, Xid, wire::ToWire as _};
use verdict_engine::settings::parse_duration;
use verdict_proto::v1::{
    self, AdvanceRestoreRequest, CloseRestoreRequest, ReviewRequest, ScanRecordsRequest, ScanRecordsResponse,
    ThawRequest, restore_status::Stage,
};
use verdict_protocol::LogTime;
use verdict_support::output::{Format, print};

use super::findings::{Findings, GROUP_PREFIX, Group, Problem};
use crate::{backup::report, settings::NoteArgs, tx::lookup::find_xid};

/// Participants find a new node within this time.
const CONNECT_WITHIN: Duration = Duration::from_secs(8);
const XIDS_PER_CALL: usize = 1_000;

/// Fence the resources, settle what they prove, list the rest, and close the restore if nothing is left.
///
/// Repeat it with your decisions. It exits with 1 while something is left. See docs/backup.md.
#[derive(Clone, Debug, Args)]
pub(super) struct Finish {
    /// Admit new keys, and let unfinished sagas go on. Keys, signals and cancellations from after the backup are lost, so
    /// such work can run a second time, or end otherwise than its client was told.
    #[arg(long)]
    accept_loss: bool,
    /// Commit these transactions or groups, unless a resource proves their abort.
    #[arg(long, value_name = "XID", value_delimiter = ',')]
    committed: Vec<String>,
    /// Roll back or undo these transactions or groups, unless a resource proves their commit.
    #[arg(long, value_name = "XID", value_delimiter = ',')]
    aborted: Vec<String>,
    /// Let these sagas or groups go on from where the backup has them.
    #[arg(long, value_name = "XID", value_delimiter = ',')]
    continued: Vec<String>,
    /// Roll back the transactions that began more than this long after the backup's end. All old nodes must have been lost by
    /// then, by the clock of each client. Too short a time is unsafe.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    abort_begun_after: Option<Duration>,
    /// Transactions with this pattern of records lack no step.
    #[arg(long, value_name = "PATTERN")]
    complete: Vec<String>,
    /// Go on although this resource cannot be read.
    #[arg(long, value_name = "RESOURCE", value_delimiter = ',')]
    write_off: Vec<String>,
    #[command(flatten)]
    note: NoteArgs,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Named {
    Group(String),
    Xid(Xid),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Thaw(Outcome),
    Continue,
}

#[derive(Debug, Serialize)]
struct FinishView {
    #[serde(flatten)]
    findings: Findings,
    restore: RestoreView,
}

impl Finish {
    pub(super) async fn run(self, cluster: &Verdict, output: Format) -> Result<ExitCode, ClientError> {
        let named = self.named(cluster).await?;
        let stage = self.resume(cluster).await?;
        let backup_end = read_backup_end(cluster).await?;
        let (mut listed, mut findings) = (Findings::new(backup_end), Findings::new(backup_end));
        if !named.is_empty() || self.abort_begun_after.is_some() {
            let cautious = Self { accept_loss: false, complete: Vec::new(), ..self.clone() };
            cautious.look(cluster, stage, &mut listed).await?;
        }
        let decisions = self.select(cluster, named, &listed).await?;
        findings.settled = listed.settled + decisions.keys().filter(|xid| listed.lists(**xid)).count() as u64;
        self.decide(cluster, &decisions).await?;
        self.look(cluster, stage, &mut findings).await?;
        let is_clear = findings.undecided.is_empty() && findings.patterns.is_empty() && findings.unread.is_empty();
        let status = if is_clear && stage == Stage::Released {
            let complete = self.complete.clone();
            let write_off = self.write_off.clone();
            cluster.close_restore(CloseRestoreRequest { complete, write_off, note: self.note() }).await?
        } else {
            cluster.restore_status().await?
        };
        let is_done = is_clear && status.stage() == Stage::Closed;
        // The cluster counts fewer than are listed here.
        let frozen = findings.undecided.len() as u64 + findings.patterns.iter().map(|it| it.count).sum::<u64>();
        let status = v1::RestoreStatus { frozen, ..status };
        print(output, &FinishView { findings, restore: status.into() }, |it| it.findings.text() + &it.restore.text())?;
        Ok(if is_done { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn note(&self) -> Option<v1::OperatorNote> {
        Some(OperatorNote::from(self.note.clone()).to_wire())
    }

    async fn resume(&self, cluster: &Verdict) -> Result<Stage, ClientError> {
        let advance = |stage: Stage| {
            let write_off = self.write_off.clone();
            cluster.advance_restore(AdvanceRestoreRequest {
                stage: stage.into(),
                force: true,
                write_off,
                note: self.note(),
            })
        };
        let began = Instant::now();
        loop {
            let status = advance(Stage::Resumed).await?;
            let stage = if self.accept_loss { advance(Stage::Released).await?.stage() } else { status.stage() };
            if status.unread.iter().all(|it| self.write_off.contains(&it.resource)) || began.elapsed() > CONNECT_WITHIN
            {
                return Ok(stage);
            }
            sleep(CONNECT_WITHIN / 32).await;
        }
    }

    async fn named(&self, cluster: &Verdict) -> Result<BTreeMap<Named, Decision>, ClientError> {
        let mut named = BTreeMap::new();
        for (names, decision) in [
            (&self.committed, Decision::Thaw(Outcome::Committed)),
            (&self.aborted, Decision::Thaw(Outcome::Aborted)),
            (&self.continued, Decision::Continue),
        ] {
            for text in names {
                let name = if text.starts_with(GROUP_PREFIX) {
                    Named::Group(text.clone())
                } else {
                    Named::Xid(find_xid(cluster, text).await?)
                };
                if named.insert(name, decision).is_some() {
                    return Err(ClientError::Settings(format!("{text} is named twice")));
                }
            }
        }
        Ok(named)
    }

    /// The decision for an xid overrides that for its group.
    async fn select(
        &self,
        cluster: &Verdict,
        named: BTreeMap<Named, Decision>,
        listed: &Findings,
    ) -> Result<BTreeMap<Xid, Decision>, ClientError> {
        let mut decisions = BTreeMap::new();
        if let Some(time) = self.abort_begun_after {
            let later = listed.begun_after(time).map_err(ClientError::Settings)?;
            decisions.extend(later.into_iter().map(|xid| (xid, Decision::Thaw(Outcome::Aborted))));
        }
        for (name, decision) in named {
            match &name {
                Named::Group(name) => {
                    for xid in listed.members(name).map_err(ClientError::Settings)? {
                        decisions.entry(*xid).or_insert(decision);
                    }
                }
                // Any xid of the frozen window can be thawed, even a mistyped one.
                Named::Xid(xid) if !listed.lists(*xid) && view(cluster.get(*xid).await?).is_frozen => {
                    return Err(ClientError::Settings(format!(
                        "{xid} is not listed: correct it, or use `verdict tx thaw`"
                    )));
                }
                Named::Xid(xid) => decisions.extend([(*xid, decision)]),
            }
        }
        Ok(decisions)
    }

    async fn look(&self, cluster: &Verdict, stage: Stage, findings: &mut Findings) -> Result<(), ClientError> {
        self.review(cluster, ReviewRequest::default(), findings).await?;
        if stage != Stage::Closed {
            self.read_tables(cluster, findings).await?;
        }
        findings.form_groups();
        Ok(())
    }

    async fn decide(&self, cluster: &Verdict, decisions: &BTreeMap<Xid, Decision>) -> Result<(), ClientError> {
        let refusal = |code, xid: Xid, why: String| CallError::Refused { code, text: format!("{xid}: {why}") };
        let mut continued = Vec::new();
        let mut refused = Findings::default();
        for (xid, decision) in decisions {
            let Decision::Thaw(outcome) = decision else {
                continued.push(xid.to_wire());
                continue;
            };
            let outcome = outcome.to_wire().into();
            let write_off = self.write_off.clone();
            let note = self.note();
            let thaw = ThawRequest { xid: xid.to_wire(), outcome, force: true, write_off, note, ..Default::default() };
            cluster.thaw(thaw).await.map_err(|error| match error {
                CallError::Refused { code, text } => refusal(code, *xid, text),
                unknown @ CallError::Unknown { .. } => unknown,
            })?;
        }
        // Also without sagas, because the cluster learns from this call that the command has run.
        for xids in continued.chunks(XIDS_PER_CALL).map(<[_]>::to_vec).chain(continued.is_empty().then(Vec::new)) {
            self.review(cluster, ReviewRequest { xids, continue_sagas: true, ..Default::default() }, &mut refused)
                .await?;
        }
        refused
            .undecided
            .pop_first()
            .map_or(Ok(()), |(xid, it)| Err(refusal(RefusalCode::Invalid, xid, it.problem.text).into()))
    }

    async fn review(
        &self,
        cluster: &Verdict,
        request: ReviewRequest,
        findings: &mut Findings,
    ) -> Result<(), ClientError> {
        let mut request = ReviewRequest { accept_loss: self.accept_loss, note: self.note(), ..request };
        loop {
            let page = cluster.review_frozen(request.clone()).await?;
            for v1::ReviewedTransaction { xid, key, pattern, problem, has_no_trace } in page.transactions {
                if problem.is_empty() {
                    findings.settled += 1;
                } else {
                    findings.add(Xid::from_slice(&xid)?, key, pattern, Problem { text: problem, has_no_trace });
                }
                request.after_xid = xid;
            }
            if !page.more {
                return Ok(());
            }
        }
    }

    async fn read_tables(&self, cluster: &Verdict, findings: &mut Findings) -> Result<(), ClientError> {
        let mut scan = ScanRecordsResponse::default();
        while !scan.done {
            scan = cluster.scan_records(ScanRecordsRequest {}).await?;
        }
        let unread = scan.unread.into_iter().filter(|it| !self.write_off.contains(&it.resource));
        findings.unread.extend(unread.map(|it| (it.resource, it.error)));
        for pattern in self.complete.iter().filter(|pattern| scan.groups.iter().all(|it| it.pattern != **pattern)) {
            report(&format!("warning: no transaction has left the pattern {pattern}: copy it as it is listed"));
        }
        for v1::RecordGroup { pattern, count, xids, may_be_complete } in scan.groups {
            if !may_be_complete {
                self.review(cluster, ReviewRequest { xids, ..Default::default() }, findings).await?;
            } else if !self.complete.contains(&pattern) {
                let xids = xids.iter().map(|xid| Xid::from_slice(xid));
                findings.patterns.push(Group::new(pattern, count, xids.collect::<Result<_, _>>()?));
            }
        }
        Ok(())
    }
}

async fn read_backup_end(cluster: &Verdict) -> Result<Option<LogTime>, ClientError> {
    let end_ms = cluster.restore_status().await?.backup_end_ms;
    Ok((end_ms > 0).then(|| LogTime::from_millis(end_ms)))
}
