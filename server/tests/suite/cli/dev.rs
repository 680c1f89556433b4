//! `verdict dev`, and `verdict tx commit` against it.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::Path,
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use verdict_client::{Options, Verdict};
use verdict_testkit::postgres::PostgresServer;

use crate::{
    cli::demo::{processes, wait_for},
    support::{WebService, free_addresses, stderr, stdout, verdict},
};

struct Dev {
    process: Child,
    port: u16,
    /// What it prints.
    lines: Vec<String>,
}

impl Dev {
    /// Starts `verdict dev`, and waits until it has printed its last line.
    fn start(folder: &Path, arguments: &[&str]) -> Self {
        Self::start_with(folder, arguments, &[])
    }

    fn start_with(folder: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> Self {
        let port = first_port();
        let mut command = verdict(["dev", "--port", &port.to_string()]);
        command.envs(variables.iter().copied());
        let mut process = command.args(arguments).env("TMPDIR", folder).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = Vec::new();
        for line in BufReader::new(process.stdout.take().unwrap()).lines() {
            lines.push(line.unwrap());
            if lines.last().unwrap().ends_with("tx history") {
                break;
            }
        }
        Self { process, port, lines }
    }

    /// Runs a command after the first line that was printed, in a shell.
    fn run(&self, command: &str) -> Output {
        Command::new("/bin/sh").arg("-c").arg(format!("{}\n{command}", self.lines[0])).env_clear().output().unwrap()
    }

    fn commit(&self, branches: &str) -> Output {
        self.run(&format!("'{}' tx commit {branches}", env!("CARGO_BIN_EXE_verdict")))
    }

    /// Presses Ctrl-C, and returns the exit code.
    fn interrupt(mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.process), Signal::INT).unwrap();
        self.process.wait().unwrap().code()
    }
}

/// After a failed assertion. Its processes end with it.
impl Drop for Dev {
    fn drop(&mut self) {
        drop(self.process.kill());
    }
}

