//! The processes of `verdict demo` and `verdict dev`, on loopback: three nodes and the participants, which run this same
//! program, and database servers.
//!
//! No process outlives its parent. A dropped child is killed. If the parent is killed, the kernel kills its children, and
//! a child that runs this program also exits when its standard input closes.

use std::{
    fs::File,
    io,
    net::TcpListener,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use futures_util::future::try_join_all;
use rustix::process::{Pid, Signal, kill_process};
use thiserror::Error;
use tokio::{
    process::{Child, ChildStdin, Command},
    time::timeout,
};
use verdict_testkit::{
    database_server::{ProcessSpec, Product, ServerError},
    ports::{self, PORTS},
};

use super::{
    databases::{Inventory, Server},
    node_config::{self, ResourceConfig},
    services::Kind,
};

/// How long a process may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Three nodes, three resources, and the HTTP ports of the nodes.
pub(super) const PORT_COUNT: usize = 9;

#[derive(Debug, Error)]
pub enum ProcessError {
    #[error("cannot write {}", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot find the path of this program")]
    Program(#[source] io::Error),
    #[error("no nine free ports on 127.0.0.1 between {} and {}", PORTS.start, PORTS.end)]
    Ports,
    #[error(
        "cannot listen on 127.0.0.1:{port}: stop the program that uses this port, or choose other ports with --port"
    )]
    Port {
        port: u16,
        #[source]
        source: io::Error,
    },
    #[error("cannot start {name}")]
    Spawn {
        name: String,
        #[source]
        source: io::Error,
    },
    #[error("cannot send {signal} to {name}")]
    Signal {
        name: String,
        signal: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("{name} ended unexpectedly, {status}; its log, {}, ends with:\n{tail}", log.display())]
    Ended { name: String, status: ExitStatus, log: PathBuf, tail: String },
    #[error("{name} did not stop within {STOP_TIMEOUT:?}")]
    Stuck { name: String },
    #[error(transparent)]
    Server(#[from] ServerError),
}

/// Identifies a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// By its number, from 1.
    Node(u64),
    Participant(Kind),
    /// The database server that replaces the participant of this kind.
    Server(Kind),
}

#[derive(Debug)]
struct Process {
    role: Role,
    name: String,
    spec: ProcessSpec,
    log: PathBuf,
    child: Option<Child>,
    /// Kept here because waiting for a child closes the standard input that it still holds, and that ends the child.
    stdin: Option<ChildStdin>,
}

#[derive(Debug)]
pub(super) struct Processes {
    all: Vec<Process>,
    /// The addresses of the nodes.
    nodes: Vec<String>,
    /// Where the nodes serve HTTP.
    http: Vec<String>,
    /// The address of the participant or database server of each kind.
    resources: Vec<(Kind, String)>,
    /// All resources of the configuration, with their values in the settings of the cluster.
    addresses: Vec<(String, String)>,
    /// The databases of the participants.
    sqlite_files: Vec<(Kind, PathBuf)>,
    servers: Vec<Server>,
}

impl Processes {
    /// Writes the configuration of all processes to `dir`, without starting any. Takes a port for each node, then for
    /// each resource, then for HTTP at each node. `databases` are the database servers that replace the first participants, each for `in_flight`
    /// concurrent bookings. `more_resources` are served by others, and replace the participants with their names.
    pub(super) fn configure(
        dir: &Path,
        ports: [u16; PORT_COUNT],
        databases: &[Product],
        in_flight: u16,
        more_resources: &[ResourceConfig],
    ) -> Result<Self, ProcessError> {
        let program = std::env::current_exe().map_err(ProcessError::Program)?;
        let address = |port: &u16| format!("127.0.0.1:{port}");
        let nodes: Vec<String> = ports[..3].iter().map(address).collect();
        let http = ports[6..].iter().map(address).collect();
        let mut resources: Vec<(Kind, String)> = Kind::ALL.into_iter().zip(ports[3..].iter().map(address)).collect();
        resources.retain(|(kind, _)| more_resources.iter().all(|own| own.name != kind.name()));
        let mut processes = Self {
            all: Vec::new(),
            nodes,
            http,
            resources: resources.clone(),
            addresses: Vec::new(),
            sqlite_files: Vec::new(),
            servers: Vec::new(),
        };
        for ((inventory, dbms), port) in Inventory::ALL.into_iter().zip(databases).zip(&ports[3..]) {
            let server = Server::new(inventory, *dbms, dir, *port, in_flight)?;
            let kind = inventory.kind();
            processes.add(dir, Role::Server(kind), kind.name().to_owned(), server.process_spec());
            processes.servers.push(server);
        }

        let demo_resources = resources.iter().map(|(kind, address)| {
            let (value, dsn) = match processes.server(*kind) {
                Some(server) => (server.product.name().to_owned(), Some(server.url())),
                None => (format!("http://{address}"), None),
            };
            ResourceConfig { name: kind.name().to_owned(), value, dsn, web: None }
        });
        let all_resources: Vec<ResourceConfig> = demo_resources.chain(more_resources.iter().cloned()).collect();
        processes.addresses = all_resources.iter().map(ResourceConfig::setting).collect();
        for (number, config) in (1..).zip(node_config::write(dir, &processes.nodes, &processes.http, &all_resources)?) {
            let config = config.display().to_string();
            let mut arguments = vec!["serve", "--config", &config, "--exit-with-parent"];
            // A single node for development would wait after its folder was moved, and nobody could pass it this flag.
            arguments.extend((processes.nodes.len() == 1).then_some("--trust-folder"));
            processes.add(dir, Role::Node(number), format!("node-{number}"), own_process(&program, &arguments));
        }
        for (kind, address) in resources.into_iter().skip(processes.servers.len()) {
            let name = kind.name().to_owned();
            let database = dir.join(format!("{name}.sqlite"));
            let arguments = [
                "participant",
                "run",
                "--kind",
                &name,
                "--database",
                &database.display().to_string(),
                "--listen",
                &address,
                "--node",
                &processes.nodes.join(","),
                "--exit-with-parent",
            ];
            let spec = own_process(&program, &arguments);
            processes.add(dir, Role::Participant(kind), name, spec);
            processes.sqlite_files.push((kind, database));
        }
        Ok(processes)
    }

