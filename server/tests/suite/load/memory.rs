//! A node with the default limits stays within the memory that the manual plans for it.

use std::{fs, io::Write as _, net::TcpStream, path::PathBuf, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status, transport::Channel};
use verdict_client::{Options, State, Verdict, Xid, wire::ToWire as _};
use verdict_proto::v1::{self, transactions_client::TransactionsClient};

use crate::support::{NodeProcess, free_addresses, limited_verdict, stdout};

const OPEN_BYTES: usize = 256 << 20;
const STEPS: u32 = 16;
const PAYLOAD_BYTES: usize = 65_000;
const SAGAS: usize = OPEN_BYTES / (STEPS as usize * PAYLOAD_BYTES);
/// The formula in docs/operations.md, for open payloads alone and with large requests.
const PLANNED_MIB: u64 = (300_000_000 + OPEN_BYTES as u64) >> 20;
const PLANNED_WITH_REQUESTS_MIB: u64 = PLANNED_MIB + (250_000_000 >> 20);
/// It counts address space that was never touched, so it is above the plan.
const CAP_MIB: u64 = 1_024;
const COMMAND_CAP_MIB: u64 = 160;
const PATIENCE: Duration = Duration::from_secs(240);

struct CappedNode {
    process: NodeProcess,
    folder: TempDir,
    address: String,
    http: String,
    client: Verdict,
}

