//! Backups and restores of real nodes, with the commands of docs/backup.md.

mod drill;

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    process::{Command, Output},
    sync::Arc,
    time::Duration,
};

use verdict_client::{
    BranchId, CallError, Instruction, OperatorNote, Outcome, Resolution, State, WatchEvent, WatchQuery, with_causes,
};
use verdict_participant::{Participants, ResourceManager};

use crate::support::{Cluster, MAX_WAIT, commit, http, name, stderr, stdout, verdict};

/// The number of the restored node.
const NEW: u64 = 4;

fn succeeded(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    stdout(output)
}

fn assert_refused(output: &Output, text: &str) {
    assert!(!output.status.success() && stderr(output).contains(text), "{text}: {output:?}");
}

impl Cluster {
    pub(crate) fn backup_file(&self) -> String {
        self.config(1).with_file_name("backup").display().to_string()
    }

    /// Runs a command whose arguments contain no spaces.
    fn admin_command(&self, command: &str) -> Output {
        let nodes: Vec<&str> = self.nodes.values().map(String::as_str).collect();
        verdict(command.split(' ')).args(["--node", &nodes.join(","), "--timeout", "20s"]).output().unwrap()
    }

    /// Restores as this node, at the addresses of the first one.
    fn restore_as(&self, node: u64) -> Output {
        let old = fs::read_to_string(self.config(1)).unwrap();
        let resources = &old[old.find("[resources]").unwrap()..];
        let (address, http, data) = (self.nodes.values().next().unwrap(), &self.http[&1], self.data_folder(NEW));
        let config = format!(
            "cluster = \"test\"\nnode = {node}\ndata = {data:?}\nhttp = {http:?}\njoin = [{address:?}]\n\
             [nodes]\n{node} = {address:?}\n{resources}"
        );
        fs::write(self.config(NEW), config).unwrap();
        verdict(["restore", &self.backup_file(), "--config"]).arg(self.config(NEW)).output().unwrap()
    }

