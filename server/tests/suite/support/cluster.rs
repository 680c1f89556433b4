//! Three `verdict serve` processes on loopback, or one, with three participants in this process.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    path::PathBuf,
    process::{ExitStatus, Output},
    sync::Arc,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};
use tonic::transport::Server;
use verdict_client::{BranchId, State, TransactionStatus, Verdict, Xid};
use verdict_participant::{ParticipantOptions, Participants, ResourceManager, StreamStatus, memory::Memory};
use verdict_proto::v1::participant_server::ParticipantServer;

use super::{
    Control, Effects, MAX_WAIT, NodeProcess, RESOURCES, STEADY_LEADER, free_addresses, log_marks::last_purged, name,
    participant, stdout, verdict,
};

pub(crate) struct Cluster {
    /// First, so that they end before their data is removed.
    processes: BTreeMap<u64, NodeProcess>,
    data: TempDir,
    /// Their addresses.
    pub(crate) nodes: BTreeMap<u64, String>,
    /// The addresses of their HTTP ports.
    pub(crate) http: BTreeMap<u64, String>,
    /// Variables for nodes that are started from now on.
    pub(crate) environment: BTreeMap<&'static str, String>,
    pub(crate) participants: BTreeMap<&'static str, Memory<Effects>>,
    controls: BTreeMap<&'static str, Arc<Control>>,
    /// The participants that open a stream to the cluster.
    pub(crate) attached: BTreeMap<&'static str, Participants>,
    serving: Vec<JoinHandle<()>>,
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        Self::start_with_config("").await
    }

    /// Appends `config` to the configuration of each node, below `[resources]`.
    pub(crate) async fn start_with_config(config: &str) -> Self {
        Self::start_all(3, config, &[], &[]).await
    }

    /// For a test in which neither leadership nor replication matters. No election can disturb it on a busy machine.
    pub(crate) async fn start_single(config: &str) -> Self {
        Self::start_all(1, config, &[], &[]).await
    }

    /// All participants open streams, and have done so when this returns.
    pub(crate) async fn start_attached() -> Self {
        let cluster = Self::start_by_stream(&RESOURCES, &[]).await;
        // The first leader may be replaced at once.
        let attached = async || {
            let leader = Some(StreamStatus::Attached { node: cluster.leader().await });
            cluster.attached.values().all(|participant| participant.stream_status() == leader)
        };
        cluster.wait_until("all participants are attached to the leader", attached).await;
        cluster
    }

    /// The participants in `by_stream` open streams. Those in `absent` are configured to, and do not run.
    pub(crate) async fn start_by_stream(by_stream: &[&str], absent: &[&str]) -> Self {
        Self::start_all(3, "", by_stream, absent).await
    }

    /// As [`Self::start_by_stream`], with [`STEADY_LEADER`].
    pub(crate) async fn start_steady(by_stream: &[&str], absent: &[&str]) -> Self {
        let cluster = Self::start_all(3, STEADY_LEADER, by_stream, absent).await;
        cluster.wait_until_attached(cluster.leader().await).await;
        cluster
    }

    /// One participant is configured to open a stream, and does not run.
    pub(crate) async fn start_without(resource: &str, config: &str) -> Self {
        Self::start_all(3, config, &[], &[resource]).await
    }

    async fn start_all(size: u64, config: &str, by_stream: &[&str], absent: &[&str]) -> Self {
        let mut addresses = free_addresses(6).into_iter();
        let mut cluster = Self {
            data: tempfile::tempdir().unwrap(),
            nodes: (1..=size).zip(addresses.by_ref()).collect(),
            http: (1..=size).zip(addresses).collect(),
            environment: BTreeMap::new(),
            processes: BTreeMap::new(),
            participants: RESOURCES.into_iter().map(|name| (name, Memory::new(Effects::default()))).collect(),
            controls: RESOURCES.into_iter().map(|name| (name, Arc::default())).collect(),
            attached: BTreeMap::new(),
            serving: Vec::new(),
        };
        let mut resources = String::from("[resources]\n");
        for (name, address) in RESOURCES.into_iter().zip(free_addresses(3)) {
            let served_by_stream = by_stream.contains(&name) || absent.contains(&name);
            let endpoint = if served_by_stream { "stream".to_owned() } else { format!("http://{address}") };
            writeln!(resources, "{name} = \"{endpoint}\"").unwrap();
            if absent.contains(&name) {
                continue;
            }
            let mut participant = cluster.start_participant(name, Arc::clone(&cluster.controls[name]));
            if served_by_stream {
                participant.attach();
                cluster.attached.insert(name, participant);
                continue;
            }
            let listen = address.parse().unwrap();
            cluster.serving.push(tokio::spawn(async move {
                let service = ParticipantServer::new(participant.handlers());
                Server::builder().add_service(service).serve(listen).await.unwrap();
                participant.stop().await;
            }));
        }
        let addresses: String =
            cluster.nodes.iter().map(|(node, address)| format!("{node} = \"{address}\"\n")).collect();
        for node in cluster.nodes.keys() {
            let (data, http) = (cluster.data_folder(*node), &cluster.http[node]);
            let own = format!(
                "cluster = \"test\"\nnode = {node}\ndata = {data:?}\nhttp = {http:?}\n[nodes]\n{addresses}{resources}{config}"
            );
            fs::write(cluster.config(*node), own).unwrap();
        }
        cluster.start_nodes();
        cluster.wait_for_lasting_leader().await;
        cluster
    }

    /// On a busy machine, two first candidates may follow each other.
    async fn wait_for_lasting_leader(&self) {
        const LONGEST_ELECTION_TIMEOUT: Duration = Duration::from_millis(300);
        let view = async |node| {
            let status = self.client_of(node).cluster_status().await.ok()?;
            status.cluster.and(status.leader).map(|leader| (leader, status.term))
        };
        let all_agree = async || {
            let Some(first) = view(1).await else { return false };
            if self.nodes.len() == 1 {
                return true;
            }
            sleep(LONGEST_ELECTION_TIMEOUT).await;
            [view(1).await, view(2).await, view(3).await] == [Some(first); 3]
        };
        self.wait_until("all nodes follow one leader", all_agree).await;
    }

    fn start_participant(&self, resource: &str, control: Arc<Control>) -> Participants {
        let inner = Arc::new(self.participants[resource].open());
        let manager: Arc<dyn ResourceManager> = Arc::new(participant::Controlled { inner, control });
        Participants::start([(name(resource), manager)], self.client(), ParticipantOptions::default())
    }

    /// Starts another process of a participant: it has the same data and a stream of its own.
    pub(crate) fn start_replica(&self, resource: &str) -> (Participants, Arc<Control>) {
        let control = Arc::<Control>::default();
        let mut replica = self.start_participant(resource, Arc::clone(&control));
        replica.attach();
        (replica, control)
    }

    pub(crate) fn control(&self, resource: &str) -> &Control {
        &self.controls[resource]
    }

    /// Waits until every participant that opens streams has one to this node.
    pub(crate) async fn wait_until_attached(&self, node: u64) {
        let attached = Some(StreamStatus::Attached { node });
        let all = |cluster: &Self| cluster.attached.values().all(|participant| participant.stream_status() == attached);
        self.wait_for("all participants are attached", all).await;
    }

    pub(crate) fn config(&self, node: u64) -> PathBuf {
        self.data.path().join(format!("node-{node}.toml"))
    }

    pub(crate) fn data_folder(&self, node: u64) -> PathBuf {
        self.data.path().join(format!("data-{node}"))
    }

    fn log_file(&self, node: u64) -> PathBuf {
        self.data.path().join(format!("node-{node}.log"))
    }

    pub(crate) fn start_node(&mut self, node: u64) {
        self.processes.insert(node, NodeProcess::start_with(&self.config(node), |it| it.envs(&self.environment)));
    }

    pub(crate) fn start_nodes(&mut self) {
        for node in self.nodes.clone().into_keys() {
            self.start_node(node);
        }
    }

    pub(crate) async fn restart_with_open_files(&mut self, limit: u64) {
        self.kill_nodes();
        let start = |node: &u64| (*node, NodeProcess::start_with_open_files(&self.config(*node), limit));
        self.processes = self.nodes.keys().map(start).collect();
        self.wait_for_lasting_leader().await;
    }

    /// Kills a node as `kill -9` does.
    pub(crate) fn kill(&mut self, node: u64) {
        drop(self.processes.remove(&node).unwrap());
    }

    pub(crate) fn kill_nodes(&mut self) {
        for node in self.nodes.clone().into_keys() {
            self.kill(node);
        }
    }

    /// Sends SIGTERM to a node, and waits until it has exited.
    pub(crate) async fn stop(&mut self, node: u64) -> ExitStatus {
        kill_process(self.pid(node), Signal::TERM).unwrap();
        let mut child = self.processes.remove(&node).unwrap();
        tokio::task::spawn_blocking(move || child.wait().unwrap()).await.unwrap()
    }

    pub(crate) fn pause(&self, node: u64) {
        kill_process(self.pid(node), Signal::STOP).unwrap();
    }

    pub(crate) fn resume(&self, node: u64) {
        kill_process(self.pid(node), Signal::CONT).unwrap();
    }

    /// The most memory that any node has had, in MiB.
    pub(crate) fn peak_memory(&self) -> u64 {
        self.processes.values().map(NodeProcess::peak_memory).max().unwrap()
    }

    pub(crate) fn pid(&self, node: u64) -> Pid {
        Pid::from_child(&self.processes[&node])
    }

    pub(crate) fn client(&self) -> Verdict {
        Verdict::new(verdict_client::Options::new(self.nodes.values().cloned())).unwrap()
    }

    /// Creates a tenant with one client for each name, and returns their tokens.
    pub(crate) fn create_tenants<const N: usize>(&self, names: [&str; N]) -> [String; N] {
        let run = |arguments: &[&str]| {
            let output = self.run(*self.nodes.keys().next().unwrap(), arguments);
            assert!(output.status.success(), "{output:?}");
            stdout(&output).trim().to_owned()
        };
        let file = self.data.path().join("tenants.toml");
        fs::write(&file, names.map(|name| format!("[tenants.{name}]\nclients = ['{name}']\n")).concat()).unwrap();
        run(&["apply", "--yes", "-f", file.to_str().unwrap()]);
        names.map(|name| run(&["token", "create", name, "--role", "client"]))
    }

    pub(crate) fn client_with(&self, token: &str) -> Verdict {
        let options = verdict_client::Options::new(self.nodes.values().cloned());
        Verdict::new(verdict_client::Options { token: Some(token.to_owned()), ..options }).unwrap()
    }

    /// A client that knows one node only.
    pub(crate) fn client_of(&self, node: u64) -> Verdict {
        Verdict::new(verdict_client::Options::new([self.nodes[&node].clone()])).unwrap()
    }

    /// Runs `verdict` with these arguments against one node.
    pub(crate) fn run(&self, node: u64, arguments: &[&str]) -> Output {
        verdict(arguments).args(["--node", &self.nodes[&node]]).output().unwrap()
    }

    /// Waits until a running node leads, and returns it.
    pub(crate) async fn leader(&self) -> u64 {
        let by = Instant::now() + MAX_WAIT;
        loop {
            for node in self.processes.keys() {
                let status = self.client_of(*node).with_deadline(Duration::from_millis(300)).cluster_status().await;
                if status.is_ok_and(|status| status.leader == Some(*node) && status.cluster.is_some()) {
                    return *node;
                }
            }
            assert!(Instant::now() < by, "no leader within {MAX_WAIT:?}; see {}", self.logs());
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) fn all_but(&self, node: u64) -> Vec<u64> {
        self.nodes.keys().copied().filter(|other| *other != node).collect()
    }

    pub(crate) async fn last_index(&self) -> u64 {
        // Another node may lack the last entries.
        self.client_of(self.leader().await).cluster_status().await.unwrap().last_index
    }

    /// Whether all running nodes have purged this entry, so that a node that lacks it needs a snapshot. A leader keeps the
    /// entries of a killed follower until a repeated append has failed, however many snapshots it takes meanwhile.
    pub(crate) fn has_purged(&self, index: u64) -> bool {
        self.processes.keys().all(|node| last_purged(&self.data_folder(*node)) >= Some(index))
    }

    /// The name under which PostgreSQL has the first branch of a transaction prepared.
    pub(crate) async fn postgres_gid(&self, xid: Xid) -> String {
        // A follower may not know the cluster's identifier yet.
        let status = self.client_of(self.leader().await).cluster_status().await.unwrap();
        let cluster: String = hex::encode(status.cluster.unwrap().0);
        format!("verdict:{cluster}:{xid}:1")
    }

    /// An xid whose outcome the cluster would have forgotten.
    pub(crate) fn expired_xid(&self) -> Xid {
        Xid::new(self.client().new_xid().created_at().minus(3 * 3_600_000), 0, 1)
    }

    /// Processor time of all nodes.
    pub(crate) fn cpu(&self) -> Duration {
        let ticks = |child: &NodeProcess| -> u64 {
            let stat = fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap();
            let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
            fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
        };
        // Linux counts in hundredths of a second.
        Duration::from_millis(self.processes.values().map(ticks).sum::<u64>() * 10)
    }

    pub(crate) fn effects(&self, resource: &str) -> Effects {
        self.participants[resource].service()
    }

    pub(crate) async fn wait_for(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        self.wait_until(what, async || condition(self)).await;
    }

    /// As [`Self::wait_for`], with a condition that takes a call.
    pub(crate) async fn wait_until(&self, what: &str, mut condition: impl AsyncFnMut() -> bool) {
        let by = Instant::now() + MAX_WAIT;
        while !condition().await {
            assert!(Instant::now() < by, "not within {MAX_WAIT:?}: {what}; see {}", self.logs());
            sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) async fn wait_for_status(
        &self,
        xid: Xid,
        what: &str,
        condition: impl Fn(&TransactionStatus) -> bool,
    ) -> TransactionStatus {
        let verdict = self.client().with_deadline(MAX_WAIT);
        let by = Instant::now() + MAX_WAIT;
        loop {
            let status = verdict.get(xid).await.unwrap();
            if condition(&status) {
                return status;
            }
            assert!(Instant::now() < by, "not within {MAX_WAIT:?}: {what}: {status:?}; see {}", self.logs());
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until an attempt of the present leader has had no reply.
    pub(crate) async fn wait_until_unanswered(&self, xid: Xid) {
        let is_unanswered =
            |status: &TransactionStatus| status.branches.iter().any(|branch| branch.last_error.contains(" within "));
        self.wait_for_status(xid, "an attempt has had no reply", is_unanswered).await;
    }

    pub(crate) async fn wait_for_state(&self, xid: Xid, state: State) -> TransactionStatus {
        self.wait_for_status(xid, &format!("{state:?}"), |status| status.state == state).await
    }

    pub(crate) async fn wait_until_confirmed(&self, branches: &[(&str, BranchId)]) {
        for (resource, branch) in branches {
            let confirmed = |cluster: &Self| cluster.effects(resource).confirmed.contains_key(branch);
            self.wait_for(&format!("{resource} is confirmed"), confirmed).await;
        }
    }

    pub(crate) fn check_confirmed_once(&self, branches: &[(&str, BranchId)]) {
        for (resource, branch) in branches {
            let effects = self.effects(resource);
            assert_eq!((effects.reserved[branch], effects.confirmed[branch]), (1, 1), "{resource}");
            assert!(!effects.cancelled.contains_key(branch), "{resource}");
        }
    }

    pub(crate) async fn wait_until_cancelled(&self, resource: &str, branch: BranchId) {
        let cancelled = |cluster: &Self| cluster.effects(resource).cancelled.contains_key(&branch);
        self.wait_for(&format!("{resource} is cancelled"), cancelled).await;
    }

    pub(crate) fn log(&self, node: u64) -> String {
        fs::read_to_string(self.log_file(node)).unwrap_or_default()
    }

    pub(crate) async fn wait_for_log(&self, node: u64, text: &str) {
        self.wait_for(&format!("node {node} logs {text:?}"), |cluster| cluster.log(node).contains(text)).await;
    }

    /// The last lines of each node's log.
    pub(crate) fn logs(&self) -> String {
        let logs = self.nodes.keys().map(|node| {
            let log = self.log(*node);
            let lines: Vec<&str> = log.lines().collect();
            format!("node {node}:\n{}\n", lines[lines.len().saturating_sub(15)..].join("\n"))
        });
        logs.collect()
    }
}
