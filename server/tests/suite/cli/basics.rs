//! The command line and the gRPC services of one node.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::Path,
    process::{Command, Output, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use crate::support::{NodeProcess, free_addresses, stderr, stdout, verdict};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tonic::transport::Channel;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_reflection::pb::{
    v1::{self, server_reflection_client::ServerReflectionClient},
    v1alpha::{self, server_reflection_client::ServerReflectionClient as AlphaClient},
};
use verdict_client::{Options, Verdict};

/// In the health service.
const SERVING: i32 = 1;

/// An xid of 2023.
const OLD: &str = "018bcfe5-687b-7000-8000-000000000001";

/// A cluster of one node, killed when dropped.
struct Node {
    process: NodeProcess,
    folder: tempfile::TempDir,
    address: String,
}

impl Node {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let address = free_addresses(1).remove(0);
        write_config(&folder.path().join("node.toml"), &address);
        let process = NodeProcess::start(&folder.path().join("node.toml"));
        let mut node = Self { folder, address, process };
        let by = Instant::now() + Duration::from_secs(20);
        while node.json(&["cluster", "status"])["leader"] != 1 {
            assert!(Instant::now() < by && node.process.try_wait().unwrap().is_none(), "the node does not lead");
            sleep(Duration::from_millis(20));
        }
        node
    }

    fn run(&self, arguments: &[&str]) -> Output {
        let node = ["--node", &self.address, "--timeout", "2s"];
        verdict(arguments).args(node).output().unwrap()
    }

    /// The output of the command with `-o json`, or null if it prints nothing.
    fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(&[arguments, &["-o", "json"]].concat());
        serde_json::from_slice(&output.stdout).unwrap_or(Value::Null)
    }

    fn text(&self, arguments: &[&str]) -> String {
        stdout(&self.run(arguments))
    }

    fn client(&self) -> Verdict {
        Verdict::new(Options::new([self.address.clone()])).unwrap()
    }

    async fn channel(&self) -> Channel {
        Channel::from_shared(format!("http://{}", self.address)).unwrap().connect().await.unwrap()
    }
}

fn write_config(path: &Path, address: &str) {
    let config = format!("cluster = \"test\"\nnode = 1\ndata = \"data\"\n[nodes]\n1 = \"{address}\"\n");
    fs::write(path, config).unwrap();
}

fn serve(folder: &Path, config: &str) -> Command {
    let mut command = verdict(["serve", "--config"]);
    command.arg(folder.join(config));
    command
}

#[test]
fn status_list_and_show_print_tables_and_json() {
    let node = Node::start();

    let status = node.json(&["cluster", "status"]);
    assert_eq!(status["answered_by"], 1);
    assert_eq!(status["in_doubt"], 0);
    assert_eq!(status["nodes"][0]["address"], node.address);
    assert_eq!(status["nodes"][0]["role"], "leader");
    let text = node.text(&["cluster", "status"]);
    assert!(text.contains("node 1 leads") && text.contains("0 open, 0 in doubt, 0 ended"), "{text}");

    assert_eq!(node.json(&["tx", "list"]), serde_json::json!({ "transactions": [], "more": false }));
    let none = node.text(&["tx", "list", "--in-doubt", "--older-than", "1s"]);
    assert!(none.contains("no transactions in doubt") && none.contains("verdict tx history"), "{none}");

    let expired = node.run(&["tx", "show", OLD]);
    assert_eq!(expired.status.code(), Some(4));
    assert!(stderr(&expired).contains("the transaction has expired"), "{}", stderr(&expired));
    let view = node.json(&["tx", "show", OLD]);
    assert!(view["xid"] == OLD && view["state"] == "EXPIRED" && view["outcome"].is_null(), "{view}");

    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let verdict = node.client();
        let unknown = node.run(&["tx", "show", &verdict.new_xid().to_string()]);
        assert_eq!(unknown.status.code(), Some(4));
        assert!(stderr(&unknown).contains("does not know this transaction"), "{}", stderr(&unknown));

        let xid = verdict.begin(Duration::from_secs(60)).await.unwrap().xid();
        assert_eq!(node.json(&["tx", "show", &xid.to_string()])["state"], "ACTIVE");
        assert_eq!(node.json(&["tx", "list"])["transactions"][0]["xid"], xid.to_string());
        assert!(node.text(&["tx", "list"]).contains(&xid.to_string()));
        _ = verdict.resume(xid).rollback("changed my mind").await.unwrap();
        let view = node.json(&["tx", "show", &xid.to_string()]);
        assert!(view["outcome"] == "ABORTED" && view["reason"]["code"] == "ROLLBACK", "{view}");
        let text = node.text(&["tx", "show", &xid.to_string()]);
        assert!(text.contains("ABORTED") && text.contains("changed my mind"), "{text}");
    });
}