    fn add(&mut self, dir: &Path, role: Role, name: String, spec: ProcessSpec) {
        let log = dir.join(format!("{name}.log"));
        self.all.push(Process { role, name, spec, log, child: None, stdin: None });
    }

    /// The nodes' addresses, node 1 first.
    pub(super) fn nodes(&self) -> &[String] {
        &self.nodes
    }

    /// Where the nodes serve HTTP, node 1 first.
    pub(super) fn http(&self) -> &[String] {
        &self.http
    }

    pub(super) fn runs(&self, kind: Kind) -> bool {
        self.resources.iter().any(|(each, _)| *each == kind)
    }

    /// All resources, each with its address in the settings of the cluster.
    pub(super) fn addresses(&self) -> &[(String, String)] {
        &self.addresses
    }

    /// The participant or database server of this kind, and its address.
    pub(super) fn resource(&self, kind: Kind) -> (Role, &str) {
        let role = if self.server(kind).is_some() { Role::Server(kind) } else { Role::Participant(kind) };
        (role, self.resources.iter().find(|(resource, _)| *resource == kind).map_or("", |(_, address)| address))
    }

    pub(super) fn sqlite_files(&self) -> &[(Kind, PathBuf)] {
        &self.sqlite_files
    }

    pub(super) fn servers(&self) -> &[Server] {
        &self.servers
    }

    fn server(&self, kind: Kind) -> Option<&Server> {
        self.servers.iter().find(|server| server.inventory.kind() == kind)
    }

    /// Creates the files of all database servers, concurrently.
    pub(super) async fn init_servers(&self) -> Result<(), ProcessError> {
        try_join_all(self.servers.iter().map(|server| server.init())).await?;
        Ok(())
    }

    pub(super) fn start_all(&mut self) -> Result<(), ProcessError> {
        let roles: Vec<Role> = self.all.iter().map(|process| process.role).collect();
        roles.into_iter().try_for_each(|role| self.start(role))
    }

