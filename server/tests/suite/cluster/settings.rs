//! Settings of the cluster that are changed while it runs: resources, tokens, tenants, and callers that are blocked.

use std::{fs, time::Duration};

use tokio::time::{Instant, sleep};
use verdict_client::{BeginOnce, Options, Outcome, RefusalCode, State, Verdict, tls::Trust};

use crate::support::{Cluster, MAX_WAIT, Shop, name, stderr, stdout, verdict};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resource_is_added_and_removed_without_a_restart() {
    let mut cluster = Cluster::start_by_stream(&["seats", "wallet"], &["tickets"]).await;
    let leader = cluster.leader().await;
    cluster.wait_until_attached(leader).await;
    let follower = cluster.all_but(leader)[0];
    let run = |cluster: &Cluster, arguments: &[&str]| cluster.run(follower, arguments);
    let removed = run(&cluster, &["resource", "remove", "wallet", "--reason", "it moves"]);
    assert!(removed.status.success(), "{}", stderr(&removed));
    assert!(stdout(&removed).contains("resources.wallet: \"stream\" is removed"), "{}", stdout(&removed));
    let commit = async |cluster: &Cluster, resource: &str| {
        let mut booking = cluster.client().with_deadline(Duration::from_secs(20)).transaction();
        booking.add(name(resource), "one".into()).unwrap();
        booking.commit().await
    };
    let refused = commit(&cluster, "wallet").await.unwrap_err();
    assert!(refused.to_string().contains("there is no resource wallet"), "{refused}");
    assert_eq!(commit(&cluster, "seats").await.unwrap().outcome, Outcome::Committed);

    assert!(run(&cluster, &["resource", "add", "wallet", "stream"]).status.success());
    // The participant connects again by itself.
    assert_eq!(commit(&cluster, "wallet").await.unwrap().outcome, Outcome::Committed);
    // 0.0.0.0 stands for another machine, but a connection to it would stay on this one.
    for (address, problem) in [("ftp://127.0.0.1:1", "is no address"), ("http://0.0.0.0:1", "insecure = true")] {
        let refused = run(&cluster, &["resource", "add", "hotel", address]);
        assert!(stderr(&refused).contains(problem), "{}", stderr(&refused));
    }

    // A transaction needs its resource until it is settled.
    let mut waiting = cluster.client().transaction();
    waiting.enlist(name("tickets"), "one".into()).await.unwrap();
    let refused = run(&cluster, &["resource", "remove", "tickets"]);
    assert!(stderr(&refused).contains("1 branches at resource tickets are unsettled"), "{}", stderr(&refused));

    cluster.kill_nodes();
    cluster.start_nodes();
    cluster.leader().await;
    let audit = stdout(&run(&cluster, &["audit", "-o", "json"]));
    assert!(audit.contains("it moves") && audit.contains("is removed"), "{audit}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_changes_settings_after_its_differences_were_shown() {
    let cluster = Cluster::start().await;
    let file = cluster.config(1).with_file_name("cluster.toml");
    let file_name = file.to_str().unwrap();
    let shown = cluster.run(1, &["settings", "show"]);
    fs::write(&file, stdout(&shown).replace("keys = 1000000000", "keys = 77")).unwrap();
    let preview = stdout(&cluster.run(1, &["apply", "-f", file_name, "--dry-run"]));
    assert_eq!(preview.trim(), "limits.keys: 1000000000 is now 77");
    // Nobody is there to be asked.
    let unasked = cluster.run(1, &["apply", "-f", file_name]);
    assert!(stderr(&unasked).contains("add --yes"), "{}", stderr(&unasked));
    let applied = cluster.run(1, &["apply", "-f", file_name, "--yes", "--by", "ada", "--reason", "less is enough"]);
    assert!(applied.status.success(), "{}", stderr(&applied));
    assert_eq!(stdout(&cluster.run(1, &["apply", "-f", file_name, "--yes"])).trim(), "nothing changes");
    let audit = stdout(&cluster.run(2, &["audit"]));
    assert!(audit.contains("ada") && audit.contains("less is enough"), "{audit}");
}

/// What the settings withdraw ends at once, and nothing else does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_client_and_a_revoked_token_lose_their_rights_at_once() {
    let shop = Shop::open().await;
    let (blocked, other) =
        (shop.connect(shop.create("client", "old")), shop.connect(shop.create("client", "checkout")));
    blocked.cluster_status().await.unwrap();
    let mut transitions = other.watch(verdict_client::WatchQuery::default());
    fs::write(shop.path("cluster.toml"), "blocked = [\"client/old\"]").unwrap();
    let applied = shop.as_admin(&["apply", "--yes", "-f", shop.path("cluster.toml").to_str().unwrap()]);
    assert!(applied.status.success(), "{}", stderr(&applied));
    let by = Instant::now() + Duration::from_secs(5);
    while blocked.with_deadline(Duration::from_millis(500)).cluster_status().await.is_ok() {
        assert!(Instant::now() < by, "it is still served");
        sleep(Duration::from_millis(50)).await;
    }
    let mut booking = other.transaction();
    booking.add(name("seats"), "".into()).unwrap();
    let _seats = shop.attach(&["seats"]).await;
    assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
    drop(transitions.next().await.unwrap());

    // A token has the rights of its role, at each node.
    let token = stdout(&shop.as_admin(&["token", "create", "anna", "--role", "reader"])).trim().to_owned();
    let run = |node: &str, token: &str, arguments: &[&str]| {
        let mut command = verdict(arguments);
        command.env("VERDICT_CA", shop.path("ca.pem")).env("VERDICT_SERVER_NAME", "nodes.shop");
        command.args(["--timeout", "2s", "--node", node]).env("VERDICT_TOKEN", token).output().unwrap()
    };
    for node in &shop.nodes {
        let status = run(node, &token, &["settings", "show"]);
        assert!(status.status.success(), "{}", stderr(&status));
        let refused = run(node, &token, &["cluster", "transfer-leader"]);
        assert!(stderr(&refused).contains("reader anna may not call Operator/TransferLeader"), "{}", stderr(&refused));
        let wrong = run(node, &format!("{token}0"), &["cluster", "status"]);
        assert!(stderr(&wrong).contains("the token is not valid"), "{}", stderr(&wrong));
    }
    let trust = Trust::load(&shop.path("ca.pem"), "shop").unwrap();
    let anonymous = Verdict::new(Options { connector: trust.into(), ..Options::new(&shop.nodes) }).unwrap();
    let refused = anonymous.cluster_status().await.unwrap_err();
    assert!(refused.to_string().contains("needs a certificate or a token"), "{refused}");
    assert!(shop.as_admin(&["token", "revoke", "anna"]).status.success());
    let revoked = run(&shop.nodes[0], &token, &["cluster", "status"]);
    assert!(!revoked.status.success(), "{}", stdout(&revoked));
    assert!(stdout(&shop.as_admin(&["audit"])).contains("admin admin"));
}