#[test]
fn the_exit_code_tells_invalid_arguments_from_a_missing_reply() {
    let unused = free_addresses(1).remove(0);
    for command in ["list", "watch"] {
        let output = verdict(["tx", command, "--node", &unused, "--timeout", "200ms"]).output().unwrap();
        assert_eq!(output.status.code(), Some(3), "{command}: {}", stderr(&output));
        assert!(command == "watch" || stderr(&output).contains("no answer within"), "{}", stderr(&output));
    }
    let error = stderr(&verdict(["tx", "commit", "seats=1", "--node", &unused, "--timeout", "2s"]).output().unwrap());
    assert!(error.contains("nothing has begun") && error.contains("`verdict dev`"), "{error}");
    assert!(!error.contains("may still commit"), "{error}");
    let as_json = verdict(["tx", "list", "-o", "json", "--node", &unused, "--timeout", "200ms"]).output().unwrap();
    let error: Value = serde_json::from_slice(&as_json.stderr).unwrap();
    assert_eq!((&error["code"], &error["exit_code"]), (&"UNKNOWN".into(), &3.into()), "{error}");

    for arguments in [
        &["tx", "list", "--node", "localhost"][..],
        &["tx", "list", "--limit", "0"],
        &["tx", "list", "--timeout", "5"],
        &["tx"],
        &["participant", "run", "--kind", "boats"],
        &["demo", "--bookings", "/nowhere.csv"],
    ] {
        let output = verdict(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {}", stderr(&output));
        assert!(output.stdout.is_empty() && !output.stderr.is_empty(), "{arguments:?}");
    }
    let help = verdict(["--help"]).output().unwrap();
    assert!(help.status.success() && stdout(&help).contains("Exit codes"));
}

#[test]
fn a_second_node_with_the_same_address_or_data_is_refused() {
    let node = Node::start();
    let same = serve(node.folder.path(), "node.toml").output().unwrap();
    assert_eq!(same.status.code(), Some(1));
    assert!(stderr(&same).contains(&format!("{} is in use", node.address)), "{}", stderr(&same));

    write_config(&node.folder.path().join("other.toml"), &free_addresses(1)[0]);
    let locked = serve(node.folder.path(), "other.toml").output().unwrap();
    assert_eq!(locked.status.code(), Some(1));
    assert!(stderr(&locked).contains("data") && stderr(&locked).contains("another process"), "{}", stderr(&locked));
}

#[test]
fn sigterm_and_sigint_stop_a_node_with_exit_code_0() {
    for signal in [Signal::TERM, Signal::INT] {
        let mut node = Node::start();
        let signalled = Instant::now();
        kill_process(Pid::from_child(&node.process), signal).unwrap();
        let status = node.process.wait().unwrap();
        assert!(status.success(), "{signal:?}: {status}");
        assert!(signalled.elapsed() < Duration::from_secs(10), "{signal:?}: {:?}", signalled.elapsed());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_the_health_and_reflection_services() {
    let node = tokio::task::spawn_blocking(Node::start).await.unwrap();
    let mut health = HealthClient::new(node.channel().await);
    // The health service follows a moment after the node has a leader.
    let by = Instant::now() + Duration::from_secs(20);
    while health.check(HealthCheckRequest::default()).await.unwrap().into_inner().status != SERVING {
        assert!(Instant::now() < by, "the node does not serve");
    }
    for service in ["", "verdict.v1.Transactions"] {
        let reply = health.check(HealthCheckRequest { service: service.to_owned() }).await.unwrap();
        assert_eq!(reply.into_inner().status, SERVING, "{service:?}");
    }
    let unknown = health.check(HealthCheckRequest { service: "nothing".to_owned() }).await.unwrap_err();
    assert_eq!(unknown.code(), tonic::Code::NotFound);

    let mut names = Vec::new();
    let request = v1::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(v1::server_reflection_request::MessageRequest::ListServices(String::new())),
    };
    let replies = ServerReflectionClient::new(node.channel().await)
        .server_reflection_info(tokio_stream::once(request))
        .await
        .unwrap();
    if let Some(v1::server_reflection_response::MessageResponse::ListServicesResponse(list)) =
        replies.into_inner().message().await.unwrap().unwrap().message_response
    {
        names.extend(list.service.into_iter().map(|service| service.name));
    }
    for service in ["Transactions", "Branches", "Operator"] {
        assert!(names.contains(&format!("verdict.v1.{service}")), "{names:?}");
    }

    let request = v1alpha::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(v1alpha::server_reflection_request::MessageRequest::FileContainingSymbol(
            "verdict.v1.Transactions".to_owned(),
        )),
    };
    let replies =
        AlphaClient::new(node.channel().await).server_reflection_info(tokio_stream::once(request)).await.unwrap();
    let reply = replies.into_inner().message().await.unwrap().unwrap().message_response;
    assert!(
        matches!(reply, Some(v1alpha::server_reflection_response::MessageResponse::FileDescriptorResponse(_))),
        "{reply:?}"
    );
}

#[test]
fn watch_prints_each_event_as_a_line() {
    let node = Node::start();
    // The first lines of `verdict tx watch`, which does not end by itself.
    let watch = |arguments: &[&str], count: usize| -> Vec<String> {
        let node = ["--node", &node.address, "--timeout", "2s"];
        let mut watch = verdict(["tx", "watch"]).args(arguments).args(node).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(watch.stdout.take().unwrap()).lines().take(count).map(Result::unwrap).collect();
        watch.kill().unwrap();
        watch.wait().unwrap();
        lines
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let xid = runtime.block_on(async {
        let begun = node.client().begin(Duration::from_secs(60)).await.unwrap();
        _ = begun.rollback("changed my mind").await.unwrap();
        begun.xid().to_string()
    });
    let lines = watch(&["--after", "0", "-o", "json"], 3);
    let views: Vec<Value> = lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(views.iter().all(|view| view["event"] == "transition" && view["xid"] == xid), "{views:?}");
    assert_eq!(views.iter().map(|view| &view["step"]).collect::<Vec<_>>(), ["BEGUN", "DECIDED", "ENDED"]);
    assert!(views[1]["outcome"] == "ABORTED" && views[1]["reason"]["code"] == "ROLLBACK", "{views:?}");
    assert!(views[1]["index"] == views[2]["index"] && views[2]["number"] == 2, "{views:?}");
    let next: Value = serde_json::from_str(&watch(&["-o", "json"], 1)[0]).unwrap();
    assert_eq!(next, serde_json::json!({ "event": "mark", "index": views[2]["index"] }));

    let lines = watch(&["--after", "0", "--outcome", "aborted"], 1);
    assert!(lines[0].contains(&xid) && lines[0].contains("DECIDED") && lines[0].contains("changed my mind"));
    for arguments in [&["nonsense"][..], &["--after", "-1"], &["--resource", "No!"]] {
        let output = node.run(&[&["tx", "watch"], arguments].concat());
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {}", stderr(&output));
    }
}