    /// Call this repeatedly after a kill: the first start can fail, because what a killed server leaves behind may hold
    /// its files for a moment.
    pub(super) fn start_unless_running(&mut self, role: Role) -> Result<(), ProcessError> {
        let is_running = self.process(role).child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)));
        if is_running { Ok(()) } else { self.start(role) }
    }

    pub(super) fn start(&mut self, role: Role) -> Result<(), ProcessError> {
        let process = self.process(role);
        let log = File::options().create(true).append(true).open(&process.log);
        let log = log.map_err(|source| ProcessError::Write { path: process.log.clone(), source })?;
        let mut command = Command::new(&process.spec.program);
        command
            .args(&process.spec.arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            // Ctrl-C in a terminal reaches the demo alone, which then ends the others.
            .process_group(0)
            .kill_on_drop(true);
        // The demo's own environment must not configure its nodes.
        for (name, _) in std::env::vars_os() {
            let keep = ["VERDICT_LOG", "VERDICT_LOG_FORMAT"];
            if name.to_str().is_some_and(|name| name.starts_with("VERDICT_") && !keep.contains(&name)) {
                command.env_remove(name);
            }
        }
        let mut child = command.spawn().map_err(|source| ProcessError::Spawn { name: process.name.clone(), source })?;
        process.stdin = child.stdin.take();
        process.child = Some(child);
        Ok(())
    }

    /// Starts the processes that have ended by themselves. Returns how each one ended.
    pub(super) fn restart_ended(&mut self) -> Result<Vec<String>, ProcessError> {
        let mut ended = Vec::new();
        for process in &mut self.all {
            if let Some(child) = &mut process.child
                && let Ok(Some(status)) = child.try_wait()
            {
                ended.push((process.role, format!("{} ended, {status}", process.name)));
            }
        }
        ended.iter().try_for_each(|(role, _)| self.start(*role))?;
        Ok(ended.into_iter().map(|(_, text)| text).collect())
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub(super) async fn kill(&mut self, role: Role) -> Result<(), ProcessError> {
        let process = self.process(role);
        let Some(mut child) = process.child.take() else { return Ok(()) };
        let killed = child.kill().await;
        killed.map_err(|source| ProcessError::Signal { name: process.name.clone(), signal: "SIGKILL", source })
    }

    /// Sends SIGSTOP: the process keeps its connections but answers nothing.
    pub(super) fn pause(&mut self, role: Role) -> Result<(), ProcessError> {
        self.process(role).signal(Signal::STOP, "SIGSTOP")
    }

    pub(super) fn resume(&mut self, role: Role) -> Result<(), ProcessError> {
        self.process(role).signal(Signal::CONT, "SIGCONT")
    }

    /// Fails if a process has ended by itself.
    pub(super) fn check_running(&mut self) -> Result<(), ProcessError> {
        for process in &mut self.all {
            let Some(child) = &mut process.child else { continue };
            if let Ok(Some(status)) = child.try_wait() {
                return Err(process.ended(status));
            }
        }
        Ok(())
    }

    /// Stops the nodes and participants gracefully.
    pub(super) async fn stop_cluster(&mut self) -> Result<(), ProcessError> {
        self.stop(|role| !matches!(role, Role::Server(_))).await
    }

    /// Stops the database servers gracefully.
    pub(super) async fn stop_servers(&mut self) -> Result<(), ProcessError> {
        self.stop(|role| matches!(role, Role::Server(_))).await
    }

    async fn stop(&mut self, is_selected: impl Fn(Role) -> bool) -> Result<(), ProcessError> {
        self.check_running()?;
        // Participants come last in the list and are stopped first: all outcomes have been delivered by now.
        for process in self.all.iter().rev().filter(|process| is_selected(process.role)) {
            let signal = process.spec.stop_signal;
            process.signal(signal, if signal == Signal::INT { "SIGINT" } else { "SIGTERM" })?;
        }
        for process in self.all.iter_mut().filter(|process| is_selected(process.role)) {
            let Some(child) = &mut process.child else { continue };
            let status = timeout(STOP_TIMEOUT, child.wait()).await;
            let status = status.map_err(|_| ProcessError::Stuck { name: process.name.clone() })?;
            let status = status.map_err(|source| ProcessError::Signal {
                name: process.name.clone(),
                signal: "SIGTERM",
                source,
            })?;
            if !status.success() {
                return Err(process.ended(status));
            }
            process.child = None;
        }
        Ok(())
    }

    /// Kills all processes and waits until they are gone.
    pub(super) async fn kill_all(&mut self) {
        for process in &self.all {
            // Fails if the process has ended.
            let _ = process.signal(process.spec.kill_signal, "the kill signal");
        }
        for process in &mut self.all {
            let Some(mut child) = process.child.take() else { continue };
            if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
                let _ = child.kill().await;
            }
        }
    }

    fn process(&mut self, role: Role) -> &mut Process {
        self.all.iter_mut().find(|process| process.role == role).expect("every role has a process")
    }
}

/// Runs this program with other arguments.
fn own_process(program: &Path, arguments: &[&str]) -> ProcessSpec {
    let arguments = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    ProcessSpec { program: program.to_owned(), arguments, stop_signal: Signal::TERM, kill_signal: Signal::KILL }
}

impl Process {
    /// Does nothing if the process is not running.
    fn signal(&self, signal: Signal, name: &'static str) -> Result<(), ProcessError> {
        let id = self.child.as_ref().and_then(Child::id).and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let Some(id) = id else { return Ok(()) };
        kill_process(id, signal).map_err(|source| ProcessError::Signal {
            name: self.name.clone(),
            signal: name,
            source: source.into(),
        })
    }

    fn ended(&self, status: ExitStatus) -> ProcessError {
        let tail = last_lines(&self.log);
        ProcessError::Ended { name: self.name.clone(), status, log: self.log.clone(), tail }
    }
}

fn last_lines(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_else(|error| format!("(cannot be read: {error})"));
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

/// Finds free ports.
pub(super) fn free_ports(seed: u64) -> Result<[u16; PORT_COUNT], ProcessError> {
    let ports = ports::free_ports(PORT_COUNT, seed).and_then(|ports| ports.try_into().ok());
    ports.ok_or(ProcessError::Ports)
}

/// Returns the ports from `first` on. Fails if one of them is in use.
pub(super) fn consecutive_ports(first: u16) -> Result<[u16; PORT_COUNT], ProcessError> {
    let mut ports = [first; PORT_COUNT];
    for (port, offset) in ports.iter_mut().zip(0..) {
        *port += offset;
        TcpListener::bind(("127.0.0.1", *port)).map_err(|source| ProcessError::Port { port: *port, source })?;
    }
    Ok(ports)
}
