//! A read fails although nothing has announced it, as when a bucket leaves memory after the prefetch.

use std::collections::BTreeMap;

use futures_util::FutureExt as _;
use verdict_client::SystemClock;
use verdict_protocol::{
    ClusterId, ClusterVersion, Command, Entry, Reason, ReasonCode, Reply, Request, Secret, Settings, Unloading,
};

use super::*;
use crate::{
    GrpcTransport,
    cluster::PeerClocks,
    participants::{Directory, Dispatcher, Streams},
    tasks::Tasks,
};

const START_MS: u64 = 1_800_000_000_000;

fn apply(group: &Arc<Group>, minute: u64, command: Command) -> io::Result<()> {
    let entry = Entry { at: LogTime::from_millis(START_MS + minute * 60_000), commands: vec![command] };
    group.apply(Position { term: 0, index: minute }, &VersionedEntry::new(ClusterVersion::V6, entry)).map(drop)
}

fn reason() -> Reason {
    Reason::new(ReasonCode::Rollback, "the client gave up")
}

fn leader_with_unreadable_outcome() -> io::Result<(Arc<Group>, Xid)> {
    let tasks = Tasks::new();
    let directory = Directory::new(Arc::new(GrpcTransport::default()), Streams::new(tasks.clone()), BTreeMap::new());
    let clocks = PeerClocks::new(Arc::new(SystemClock), verdict_raft_log::Roster::default());
    let group = Arc::new(Group::new(Dispatcher::new(directory, tasks), Arc::new(clocks), 8));
    let (cluster, secret, settings) = (ClusterId([7; 16]), Secret([9; 32]), Settings::default());
    let xid = Xid::new(LogTime::from_millis(START_MS + 90_000), 0, 1);
    apply(&group, 1, Command::InitCluster { cluster, secret, settings })?;
    apply(&group, 2, Command::Abort { xid, reason: reason() })?;
    apply(&group, 3, Command::Settled { items: Vec::new() })?;

    let (snapshot, mut unloading) = group.read(|ledger, _| (ledger.snapshot(), Unloading::of(ledger)));
    let table = snapshot.sections().into_iter().find(|(name, _)| is_table(name)).expect("the outcome is sealed").1();
    unloading.open(|_| Some(Arc::new(table.slice(..table.len() - 1))))?;
    unloading.finish(&mut group.lock().ledger);
    group.handle(Event::BecameLeader);
    assert!(group.leads());
    Ok((group, xid))
}

fn assert_stopped(group: &Arc<Group>) {
    group.handle(Event::BecameLeader);
    assert!(!group.leads() && group.lock().proposals.is_empty());
    assert!(group.broken.notified().now_or_never().is_some());
}

#[tokio::test]
async fn a_failed_read_in_an_entry_stops_the_node() -> io::Result<()> {
    let (group, xid) = leader_with_unreadable_outcome()?;
    let applied = apply(&group, 4, Command::PresumeAbort { xid });
    assert!(applied.is_err_and(|error| error.to_string().contains("cannot be read")));
    assert_stopped(&group);
    Ok(())
}

#[tokio::test]
async fn a_failed_read_in_the_coordinator_gives_no_answer_and_stops_the_node() -> io::Result<()> {
    let (group, xid) = leader_with_unreadable_outcome()?;
    let branch = verdict_protocol::BranchId { xid, number: 1 };
    let reply = group.request(Request::Inquire { branch, held_ms: 3_600_000 }).now_or_never();
    assert!(matches!(reply, Some(Ok(Reply::Interrupted))), "{reply:?}");
    assert_stopped(&group);
    Ok(())
}