/// A tenant at its quota still reads and ends its transactions, and takes no room from others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_do_not_see_each_other_and_have_quotas() {
    let shop = Shop::open().await;
    let _participants = shop.attach(&["seats", "wallet"]).await;
    let (checkout, bank) =
        (shop.connect(shop.create("client", "checkout")), shop.connect(shop.create("client", "teller")));
    let tenants = "[tenants.shop]\nclients = [\"checkout\"]\nresources = [\"seats\"]\nopen = 2\n[tenants.bank]\nclients = [\"teller\"]\ncalls_per_second = 2\n";
    fs::write(shop.path("cluster.toml"), tenants).unwrap();
    let applied = shop.as_admin(&["apply", "--yes", "-f", shop.path("cluster.toml").to_str().unwrap()]);
    assert!(applied.status.success(), "{}", stderr(&applied));

    let begin = async |client: &Verdict| match client.begin_once("order 7", Duration::from_secs(60)).await.unwrap() {
        BeginOnce::Started(transaction) => transaction,
        BeginOnce::Existing(status) => panic!("the key belongs to {status:?}"),
    };
    let (mut of_shop, of_bank) = (begin(&checkout).await, begin(&bank).await);
    // Another tenant's transaction looks as if it did not exist.
    assert_eq!(bank.get(of_shop.xid()).await.unwrap().state, State::Unknown);
    let foreign = bank.resume(of_shop.xid()).rollback("a guess").await.unwrap_err();
    assert_eq!(foreign.code(), Some(RefusalCode::UnknownTransaction), "{foreign}");
    let listed = bank.list(verdict_client::ListQuery::default()).await.unwrap().transactions;
    assert_eq!(listed.iter().map(|open| open.xid).collect::<Vec<_>>(), [of_bank.xid()]);
    let mut booking = bank.transaction();
    booking.add(name("seats"), "".into()).unwrap();
    let refused = booking.commit().await.unwrap_err();
    assert!(refused.to_string().contains("there is no resource seats"), "{refused}");
    let refused =
        bank.check_database(&name("seats"), "", "", "", verdict_client::AgentPlace::Participant).await.unwrap_err();
    assert_eq!(refused.code(), Some(RefusalCode::UnknownResource), "{refused}");
    checkout.check_database(&name("seats"), "", "", "", verdict_client::AgentPlace::Participant).await.unwrap();

    let quick = checkout.with_deadline(Duration::from_secs(1));
    quick.begin(Duration::from_secs(60)).await.unwrap();
    // On a slow machine an attempt may get no reply in time.
    let by = Instant::now() + MAX_WAIT;
    loop {
        let full = quick.begin(Duration::from_secs(60)).await.unwrap_err();
        if full.to_string().contains("open transactions of tenant shop are limited to 2") {
            break;
        }
        assert!(Instant::now() < by, "{full}");
    }
    let began = Instant::now();
    for _ in 0..5 {
        bank.begin(Duration::from_secs(60)).await.unwrap();
    }
    assert!(began.elapsed() >= Duration::from_secs(1), "the client waits for its quota of two calls a second");
    assert_eq!(quick.get(of_shop.xid()).await.unwrap().state, State::Active);
    of_shop.add(name("seats"), "".into()).unwrap();
    assert_eq!(of_shop.commit().await.unwrap().outcome, Outcome::Committed);
    let by = Instant::now() + MAX_WAIT;
    while quick.begin(Duration::from_secs(60)).await.is_err() {
        assert!(Instant::now() < by, "there is no room after the commit");
    }
    // Operators see all.
    assert!(stdout(&shop.as_admin(&["tx", "show", &of_bank.xid().to_string()])).contains("ACTIVE"));
}