impl CappedNode {
    async fn start() -> Self {
        let [address, http] = free_addresses(2).try_into().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let config = folder.path().join("node.toml");
        let data = folder.path().join("data");
        let own = format!("cluster = 'test'\nnode = 1\ndata = {data:?}\nhttp = '{http}'\n");
        fs::write(&config, format!("{own}[nodes]\n1 = '{address}'\n[resources]\napproval = 'signal'\n")).unwrap();
        let client = Verdict::new(Options::new([address.clone()])).unwrap();
        let node = Self { process: NodeProcess::start_with_memory(&config, CAP_MIB), folder, address, http, client };
        node.wait_until_serving().await;
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    async fn restart(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        self.process = NodeProcess::start_with_memory(&self.path("node.toml"), CAP_MIB);
        self.wait_until_serving().await;
    }

    async fn wait_until_serving(&self) {
        let by = Instant::now() + PATIENCE;
        while self.client.settings().await.is_err() {
            self.check_memory("the start", PLANNED_MIB);
            assert!(Instant::now() < by, "the node does not serve");
        }
    }

    #[track_caller]
    fn check_memory(&self, after: &str, planned_mib: u64) {
        let log = fs::read_to_string(self.path("node.log")).unwrap();
        assert!(!log.contains("memory allocation"), "after {after}: {log}");
        let peak = self.process.peak_memory();
        eprintln!("{peak} MiB after {after}");
        assert!(peak <= planned_mib, "{peak} MiB after {after}, and {planned_mib} are planned");
    }

    async fn connect(&self) -> TransactionsClient<Channel> {
        TransactionsClient::connect(format!("http://{}", self.address)).await.unwrap()
    }

    async fn connect_many(&self) -> Vec<TransactionsClient<Channel>> {
        join_all((0..50).map(|_| self.connect())).await
    }

    /// Repeats a saga of 1 MB, as an SDK would, until it waits or `limits.open_bytes` is used up.
    async fn submit(&self, mut client: TransactionsClient<Channel>) -> Option<Xid> {
        static PAYLOAD: [u8; PAYLOAD_BYTES] = [b'x'; PAYLOAD_BYTES];
        let payload = Bytes::from_static(&PAYLOAD);
        let step = |number| v1::SagaStep {
            number,
            resource: "approval".into(),
            payload: payload.clone(),
            ..Default::default()
        };
        let xid = self.client.new_xid();
        let request = v1::RunSagaRequest {
            xid: xid.to_wire(),
            steps: (1..=STEPS).map(step).collect(),
            time_limit_ms: 1_800_000,
            reply_when: v1::ReplyWhen::Submitted.into(),
            ..Default::default()
        };
        let by = Instant::now() + PATIENCE;
        loop {
            let Err(status) = client.run_saga(request.clone()).await else { return Some(xid) };
            if status.message().contains("limits.open_bytes") {
                return None;
            }
            self.check_refusal(&status);
            assert!(Instant::now() < by, "{status}");
            sleep(Duration::from_secs(2)).await;
        }
    }

    #[track_caller]
    fn check_refusal(&self, status: &Status) {
        if !matches!(status.code(), Code::ResourceExhausted | Code::InvalidArgument) {
            self.check_memory("a failed call", PLANNED_WITH_REQUESTS_MIB);
            panic!("{status:?}");
        }
    }

    /// Returns the sagas that wait.
    async fn submit_at_once(&self, count: usize) -> Vec<Xid> {
        let clients = self.connect_many().await;
        let submitted = join_all(clients.into_iter().cycle().take(count).map(|client| self.submit(client))).await;
        submitted.into_iter().flatten().collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn with_open_bytes_used_up_a_node_restarts_and_is_backed_up_within_its_memory_full_tier() {
    let mut node = CappedNode::start().await;
    let client = node.connect().await;
    let mut sagas = Vec::new();
    while let Some(xid) = node.submit(client.clone()).await {
        sagas.push(xid);
    }
    assert!(sagas.len() >= SAGAS, "{}", sagas.len());
    node.check_memory("the sagas", PLANNED_MIB);

    node.restart().await;
    for xid in &sagas {
        assert_ne!(node.client.get(*xid).await.unwrap().state, State::Unknown);
    }
    node.check_memory("the restart", PLANNED_MIB);

    let file = node.path("backup");
    let mut backup = limited_verdict(&format!("-d {}", COMMAND_CAP_MIB << 10));
    let output = backup.args(["backup", "--node", &node.address]).arg(&file).output().unwrap();
    assert!(stdout(&output).contains(&format!("{} open", sagas.len())), "{output:?}");
    node.check_memory("the backup", PLANNED_MIB);
    let mut check = limited_verdict(&format!("-d {}", PLANNED_MIB << 10));
    let output = check.args(["restore", "--check"]).arg(&file).output().unwrap();
    assert!(stdout(&output).contains(&format!("{} open", sagas.len())), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn hundreds_of_large_requests_at_once_stay_within_the_memory_of_a_full_node_full_tier() {
    let node = CappedNode::start().await;
    let sagas = node.submit_at_once(600).await;
    assert!((SAGAS..600).contains(&sagas.len()), "{}", sagas.len());
    node.check_memory("600 sagas", PLANNED_WITH_REQUESTS_MIB);

    let branch =
        v1::Branch { number: 1, resource: "approval".into(), payload: vec![0; 4_000_000].into(), ..Default::default() };
    let commit = async |mut client: TransactionsClient<Channel>| {
        let xid = node.client.new_xid().to_wire();
        let request = v1::CommitRequest { xid, branches: vec![branch.clone()], ..Default::default() };
        node.check_refusal(&client.commit(request).await.unwrap_err());
    };
    join_all(node.connect_many().await.into_iter().cycle().take(400).map(commit)).await;
    node.check_memory("400 commits", PLANNED_WITH_REQUESTS_MIB);

    let head = format!("POST /v1/sagas HTTP/1.1\r\nHost: {}\r\nContent-Length: 2000000\r\n\r\n", node.http);
    let request = head + &" ".repeat(1_900_000);
    let begin_body = |_| {
        let mut socket = TcpStream::connect(&node.http).unwrap();
        // The node closes the connection of a refused body.
        socket.write_all(request.as_bytes()).ok();
        socket
    };
    let _unfinished: Vec<_> = (0..700).map(begin_body).collect();
    assert_ne!(node.client.get(sagas[0]).await.unwrap().state, State::Unknown);
    node.check_memory("700 unfinished bodies", PLANNED_WITH_REQUESTS_MIB);
}