    pub(crate) async fn start_restored(&mut self) {
        assert!(succeeded(&self.restore_as(NEW)).contains("Next: run `verdict serve"));
        self.nodes = [(NEW, self.nodes.pop_first().unwrap().1)].into();
        self.start_node(NEW);
        self.leader().await;
        assert!(succeeded(&self.admin_command("restore status")).contains("verdict restore finish"));
        assert_refused(&self.admin_command("tx thaw"), "paused");
        succeeded(&self.admin_command("restore resume"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_branch_of_a_commit_after_the_backup_waits_and_is_shown() {
    let mut cluster = Cluster::start().await;
    succeeded(&cluster.admin_command(&format!("backup {}", cluster.backup_file())));
    cluster.control("wallet").fail_commits(true);
    let mut booking = cluster.client().transaction();
    let [seats, wallet] = ["seats", "wallet"].map(|resource| booking.add(name(resource), "1".into()).unwrap());
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    cluster.wait_until_confirmed(&[("seats", seats)]).await;
    cluster.kill_nodes();
    cluster.start_restored().await;
    cluster.control("wallet").fail_commits(false);

    let (client, xid) = (cluster.client().with_deadline(MAX_WAIT), booking.xid());
    assert!(matches!(client.inquire(wallet, Duration::from_secs(86_400)).await, Ok(Instruction::Wait { .. })));
    let rollback = client.with_deadline(Duration::from_secs(1)).resume(xid).rollback("gave up").await;
    assert!(matches!(rollback, Err(CallError::Unknown { .. })), "{rollback:?}");
    let note = OperatorNote { who: "ada".to_owned(), why: "stuck".to_owned() };
    let (impatient, abort) = (client.with_deadline(Duration::from_secs(3)), Resolution::Decide(Outcome::Aborted));
    let by_hand = with_causes(&impatient.resolve_unchanged(xid, abort, note, true, 0).await.unwrap_err());
    assert!(by_hand.contains("FROZEN"), "{by_hand}");
    assert_eq!(client.get(xid).await.unwrap().state, State::Voting);
    let tenant = cluster.client_with(&cluster.create_tenants(["shop"])[0]);
    assert_eq!(tenant.get(xid).await.unwrap().state, State::Voting, "it may be the tenant's");
    let (page, frozen) = (|request| http(&cluster.http[&1], request, &[], "").body, "1 transaction is frozen");
    cluster.wait_for("the doctor", |it| stdout(&it.admin_command("doctor")).contains(frozen)).await;
    cluster.wait_for("the console", |_| page("GET /").contains(frozen)).await;
    assert!(page("GET /metrics").contains("verdict_frozen_transactions 1"));

    assert!(succeeded(&cluster.admin_command(&format!("tx show {xid}"))).contains("state        FROZEN"));
    assert_refused(&cluster.admin_command(&format!("tx thaw {xid} --outcome aborted --force")), "never changes");

    assert_refused(&cluster.admin_command("restore release"), "--force");
    succeeded(&cluster.admin_command("restore release --force"));
    assert_refused(&cluster.admin_command("restore close"), "still frozen");
    assert_refused(&cluster.admin_command(&format!("tx thaw {xid} --outcome committed")), "--force");
    succeeded(&cluster.admin_command(&format!("tx thaw {xid} --outcome committed --force")));
    let decision = tenant.get(xid).await.unwrap().decision.unwrap();
    assert_eq!((decision.outcome, decision.reason), (Outcome::Committed, None));
    cluster.wait_until_confirmed(&[("wallet", wallet)]).await;
    cluster.check_confirmed_once(&[("seats", seats), ("wallet", wallet)]);
    cluster.control("tickets").set_down(true);
    assert_refused(&cluster.admin_command("restore close"), "--write-off tickets");
    succeeded(&cluster.admin_command("restore close --write-off tickets"));
    succeeded(&cluster.admin_command("tx commit seats=2"));
    succeeded(&cluster.admin_command("tx saga seats=3"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vote_that_only_the_survivor_has_decides_nothing() {
    let mut cluster = Cluster::start().await;
    let survivor = cluster.leader().await;
    let client = cluster.client_of(survivor);
    cluster.control("seats").prepare.close();
    let mut booking = client.transaction();
    let xid = booking.add(name("seats"), "1".into()).unwrap().xid;
    let commit = tokio::spawn(async move { booking.commit().await });
    cluster.wait_for_state(xid, State::Voting).await;
    let before = cluster.last_index().await;
    cluster.all_but(survivor).into_iter().for_each(|node| cluster.kill(node));
    cluster.control("seats").prepare.open();
    cluster
        .wait_until("the vote is appended", async || {
            client.cluster_status().await.is_ok_and(|it| it.last_index > before)
        })
        .await;
    commit.abort();
    cluster.stop(survivor).await;

    let (file, data) = (cluster.backup_file(), cluster.data_folder(survivor));
    let report =
        succeeded(&cluster.admin_command(&format!("backup {file} --data {} --number {survivor}", data.display())));
    assert!(report.contains(&format!("{xid}:1 voted Prepared")), "{report}");
    cluster.start_restored().await;
    assert_eq!(cluster.client().get(xid).await.unwrap().state, State::Voting);
    succeeded(&cluster.admin_command(&format!("tx thaw {xid} --outcome aborted --force")));
    cluster.wait_for("the rollback", |it| it.runs("seats", xid, 1) == (1, 1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_restore_overwrites_nothing_and_each_one_is_a_new_incarnation_full_tier() {
    let mut cluster = Cluster::start().await;
    let token = succeeded(&cluster.admin_command("token create till --role client"));
    let file = cluster.backup_file();
    succeeded(&cluster.admin_command(&format!("backup {file}")));
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o077, 0);
    assert_refused(&cluster.admin_command(&format!("backup {file}")), "exists already");
    assert_refused(&cluster.admin_command("restore resume"), "never restored");
    assert_refused(&cluster.restore_as(NEW), "still runs");
    let mut last_index = cluster.last_index().await;
    cluster.kill_nodes();

    let whole = fs::read(&file).unwrap();
    fs::write(&file, &whole[..whole.len() - 1]).unwrap();
    assert_refused(&cluster.admin_command(&format!("restore --check {file}")), "damaged or incomplete");
    assert_refused(&cluster.restore_as(NEW), "damaged or incomplete");
    assert!(!cluster.data_folder(NEW).exists());
    fs::write(&file, whole).unwrap();
    succeeded(&cluster.admin_command(&format!("restore --check {file}")));
    assert_refused(&cluster.restore_as(2), "retired");
    let config =
        fs::read_to_string(cluster.config(NEW)).unwrap().replace("node = 2", "node = 4").replace("\n2 = ", "\n4 = ");
    for (config, flags, problem) in [
        (config.replace("join =", "# join ="), &[][..], "join"),
        (config.clone(), &["--stopped-at", "2020-01-01T00:00:00Z"], "before the backup"),
        (config.clone(), &["--stopped-at", "2999-01-01T00:00:00Z"], "in the future"),
    ] {
        fs::write(cluster.config(NEW), config).unwrap();
        assert_refused(
            &verdict(["restore", &file, "--config"]).arg(cluster.config(NEW)).args(flags).output().unwrap(),
            problem,
        );
    }

    // The limit kills the restore at its first large file.
    succeeded(&cluster.restore_as(NEW));
    fs::remove_dir_all(cluster.data_folder(NEW)).unwrap();
    let limited = ["-c", "ulimit -c 0; ulimit -f 32; exec \"$@\"", "sh", env!("CARGO_BIN_EXE_verdict")];
    let killed = Command::new("sh")
        .env_clear()
        .args(limited)
        .args(["restore", &file, "--config"])
        .arg(cluster.config(NEW))
        .output();
    assert!(!killed.unwrap().status.success());
    assert!(fs::read_dir(cluster.data_folder(NEW)).is_ok_and(|files| files.count() > 0), "it has not begun");
    assert_refused(&verdict(["serve", "--config"]).arg(cluster.config(NEW)).output().unwrap(), "was interrupted");
    fs::remove_dir_all(cluster.data_folder(NEW)).unwrap();

    for _ in 0..2 {
        cluster.start_restored().await;
        assert!(cluster.client().cluster_status().await.unwrap().incarnation > last_index);
        assert_refused(&cluster.admin_command(&format!("cluster status --token {}", token.trim())), "not valid");
        let mut watch = cluster.client().watch(WatchQuery { after: Some(last_index), ..WatchQuery::default() });
        assert!(matches!(watch.next().await, Ok(WatchEvent::Gap { .. })));
        last_index = cluster.last_index().await;
        cluster.kill(NEW);
        assert_refused(&cluster.restore_as(NEW), "not empty");
        fs::remove_dir_all(cluster.data_folder(NEW)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_branch_that_two_resources_with_one_table_list_is_thawed_at_the_named_one() {
    let mut cluster = Cluster::start_by_stream(&["seats"], &["wallet"]).await;
    let shared: Arc<dyn ResourceManager> = Arc::new(cluster.participants["seats"].open());
    let mut wallet = Participants::start([(name("wallet"), shared)], cluster.client(), Default::default());
    wallet.attach();
    succeeded(&cluster.admin_command(&format!("backup {}", cluster.backup_file())));
    cluster.control("seats").fail_commits(true);
    let xid = commit(cluster.client().transaction(), &["seats"], "1").await.xid;
    cluster.kill_nodes();
    cluster.start_restored().await;
    cluster.control("seats").fail_commits(false);
    let both_list_it = |it: &Cluster| {
        let thawed = it.admin_command(&format!("tx thaw {xid} --outcome committed --force"));
        assert!(!thawed.status.success(), "{thawed:?}");
        stderr(&thawed).contains("name its own with --branch")
    };
    cluster.wait_for("both are attached", both_list_it).await;
    succeeded(&cluster.admin_command(&format!("tx thaw {xid} --outcome committed --force --branch 1=seats")));
    cluster.wait_until_confirmed(&[("seats", BranchId { xid, number: 1 })]).await;
}