/// After everything has expired, each node names the file and the date; with new certificates nothing is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_goes_on_after_its_certificates_have_expired() {
    let mut shop = Shop::open().await;
    let client = shop.connect(shop.create("client", "checkout"));
    let xid = {
        let _seats = shop.attach(&["seats"]).await;
        let mut booking = client.transaction();
        booking.add(name("seats"), "".into()).unwrap();
        assert_eq!(booking.commit().await.unwrap().outcome, Outcome::Committed);
        booking.xid().to_string()
    };
    shop.kill();
    let create = |role: &str, owner: &str, valid: &str| {
        let created =
            verdict(["certs", "create", role, owner, "--valid", valid, "--folder"]).arg(shop.path("")).output();
        assert!(created.as_ref().unwrap().status.success(), "{}", stderr(&created.unwrap()));
    };
    create("admin", "admin", "1s");
    for node in ["1", "2", "3"] {
        create("node", node, "1s");
    }
    sleep(Duration::from_secs(2)).await;
    for node in 1..=3 {
        let config = shop.path(&format!("node-{node}/node.toml"));
        let started = verdict(["serve", "--config"]).arg(config).output().unwrap();
        let error = stderr(&started);
        assert!(error.contains(&format!("node-{node}/node.pem")) && error.contains("valid only until 20"), "{error}");
    }
    create("admin", "admin", "90d");
    for node in ["1", "2", "3"] {
        create("node", node, "90d");
    }
    shop.start().await;
    let shown = shop.as_admin(&["tx", "show", &xid]);
    assert!(stdout(&shown).to_lowercase().contains("committed"), "{}{}", stdout(&shown), stderr(&shown));
}
