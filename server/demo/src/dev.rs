//! `verdict dev`: runs the nodes and participants of the demo until it is interrupted, to try Verdict with.

use std::{
    cell::OnceCell,
    collections::BTreeSet,
    convert::Infallible,
    fs::File,
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::Args;
use futures_util::future::LocalBoxFuture;
use tokio::time::{sleep, timeout};
use verdict_admin::settings::set_resources;
use verdict_client::{ClusterId, ClusterStatus, Options, Verdict, with_causes};
use verdict_node::config::Config;
use verdict_participant::xa::Severity;
use verdict_support::{
    output::{Format, print},
    shutdown::StopSignals,
};

use super::{
    DemoError, READY_TIMEOUT,
    cluster_probe::ClusterProbe,
    console_port,
    folder::{Folder, FolderError},
    keyboard::Keyboard,
    leftovers::databases_with_branches,
    logins::{hide_connection_strings, read_connection_string},
    node_config::ResourceConfig,
    processes::{self, PORT_COUNT, Processes, Role},
    services::Kind,
};

/// How often to look for processes that have ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// For node 1, 2 and 3.
const KILL_KEYS: &str = "123";
const PAUSE_KEYS: &str = "qwe";

/// The place of the first HTTP port among the ports.
const CONSOLE: usize = 6;

const MAX_FIRST_PORT: i64 = u16::MAX as i64 + 1 - PORT_COUNT as i64;

#[derive(Debug, Args)]
pub struct Dev {
    /// First of nine ports on 127.0.0.1: three for the nodes, three for the participants, three for the console.
    #[arg(long, default_value_t = 7401, value_parser = clap::value_parser!(u16).range(1..=MAX_FIRST_PORT))]
    port: u16,
    /// Keep the data in this folder, and continue with it at the next start. Default: a temporary folder, deleted at the
    /// end unless a database still has prepared branches.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Add a resource of your own, and repeat the flag for others. The address is that of your participant
    /// (http://host:port for gRPC, http+json://host:port for JSON), "stream" if it connects to the cluster, a database
    /// (postgres://… or mysql://…), "xa" for a broker that a Java application uses, or "signal" or "timer" for
    /// steps of sagas that wait. A database's password comes from PGPASSWORD or MYSQL_PWD, unless its URL has one.
    /// With the address "postgres" or "mysql", the URL comes from VERDICT_DATABASES__NAME__DSN.
    #[arg(long = "resource", value_name = "NAME=ADDRESS", value_parser = ResourceConfig::parse)]
    resources: Vec<ResourceConfig>,
    /// Add existing web services as steps of sagas. The file has a table `[web.NAME]` for each, as in a node's
    /// configuration.
    #[arg(long, value_name = "FILE")]
    web: Option<PathBuf>,
}

impl Dev {
    pub fn run(self) -> LocalBoxFuture<'static, Result<ExitCode, DemoError>> {
        Box::pin(self.execute())
    }

    async fn execute(mut self) -> Result<ExitCode, DemoError> {
        if let Some(file) = &self.web {
            let services = ResourceConfig::read_web_services(file);
            self.resources
                .extend(services.map_err(|problem| DemoError::Resources(format!("{}: {problem}", file.display())))?);
        }
        let mut names = BTreeSet::new();
        if let Some(ResourceConfig { name, .. }) = self.resources.iter().find(|it| !names.insert(&it.name)) {
            return Err(DemoError::Resources(format!("two resources have the name {name}")));
        }
        hide_connection_strings(&self.resources).map_err(processes::ProcessError::Program)?;
        self.resources.iter_mut().try_for_each(read_connection_string).map_err(DemoError::Resources)?;
        let mut stop = StopSignals::listen().map_err(DemoError::Signals)?;
        let mut ports = processes::consecutive_ports(self.port)?;
        let folder = Folder::create("--data", self.data.as_deref(), |path| path.join("node-1.toml").exists())?;
        let _lock = lock(folder.path())?;
        let console = ports[CONSOLE];
        let listener = console_port::take_port(&mut ports[CONSOLE]).await?;
        let mut processes = Processes::configure(folder.path(), ports, &[], 0, &self.resources)?;
        let forwarding = console_port::serve(listener, processes.http().to_vec());
        let cluster = OnceCell::new();
        let result = tokio::select! {
            biased;
            _ = stop.received() => Ok(()),
            never = forwarding => match never {},
            never = warn_of_unfit_databases(folder.path()) => match never {},
            result = run_cluster(&mut processes, folder.path(), console, &cluster) => result.map(|never| match never {}),
        };
        processes.kill_all().await;
        if let Err(error) = result {
            eprintln!("verdict: the logs are kept in {}", folder.keep().display());
            return Err(error);
        }
        if let Some(cluster) = cluster.get()
            && let Some(name) = databases_with_branches(folder.path(), *cluster).await.first()
        {
            eprintln!(
                "verdict: {name} has prepared branches, which keep their locks until this cluster runs again. \
                 To end them, repeat this command with --data {}",
                shlex::try_quote(&folder.keep().to_string_lossy()).unwrap_or_default()
            );
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The nodes log the same, but nobody sees their logs here.
async fn warn_of_unfit_databases(dir: &Path) -> Infallible {
    // If the file is wrong, the node's start reports that.
    for (name, database) in Config::read(&dir.join("node-1.toml"), []).into_iter().flat_map(|config| config.databases) {
        match database.check().await {
            Ok(findings) => {
                for finding in findings.iter().filter(|finding| finding.severity == Severity::Error) {
                    eprintln!("verdict: {name}: {} is {}: {}", finding.setting, finding.value, finding.advice);
                }
            }
            Err(error) => eprintln!("verdict: {name} cannot be checked: {}", with_causes(&error)),
        }
    }
    std::future::pending().await
}

/// Keeps another `verdict dev` from changing the configuration files while this one runs.
fn lock(dir: &Path) -> Result<File, FolderError> {
    let error = |problem| FolderError::Path { flag: "--data", path: dir.to_owned(), problem };
    let file = File::create(dir.join("lock")).map_err(|source| error(source.to_string()))?;
    file.try_lock()
        .map_err(|_| error("another `verdict dev` uses this folder: stop it, or name another".to_owned()))?;
    Ok(file)
}

/// Starts all processes, prints how to use them, and restarts those that end.
async fn run_cluster(
    processes: &mut Processes,
    dir: &Path,
    console: u16,
    cluster: &OnceCell<ClusterId>,
) -> Result<Infallible, DemoError> {
    let started = Instant::now();
    processes.start_all()?;
    let probe = ClusterProbe::new(processes.nodes())?;
    while timeout(CHECK_INTERVAL, probe.wait_for_leader(None)).await.is_err() {
        processes.check_running()?;
        if started.elapsed() > READY_TIMEOUT {
            return Err(DemoError::Stuck {
                what: "the nodes have not elected a leader".to_owned(),
                dir: dir.to_owned(),
            });
        }
    }
    // Participants may have other ports than at the last start with this folder.
    let verdict = Verdict::new(Options::new(processes.nodes()))?;
    set_resources(&verdict, "verdict dev", processes.addresses().to_vec()).await?;
    if let Ok(ClusterStatus { cluster: Some(id), .. }) = verdict.cluster_status().await {
        cluster.get_or_init(|| id);
    }
    let mut keyboard = Keyboard::open();
    print(Format::Text, &(), |()| introduction(processes, console, keyboard.is_open()))?;
    let mut nodes = [NodeState::Running; 3];
    loop {
        tokio::select! {
            biased;
            key = keyboard.key() => press(key, processes, &mut nodes).await?,
            () = sleep(CHECK_INTERVAL) => {}
        }
        for ended in processes.restart_ended()? {
            eprintln!("{ended}; started it again");
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeState {
    Running,
    Paused,
    Killed,
}

/// Kills a node, pauses it, or makes it run again.
async fn press(key: char, processes: &mut Processes, nodes: &mut [NodeState; 3]) -> Result<(), DemoError> {
    let (place, wanted) = match (KILL_KEYS.find(key), PAUSE_KEYS.find(key)) {
        (Some(place), _) => (place, NodeState::Killed),
        (None, Some(place)) => (place, NodeState::Paused),
        (None, None) => return Ok(()),
    };
    let number = place as u64 + 1;
    let state = &mut nodes[place];
    let node = Role::Node(number);
    let (now, what) = match (*state, wanted) {
        (NodeState::Killed, _) => {
            processes.start(node)?;
            (NodeState::Running, "was started again")
        }
        (NodeState::Paused, NodeState::Paused) => {
            processes.resume(node)?;
            (NodeState::Running, "runs again")
        }
        (_, NodeState::Paused) => {
            processes.pause(node)?;
            (NodeState::Paused, "is paused")
        }
        (_, NodeState::Running | NodeState::Killed) => {
            processes.kill(node).await?;
            (NodeState::Killed, "was killed")
        }
    };
    *state = now;
    eprintln!("node {number} {what}");
    Ok(())
}

fn introduction(processes: &Processes, console: u16, has_keyboard: bool) -> String {
    // As the user called it, so that the commands work as printed.
    let program = std::env::args().next().unwrap_or_else(|| "verdict".to_owned());
    let verdict = shlex::try_quote(&program).unwrap_or_default();
    let place = |kind| if processes.runs(kind) { processes.resource(kind).1.to_string() } else { "(yours)".to_owned() };
    let participants = Kind::ALL.map(|kind| format!("{} {}", kind.name(), place(kind))).join(", ");
    let bookings = if Kind::ALL.into_iter().all(|kind| processes.runs(kind)) {
        format!(
            r#"  {verdict} tx commit seats="bus 42, seat 7" wallet="alice, 30.00"
  {verdict} tx commit seats="bus 42, seat 8" wallet="alice, 900.00" tickets="alice, bus 42, seat 8""#
        )
    } else {
        format!("  {verdict} resource list")
    };
    let keys =
        if has_keyboard { "\nPress 1, 2 or 3 to kill a node or start it again, q, w or e to pause it." } else { "" };
    format!(
        "export VERDICT_NODES={}

Three nodes are running at these addresses, and three participants:
{participants}. Press Ctrl-C to end them.{keys}

Console: http://127.0.0.1:{console}

Run the first line in another terminal, then try:

{bookings}
  {verdict} tx history",
        processes.nodes().join(","),
    )
}
