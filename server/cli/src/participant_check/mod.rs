//! `verdict participant check`: runs the conformance suite against a participant in any language.

mod inquiry;
mod recorder;
mod report;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    process::{ExitCode, Stdio},
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;
use tokio::{
    process::{Child, Command},
    time::{Instant, sleep},
};
use verdict_admin::connect::ClientError;
use verdict_client::{ClusterId, ResourceName, Vote};
use verdict_engine::{GrpcTransport, Transport as _};
use verdict_participant::{
    ResourceManager,
    conformance::{self, Case, Effects, Subject},
};
use verdict_support::{
    output::{Format, OutputError, print},
    shutdown::{INTERRUPTED, StopSignals},
};

use self::{
    inquiry::MockNode,
    recorder::{Exchange, Recorder, describe_error},
    report::{CaseView, FIRST_CASE},
};
use super::xa_check;

/// How long the participant may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The variable with an empty folder for the participant's data.
const DATA: &str = "DATA";
/// The variables with the credentials for a real cluster. The mock node has no TLS.
const CREDENTIALS: [&str; 5] = ["VERDICT_CA", "VERDICT_CERT", "VERDICT_KEY", "VERDICT_SERVER_NAME", "VERDICT_TOKEN"];
/// What [`ONE_PHASE_CASES`] need.
const ONE_PHASE: &str = "CommitOnePhase, which is optional and not implemented";
const ONE_PHASE_CASES: [Case; 6] = [
    Case::OnePhaseCommitsOnce,
    Case::FenceBeforeOnePhase,
    Case::FenceAfterOnePhase,
    Case::OnePhaseRefusal,
    Case::OutcomeAfterOnePhase,
    Case::ConcurrentOnePhase,
];