/// The first of nine free ports in a row.
fn first_port() -> u16 {
    loop {
        let addresses = free_addresses(9);
        let port = |address: &String| address.rsplit_once(':').unwrap().1.parse::<u16>().unwrap();
        let (first, last) = (port(&addresses[0]), port(&addresses[8]));
        if last == first + 8 {
            return first;
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn the_printed_commands_work_and_ctrl_c_ends_all_processes() {
    let folder = tempfile::tempdir().unwrap();
    let dev = Dev::start(folder.path(), &[]);
    let commands: Vec<&str> = dev.lines.iter().filter_map(|line| line.strip_prefix("  ")).collect();
    assert_eq!(commands.len(), 3, "{:?}", dev.lines);

    let committed = dev.run(commands[0]);
    assert!(committed.status.success() && stdout(&committed).starts_with("COMMITTED "), "{}", stderr(&committed));
    let refused = dev.run(commands[1]);
    assert_eq!(refused.status.code(), Some(1), "{}", stderr(&refused));
    assert!(stdout(&refused).starts_with("ABORTED ") && stdout(&refused).contains("alice has 220.00"));
    // Each node adds ended transactions to its history a moment later.
    wait_for("the history has both transactions", || {
        let history = stdout(&dev.run(commands[2]));
        history.contains("COMMITTED") && history.contains("BALANCE_TOO_LOW")
    });

    let again = dev.run(commands[0]);
    assert!(again.status.code() == Some(1) && stdout(&again).contains("bus 42, seat 7 is sold out"));
    wait_for("the refused booking has returned its seat", || {
        dev.commit(r#"seats="bus 42, seat 8" tickets="bob, bus 42, seat 8""#).status.success()
    });

    let second = verdict(["dev", "--port", &dev.port.to_string()]).output().unwrap();
    assert_eq!(second.status.code(), Some(1));
    assert!(stderr(&second).contains(&format!("127.0.0.1:{}: stop the program", dev.port)), "{}", stderr(&second));

    assert_eq!(processes(folder.path()).len(), 6, "three nodes, three participants");
    assert_eq!(dev.interrupt(), Some(0));
    assert_eq!(processes(folder.path()), [""; 0]);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0, "the temporary folder is deleted");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn a_killed_node_is_started_again_and_kept_data_is_used_at_the_next_start() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let arguments = ["--data", data.to_str().unwrap()];
    let dev = Dev::start(folder.path(), &arguments);
    let seat = r#"seats="bus 42, seat 7""#;
    assert!(dev.commit(seat).status.success());

    let second = verdict(["dev", "--port", &first_port().to_string()]).args(arguments).output().unwrap();
    assert!(stderr(&second).contains("another `verdict dev` uses this folder"), "{}", stderr(&second));

    let log = || fs::read_to_string(data.join("node-2.log")).unwrap().matches("listening").count();
    assert_eq!(log(), 1);
    kill_process(node_2(&data), Signal::KILL).unwrap();
    wait_for("node 2 is started again", || log() == 2);
    assert_eq!(dev.interrupt(), Some(0));

    let dev = Dev::start(folder.path(), &arguments);
    assert!(stdout(&dev.commit(seat)).contains("sold out"));
    assert_eq!(dev.interrupt(), Some(0));

    let other = verdict(["dev", "--port", &first_port().to_string(), "--data"]).arg(folder.path()).output().unwrap();
    assert!(other.status.code() == Some(2) && stderr(&other).contains("is not empty"), "{}", stderr(&other));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn web_services_come_from_a_file_whose_paths_start_at_its_folder() {
    let (folder, service) = (tempfile::tempdir().unwrap(), WebService::start().await);
    let file = folder.path().join("services.toml").display().to_string();
    fs::write(folder.path().join("token"), "Bearer 7").unwrap();
    fs::write(&file, format!("\u{feff}{}header_files.authorization = 'token'\r\n", service.table("pay"))).unwrap();
    for (arguments, hint) in [
        (&["--resource", "pay=web"][..], "use --web FILE"),
        (&["--web", "/nowhere.toml"], "/nowhere.toml: No such file"),
        (&["--web", &file, "--resource", "pay=signal"], "two resources have the name pay"),
    ] {
        let refused = verdict(["dev"]).args(arguments).output().unwrap();
        assert!(refused.status.code() == Some(2) && stderr(&refused).contains(hint), "{}", stderr(&refused));
    }
    let dev = Dev::start(folder.path(), &["--web", &file]);
    let saga = dev.run(&format!("'{}' tx saga pay={{}}", env!("CARGO_BIN_EXE_verdict")));
    assert_eq!(dev.interrupt(), Some(0));
    assert!(stdout(&saga).starts_with("COMMITTED "), "{}", stderr(&saga));
    assert_eq!(service.seen()[0].headers["authorization"], "Bearer 7");
}

#[test]
#[ignore = "needs the program `script`"]
fn it_runs_in_the_background_of_a_terminal() {
    let folder = tempfile::tempdir().unwrap();
    let job = format!("'{}' dev --port {} >log", env!("CARGO_BIN_EXE_verdict"), first_port());
    let wait = "timeout 60 sh -c 'until grep -q history log; do sleep 0.1; done'";
    fs::write(folder.path().join("job"), format!("set -m\n{job} &\n{wait}\nkill %1\nwait\n")).unwrap();
    // `script` gives the shell a terminal.
    let mut script = Command::new("script");
    let mut terminal =
        script.args(["-qc", "bash job", "/dev/null"]).current_dir(&folder).stdin(Stdio::piped()).spawn().unwrap();
    let _open = terminal.stdin.take();
    terminal.wait().unwrap();
    assert!(fs::read_to_string(folder.path().join("log")).unwrap().contains("tx history"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn it_warns_of_a_database_that_cannot_prepare() {
    let (server, port) = (PostgresServer::start(&["max_prepared_transactions=0"]).await, first_port());
    let resource = format!("bank=postgres://postgres@127.0.0.1:{}/postgres", server.port);
    let mut command = verdict(["dev", "--port", &port.to_string(), "--resource", &resource]);
    let mut dev = Dev { process: command.stderr(Stdio::piped()).spawn().unwrap(), port, lines: Vec::new() };
    let mut warnings = BufReader::new(dev.process.stderr.take().unwrap()).lines();
    assert!(warnings.any(|line| line.unwrap().contains("bank: max_prepared_transactions is 0")));
    assert_eq!(dev.interrupt(), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn its_data_stays_while_a_branch_is_prepared() {
    let (server, folder) =
        (PostgresServer::start(&["max_prepared_transactions=60"]).await, tempfile::tempdir().unwrap());
    let resource = format!("bank=postgres://postgres@127.0.0.1:{}/postgres", server.port);
    let dev = Dev::start(folder.path(), &["--resource", &resource]);
    let verdict = Verdict::new(Options::new([format!("127.0.0.1:{}", dev.port)])).unwrap();
    let transaction = verdict.begin(Duration::from_secs(60)).await.unwrap();
    // A follower may not have applied the first entries yet.
    let cluster = async {
        loop {
            match verdict.cluster_status().await.unwrap().cluster {
                Some(cluster) => break hex::encode(cluster.0),
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    let cluster = tokio::time::timeout(Duration::from_secs(60), cluster).await.expect("a node knows the cluster's id");
    let prepare = format!("BEGIN; PREPARE TRANSACTION 'verdict:{cluster}:{}:1'", transaction.xid());
    server.superuser("postgres").await.batch_execute(&prepare).await.unwrap();
    assert_eq!(dev.interrupt(), Some(0));

    let kept = fs::read_dir(folder.path()).unwrap().next().expect("the folder is kept").unwrap().path();
    let dev = Dev::start(folder.path(), &["--resource", &resource, "--data", kept.to_str().unwrap()]);
    let cancel = format!("'{}' tx cancel {}", env!("CARGO_BIN_EXE_verdict"), transaction.xid());
    drop(transaction);
    assert!(dev.run(&cancel).status.success());
    server.wait_for_row("SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_prepared_xacts)").await;
    assert_eq!(dev.interrupt(), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn no_command_line_shows_a_password() {
    let (mut server, folder) = (PostgresServer::start_with_tls(&[]).await, tempfile::tempdir().unwrap());
    let roles = "ALTER ROLE app PASSWORD 'quince&1'; CREATE ROLE other LOGIN PASSWORD 'quince2'";
    server.superuser("postgres").await.batch_execute(roles).await.unwrap();
    let rules = "hostssl all postgres all trust\nhostssl all all all scram-sha-256\n";
    fs::write(server.file("hba.conf"), rules).unwrap();
    server.kill();
    server.start_again().await;
    let url = |login: &str, name: &str| {
        format!("postgresql://{login}@127.0.0.1:{}/postgres?application_name={name}", server.port)
    };
    let [plain, secret] = [format!("a={}", url("app", "a")), format!("--resource=b={}", url("other:quince2", "b"))];
    let variables = [("PGPASSWORD", "quince&1"), ("VERDICT_DATABASES__C__DSN", &url("other:quince2", "c"))];
    let dev = Dev::start_with(folder.path(), &["--resource", &plain, &secret, "--resource", "c=postgres"], &variables);
    for name in ["a", "b", "c"] {
        server.wait_for_row(&format!("SELECT 1 FROM pg_stat_activity WHERE application_name = '{name}'")).await;
    }
    let own = fs::read_to_string(format!("/proc/{}/cmdline", dev.process.id())).unwrap();
    for line in processes(folder.path()).into_iter().chain([own]) {
        assert!(!line.contains("quince"), "{line}");
    }
    assert_eq!(dev.interrupt(), Some(0));
}

fn node_2(data: &Path) -> Pid {
    let config = data.join("node-2.toml");
    let runs = |id: &i32| {
        let command = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&command).contains(config.to_str().unwrap())
    };
    let ids = fs::read_dir("/proc").unwrap().filter_map(|entry| entry.unwrap().file_name().to_str()?.parse().ok());
    Pid::from_raw(ids.into_iter().find(runs).unwrap()).unwrap()
}

#[test]
fn a_resource_replaces_the_demo_participant_with_its_name() {
    let folder = tempfile::tempdir().unwrap();
    let dev = Dev::start(folder.path(), &["--resource", "wallet=stream"]);
    let listed = stdout(&dev.run(dev.lines.iter().find_map(|line| line.strip_prefix("  ")).unwrap()));
    let unserved = stdout(&dev.commit(r#"--vote-timeout 1s wallet="alice, 30.00""#));
    let booked = dev.commit(r#"seats="bus 42, seat 7""#);
    assert_eq!(dev.interrupt(), Some(0));
    assert!(listed.contains("wallet"), "{listed}");
    assert!(unserved.starts_with("ABORTED "), "{unserved}");
    assert!(booked.status.success(), "{}", stderr(&booked));
}