/// Check a participant against the rules that Verdict relies on.
///
/// It is started with empty data for each case, killed in the middle of some, and started again. Example:
///
///   verdict participant check http+json://127.0.0.1:8080 --payload "room 7" --run 'exec python rooms.py $DATA/rooms.db'
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ParticipantCheck {
    /// Address of the participant: http://host:port for gRPC, http+json://host:port/path for JSON.
    address: String,
    /// Shell command that runs the participant. The variable DATA is the folder for its data. Begin with exec, so that the
    /// signal to end reaches the participant itself.
    #[arg(long, value_name = "COMMAND")]
    run: String,
    /// A payload that the participant prepares, any number of times.
    #[arg(long, value_name = "TEXT", required_unless_present = "xa", default_value = "", hide_default_value = true)]
    payload: String,
    /// Check the rules of an `xa` resource instead. It keeps no tombstones, and prepares nothing on request.
    #[arg(long, requires = "cluster", conflicts_with_all = ["refused", "read_only", "effects", "inquire"])]
    xa: bool,
    /// With --xa: the id of the cluster that the participant belongs to, 32 hexadecimal digits.
    #[arg(long, value_name = "ID", requires = "xa", value_parser = parse_cluster)]
    cluster: Option<ClusterId>,
    /// A payload that it refuses.
    #[arg(long, value_name = "TEXT")]
    refused: Option<String>,
    /// A payload that changes nothing, so that it votes READ_ONLY.
    #[arg(long, value_name = "TEXT")]
    read_only: Option<String>,
    /// Shell command that prints how many branches the data in DATA show as reserved, and how many as confirmed, such as
    /// "2 1". Without it, only replies are checked.
    #[arg(long, value_name = "COMMAND")]
    effects: Option<String>,
    /// Also check that it inquires about prepared branches. It must ask the mock node at the address in the variable
    /// VERDICT_NODES, without TLS.
    #[arg(long)]
    inquire: bool,
    /// Name of the resource.
    #[arg(long, default_value = "test", value_parser = parse_resource)]
    resource: ResourceName,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

fn parse_resource(name: &str) -> Result<ResourceName, String> {
    ResourceName::try_from(name).map_err(|error| error.to_string())
}

fn parse_cluster(text: &str) -> Result<ClusterId, String> {
    hex::FromHex::from_hex(text).map(ClusterId).map_err(|_| "write 32 hexadecimal digits".to_owned())
}

impl ParticipantCheck {
    pub(crate) async fn run(self) -> Result<ExitCode, ClientError> {
        let address = BTreeMap::from([(self.resource.clone(), self.address.clone())]);
        let manager = GrpcTransport::default().participants(&address).map_err(ClientError::Settings)?;
        let manager = manager.into_values().next().expect("there is one");
        if !self.address.contains("://") {
            let text = "the address needs its kind: http://host:port for gRPC, http+json://host:port/path for JSON";
            return Err(ClientError::Settings(text.to_owned()));
        }
        if manager.recover(1).await.is_ok() {
            let text =
                format!("a participant runs at {} already: end it, so that --run can start its own", self.address);
            return Err(ClientError::Settings(text));
        }
        let mut stop = StopSignals::listen()?;
        let mut views = Vec::new();
        let record = |view| {
            views.push(view);
            match report::last_case(&views).filter(|_| self.output != Format::Json) {
                Some(text) => print(self.output, &text, String::clone),
                None => Ok(()),
            }
        };
        tokio::select! {
            checked = self.check_all(|| Arc::clone(&manager), record) => checked?,
            _ = stop.received() => return Ok(ExitCode::from(INTERRUPTED)),
        }
        print(self.output, &views, |views| report::summary(views))?;
        Ok(if views.iter().all(|view| view.problem.is_none()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// `connect` returns the client for a participant that is about to start with empty data. `record` gets each case
    /// when it ends.
    async fn check_all(
        &self,
        connect: impl Fn() -> Arc<dyn ResourceManager>,
        mut record: impl FnMut(CaseView) -> Result<(), OutputError>,
    ) -> Result<(), ClientError> {
        if let Some(cluster) = self.cluster {
            return Ok(self.check_xa(connect(), cluster).await?.into_iter().try_for_each(record)?);
        }
        let node = if self.inquire { Some(MockNode::start().await?) } else { None };
        let mut is_blocked = false;
        let mut has_one_phase = None;
        for &case in Case::ALL {
            let name = case.to_string();
            let rule = case.rule();
            if is_blocked {
                record(CaseView::skipped(&name, rule, FIRST_CASE))?;
                continue;
            }
            let mut subject = match self.start_participant(Recorder::new(connect(), has_one_phase), node.as_ref()).await
            {
                Ok(subject) => subject,
                // A command that has never worked is a mistake in the flags.
                Err(error) if case == Case::CommitAndRollback => return Err(error),
                Err(error) => {
                    record(CaseView::not_started(&name, rule, &error))?;
                    continue;
                }
            };
            let problem = conformance::check(case, &mut subject).await.err().map(|failure| failure.what);
            subject.kill().await;
            is_blocked = case == Case::CommitAndRollback && problem.is_some();
            has_one_phase = subject.recorder.has_one_phase();
            let missing = if has_one_phase == Some(false) && ONE_PHASE_CASES.contains(&case) {
                Some(ONE_PHASE)
            } else {
                subject.missing.get().copied().filter(|_| problem.is_none())
            };
            record(match missing {
                Some(missing) => CaseView::skipped(&name, rule, missing),
                None => CaseView::checked(&name, rule, problem, subject.recorder.take_calls()),
            })?;
        }
        record(match &node {
            _ if is_blocked => CaseView::skipped(inquiry::CASE, inquiry::RULE, FIRST_CASE),
            None => CaseView::skipped(inquiry::CASE, inquiry::RULE, "--inquire"),
            Some(node) => self
                .check_inquiry(connect(), node, inquiry::TIMEOUT)
                .await
                .unwrap_or_else(|error| CaseView::not_started(inquiry::CASE, inquiry::RULE, &error)),
        })?;
        Ok(())
    }

    async fn check_inquiry(
        &self,
        manager: Arc<dyn ResourceManager>,
        node: &MockNode,
        timeout: Duration,
    ) -> Result<CaseView, ClientError> {
        let mut subject = self.start_participant(Recorder::new(manager, None), Some(node)).await?;
        let recorder = Arc::clone(&subject.recorder);
        let problem = inquiry::check(&mut subject, &recorder, node, timeout).await.err();
        subject.kill().await;
        Ok(CaseView::checked(inquiry::CASE, inquiry::RULE, problem, recorder.take_calls()))
    }

    async fn check_xa(
        &self,
        manager: Arc<dyn ResourceManager>,
        cluster: ClusterId,
    ) -> Result<Vec<CaseView>, ClientError> {
        // An `xa` resource must implement CommitOnePhase.
        let mut subject = self.start_participant(Recorder::new(manager, Some(true)), None).await?;
        let cases = xa_check::check(&*subject.recorder, &self.resource, cluster).await;
        subject.kill().await;
        // After the start, each case makes one call.
        let mut calls = subject.recorder.take_calls().into_iter().skip(1);
        let view = |(case, rule, problem): xa_check::CheckedCase| {
            let call: Vec<Exchange> = calls.next().into_iter().collect();
            CaseView::checked(case, rule, problem, call)
        };
        Ok(cases.into_iter().map(view).collect())
    }

    async fn start_participant(
        &self,
        recorder: Recorder,
        node: Option<&MockNode>,
    ) -> Result<CheckedParticipant<'_>, ClientError> {
        let mut subject = CheckedParticipant {
            check: self,
            recorder: Arc::new(recorder),
            node: node.map(|node| node.address),
            process: None,
            data: tempfile::tempdir()?,
            missing: OnceLock::new(),
        };
        subject.start().await?;
        Ok(subject)
    }
}

/// The participant's process during one case.
struct CheckedParticipant<'a> {
    check: &'a ParticipantCheck,
    recorder: Arc<Recorder>,
    /// The address of the mock node.
    node: Option<SocketAddr>,
    process: Option<ProcessGroup>,
    /// Declared after the process, so that it is removed after the process is killed.
    data: TempDir,
    /// What the case would need and does not have.
    missing: OnceLock<&'static str>,
}

/// The participant, and everything that its command has started. They end with this.
struct ProcessGroup(Child);

impl ProcessGroup {
    fn kill(&self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            // Fails if it has ended.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.kill();
    }
}

impl CheckedParticipant<'_> {
    fn shell(&self, command: &str) -> Command {
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(command).env(DATA, self.data.path()).stdin(Stdio::null()).process_group(0);
        if let Some(node) = self.node {
            shell.env("VERDICT_NODES", node.to_string());
            for name in CREDENTIALS {
                shell.env_remove(name);
            }
        }
        shell
    }

    async fn start(&mut self) -> Result<(), ClientError> {
        let mut process = ProcessGroup(self.shell(&self.check.run).stdout(Stdio::null()).spawn()?);
        let by = Instant::now() + START_TIMEOUT;
        let problem = loop {
            if let Some(status) = process.0.try_wait()? {
                break format!("the command ended, {status}");
            }
            match self.recorder.participant.recover(1).await {
                Ok(_) => {
                    self.recorder.record("Recover, without a stamp", "OK: the participant has started");
                    self.process = Some(process);
                    return Ok(());
                }
                Err(error) if Instant::now() >= by => {
                    let error = describe_error(&error);
                    break format!("it must answer Recover, which has no stamp: {error}");
                }
                Err(_) => sleep(Duration::from_millis(20)).await,
            }
        };
        Err(ClientError::Settings(format!("--run: the participant does not start: {problem}")))
    }

    async fn kill(&mut self) {
        let Some(mut process) = self.process.take() else { return };
        process.kill();
        drop(process.0.wait().await);
    }
}

#[tonic::async_trait]
impl Subject for CheckedParticipant<'_> {
    fn manager(&self) -> Arc<dyn ResourceManager> {
        self.recorder.clone()
    }

    /// If the participant does not start again, the next request fails, and so does the case.
    async fn restart(&mut self) {
        self.kill().await;
        self.recorder.record("SIGKILL", "the participant has ended");
        if let Err(error) = self.start().await {
            eprintln!("verdict: {error}");
        }
    }

    fn resource(&self) -> ResourceName {
        self.check.resource.clone()
    }

    fn payload(&self, vote: Vote) -> Option<Bytes> {
        let (text, flag) = match vote {
            Vote::Prepared => (Some(&self.check.payload), "--payload"),
            Vote::Refused => (self.check.refused.as_ref(), "--refused"),
            Vote::ReadOnly => (self.check.read_only.as_ref(), "--read-only"),
        };
        if text.is_none() {
            self.missing.get_or_init(|| flag);
        }
        text.map(|text| Bytes::from(text.clone()))
    }

    async fn effects(&mut self) -> Option<Effects> {
        let command = self.check.effects.as_ref()?;
        let printed =
            self.shell(command).output().await.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        let printed = printed.unwrap_or_default();
        let mut numbers = printed.split_whitespace().map(str::parse);
        match (numbers.next(), numbers.next()) {
            (Some(Ok(reserved)), Some(Ok(confirmed))) => Some(Effects { reserved, confirmed }),
            _ => {
                self.recorder.record("--effects", format!("{printed:?}, but it must print two numbers"));
                // No case expects these numbers.
                Some(Effects { reserved: u64::MAX, confirmed: u64::MAX })
            }
        }
    }

    async fn records(&mut self) -> Option<u64> {
        self.missing.get_or_init(|| "a test in the participant's own language, which counts its records");
        None
    }
}
