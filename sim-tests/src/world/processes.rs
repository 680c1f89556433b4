//! The processes on the simulated machines. They are put together from the production crates.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use futures_util::future::join;
use parking_lot::Mutex;
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::time::timeout;
use tonic::transport::Server;
use verdict_client::{Clock, wire::millis, with_causes};
use verdict_engine::{
    DatabaseOptions, Environment, Membership, Node, Options, ParticipantAddress, Services,
    internal::{multiplexer, set_cached_blocks},
};
use verdict_participant::{InquiryOptions, ParticipantOptions, Participants, ResourceManager};
use verdict_proto::{
    peer::v1::peer_server::PeerServer,
    v1::{
        backups_server::BackupsServer, branches_server::BranchesServer, cluster_server::ClusterServer,
        holds_server::HoldsServer, multiplexer_server::MultiplexerServer, operator_server::OperatorServer,
        participant_server::ParticipantServer, restores_server::RestoresServer, sagas_server::SagasServer,
        sessions_server::SessionsServer, transactions_server::TransactionsServer,
    },
};
use verdict_raft_log::{
    NodeId,
    files::{Disk, Spawn},
};

use super::{
    databases,
    disk::WatchedDisk,
    faulty_service::{FaultyService, Ingress},
    faulty_stream::Unmonitored,
    links::FaultyLinks,
    xa_instance,
};
use crate::{
    addresses::{NODE_PORT, PARTICIPANT_PORT, address_of, node_address, resource_name},
    history::EventKind,
    plan::Host,
    restore,
    shared::{Shared, SimParticipant},
    situations, watcher, web, workload,
};

/// How often a node's coordinator statistics are recorded.
const STATS_EVERY: Duration = Duration::from_millis(250);

fn options(shared: &Shared, node: u64) -> Options {
    let known = if node > shared.plan.nodes { node..=node } else { 1..=shared.plan.nodes };
    let nodes: BTreeMap<NodeId, String> = known.map(|node| (NodeId(node), node_address(node))).collect();
    let mut options = Options::new("simulated", NodeId(node), nodes);
    let timeouts = shared.plan.timeouts;
    let agent = DatabaseOptions {
        sweep_every: Duration::from_millis(500),
        settle_after: timeouts.inquire_after,
        ..DatabaseOptions::default()
    };
    let resource = |participant| {
        if shared.plan.xa_participant() == Some(participant) {
            return (resource_name(participant), ParticipantAddress::Endpoint("xa".to_owned()));
        }
        if shared.databases.contains_key(&participant) {
            return (resource_name(participant), ParticipantAddress::Database(agent.clone()));
        }
        let reach = if shared.plan.streams.contains(&participant) {
            ParticipantAddress::Stream
        } else {
            ParticipantAddress::Endpoint(format!(
                "http://{}:{PARTICIPANT_PORT}",
                address_of(Host::Participant(participant))
            ))
        };
        (resource_name(participant), reach)
    };
    options.resources = (0..shared.plan.participants + shared.plan.databases).map(resource).collect();
    options.allow_plaintext = true;
    options.timeouts.vote_ms = millis(timeouts.vote);
    options.timeouts.max_vote_ms = millis(timeouts.max_vote);
    options.timeouts.transaction_ms = millis(timeouts.transaction);
    options.timeouts.grace_ms = millis(timeouts.grace);
    options.timeouts.settle_grace_ms = millis(shared.plan.settle_grace);
    options.rules = shared.plan.rules;
    options.log.heartbeat = timeouts.heartbeat;
    options.log.election_min = timeouts.election_min;
    options.log.election_max = timeouts.election_max;
    options.log.snapshot_every = shared.plan.snapshot_every;
    options.log.keep_entries = shared.plan.keep_entries;
    options.log.segment_bytes = shared.plan.segment_bytes;
    options.watch.transitions = shared.plan.watch_buffer;
    options
}

fn environment(shared: &Arc<Shared>, node: u64, disk: Arc<dyn Disk>) -> Environment {
    let (network, flaw) = (Arc::clone(&shared.network), shared.plan.flaw);
    Environment {
        disk,
        log_driver: Spawn::PacedTask(shared.paces[&node].clone()),
        clock: shared.clock(Host::Node(node)) as Arc<dyn Clock>,
        seed: shared.draw(),
        transport: Arc::new(FaultyLinks { node, shared: Arc::clone(shared), network, flaw }),
        databases: databases::connect_all(node, shared),
        history: None,
    }
}

/// The key `join`: a founder gets it before the members change.
fn join_addresses(shared: &Shared, node: u64) -> Vec<String> {
    let joins = node > shared.plan.nodes || shared.members.lock().leaving.is_some();
    if joins { shared.nodes().into_iter().map(node_address).collect() } else { Vec::new() }
}

/// The only node after a restore. It has the first node's machine, with a correct clock.
pub(super) async fn restored_node(shared: Arc<Shared>) {
    let mut options = options(&shared, restore::NODE_AFTER_LOSS);
    options.nodes.insert(options.node, node_address(1));
    let disk = Arc::new(shared.restored.get().expect("the cluster is lost").mount());
    let environment = Environment { clock: shared.clock(Host::Admin), ..environment(&shared, 1, disk) };
    let started = Node::start(options, environment).await.expect("the restored node starts");
    let ingress = Ingress { network: Arc::clone(&shared.network), node: 1, failed: Arc::default(), multiplexes: false };
    serve(started.services().clone(), ingress).await;
}

pub(super) async fn node(shared: Arc<Shared>, node: u64) {
    let host = Host::Node(node);
    let Shared { plan, history, disks, log_observer, .. } = &*shared;
    let failed = Arc::new(AtomicBool::new(false));
    let disk = WatchedDisk {
        failed: Arc::clone(&failed),
        mount: disks[&node].mount(),
        node,
        history: history.clone(),
        flaw: plan.flaw,
        log_observer: log_observer.clone(),
    };
    let mut membership = Membership::default();
    membership.forms_lowest_version = plan.upgrades;
    (membership.strict_restart, membership.join) = (plan.is_strict, join_addresses(&shared, node));
    let environment = environment(&shared, node, Arc::new(disk));
    let started = match Node::start_member(options(&shared, node), membership, environment).await {
        Ok(started) => started,
        Err(error) => return history.record(host, EventKind::StartFailed(with_causes(&error))),
    };
    history.record(host, EventKind::Started);
    // A damaged node must first be repaired by the others. Until then it is not part of a majority.
    let is_damaged = *shared.damaged_node.lock() == Some(node);
    if !is_damaged && !plan.is_strict {
        shared.timeline.set_serving(host, true);
    }
    let services = started.services().clone();
    set_cached_blocks(&services, plan.cached_blocks);
    let ingress = Ingress { network: Arc::clone(&shared.network), node, failed, multiplexes: plan.multiplexes };
    drop(tokio::spawn(serve(services, ingress)));
    record_status(&shared, node, &started, is_damaged).await;
}

async fn serve(services: Services, ingress: Ingress) {
    let served = Server::builder()
        .add_service(TransactionsServer::new(FaultyService::new(services.transactions(), &ingress)))
        .add_service(SessionsServer::new(FaultyService::new(services.sessions(), &ingress)))
        .add_service(BranchesServer::new(FaultyService::new(services.branches(), &ingress)))
        .add_service(OperatorServer::new(FaultyService::new(services.operator(), &ingress)))
        .add_service(HoldsServer::new(FaultyService::new(services.holds(), &ingress)))
        .add_service(SagasServer::new(FaultyService::new(services.sagas(), &ingress)))
        .add_service(MultiplexerServer::new(FaultyService::new(
            multiplexer(services.clone(), Arc::new(Unmonitored)),
            &ingress,
        )))
        .add_service(BackupsServer::new(services.backups()))
        .add_service(RestoresServer::new(services.restores()))
        .add_service(ClusterServer::new(services.cluster()))
        .add_service(PeerServer::new(FaultyService::new(services.peer(), &ingress)))
        .serve(SocketAddr::new(address_of(Host::Node(ingress.node)), NODE_PORT))
        .await;
    served.expect("a simulated server ends with its machine");
}

/// Records what the node reports about itself. Returns when the node stops: its process exits, and is restarted.
/// `is_damaged`: it was started with a damaged disk. A process that ran before the damage cannot report its repair.
async fn record_status(shared: &Shared, node: u64, started: &Node, mut is_damaged: bool) {
    let host = Host::Node(node);
    let mut status = started.status();
    let (mut is_suspect, longest) = (shared.plan.is_strict, shared.log_observer.applied_at().into_keys().next_back());
    let (mut led, mut digested) = (None, 0);
    let mut purged = status.purged.map(|purged| purged.index);
    loop {
        if let Some(why) = status.stopped {
            shared.history.record(host, EventKind::Stopped(why));
            shared.statuses.lock().remove(&node);
            shared.timeline.set_serving(host, false);
            return;
        }
        // A strict node waits for all others, and for the longest log: until then it is not part of a majority.
        if is_suspect
            && status.waiting.is_none()
            && status.applied.is_some_and(|at| at.term == status.term && Some(at.index) >= longest)
        {
            is_suspect = false;
            shared.timeline.set_serving(host, true);
        }
        let is_repaired = is_damaged && !is_suspect && status.waiting.is_none();
        // Later damage is for the next process.
        is_damaged &= !is_repaired;
        if is_repaired && shared.damaged_node.lock().take_if(|damaged| *damaged == node).is_some() {
            shared.timeline.set_serving(host, true);
        }
        let leads = status.leads().then_some(status.term);
        if let Some(term) = leads.filter(|_| leads != led) {
            shared.history.record(host, EventKind::BecameLeader { term });
            shared.log_observer.check_leader(node, term, status.last_index.unwrap_or_default());
        }
        led = leads;
        if let Some(snapshot) = status.snapshot {
            shared.log_observer.record_snapshot(node, snapshot.index);
        }
        if let Some(up_to) = status.purged.map(|purged| purged.index).filter(|up_to| Some(*up_to) != purged) {
            purged = Some(up_to);
            shared.history.record(host, EventKind::LogPurged { up_to });
            if shared.disks[&node].sizes().into_iter().any(|(name, _)| name.contains("open-part-")) {
                shared.history.record(host, EventKind::Reached(situations::WAITING_SECTION));
            }
        }
        for up_to in [status.snapshot, status.applied].into_iter().flatten() {
            shared.log_observer.record_applied(node, up_to);
        }
        shared.statuses.lock().insert(node, status.clone());
        status = loop {
            if let Some(digest) = started.services().version().digests.pop().filter(|digest| digest.index > digested) {
                digested = digest.index;
                shared
                    .history
                    .record(host, EventKind::Digested { index: digest.index, sha256: hex::encode(digest.sha256) });
            }
            started.services().set_join(join_addresses(shared, node));
            shared.coordinator_stats.lock().insert(node, started.coordinator_stats());
            if let Ok(changed) = timeout(STATS_EVERY, started.status_changed(&status)).await {
                break changed;
            }
        };
    }
}

pub(super) async fn participant(shared: Arc<Shared>, participant: usize) {
    let host = Host::Participant(participant);
    let memory = shared.memories[participant].clone();
    let server = SimParticipant {
        shared: Arc::clone(&shared),
        random: Arc::new(Mutex::new(StdRng::seed_from_u64(shared.draw()))),
        host,
        history: shared.history.clone(),
        flaw: shared.plan.flaw,
        manager: Arc::new(memory.open()),
        memory,
        last_stamp: Arc::clone(&shared.last_stamp),
    };
    shared.servers.lock().insert(participant, server.clone());
    let inquiry = InquiryOptions {
        inquire_after: shared.plan.timeouts.inquire_after,
        sweep_every: Duration::from_millis(500),
        ..InquiryOptions::default()
    };
    let options = ParticipantOptions { inquiry, ..ParticipantOptions::default() };
    let managers = [(resource_name(participant), Arc::new(server) as Arc<dyn ResourceManager>)];
    let mut participants = Participants::start(managers, shared.verdict(host), options);
    shared.history.record(host, EventKind::Started);
    shared.timeline.set_serving(host, true);
    if shared.plan.streams.contains(&participant) {
        participants.attach();
        return std::future::pending().await;
    }
    let served = Server::builder()
        .add_service(ParticipantServer::new(participants.handlers()))
        .serve(SocketAddr::new(address_of(host), PARTICIPANT_PORT))
        .await;
    served.expect("a simulated server ends with its machine");
}

/// A database server. Its data is in [`Shared`], because it outlives the process.
pub(super) async fn database(shared: Arc<Shared>, participant: usize) {
    let host = Host::Participant(participant);
    shared.databases[&participant].start();
    shared.history.record(host, EventKind::Started);
    shared.timeline.set_serving(host, true);
    std::future::pending().await
}

pub(super) async fn client(shared: Arc<Shared>, client: usize) {
    shared.history.record(Host::Client(client), EventKind::Started);
    shared.timeline.set_serving(Host::Client(client), true);
    if shared.plan.has_watcher && client == 0 {
        drop(tokio::spawn(watcher::watch(Arc::clone(&shared), Host::Client(client))));
    }
    let _instance = (client == 0).then(|| xa_instance::attach(&shared, Host::Client(client)));
    workload::run_client(shared, client).await;
}

/// The machine of the operator.
pub(super) async fn admin(shared: Arc<Shared>) {
    let _instance = xa_instance::attach(&shared, Host::Admin);
    if shared.restored.get().is_some() {
        return std::future::pending().await;
    }
    if shared.plan.has_tenant || shared.plan.has_web_sagas {
        drop(tokio::spawn(workload::tenants::create(Arc::clone(&shared))));
    }
    if shared.plan.has_web_sagas {
        drop(tokio::spawn(web::run_sagas(Arc::clone(&shared))));
    }
    if shared.plan.loses_cluster {
        drop(tokio::spawn(restore::take_backups(Arc::clone(&shared))));
    }
    if shared.plan.upgrades {
        drop(tokio::spawn(workload::run_upgrade(Arc::clone(&shared))));
    }
    if shared.plan.has_operator {
        join(workload::run_operator(Arc::clone(&shared)), workload::run_intruder(shared)).await;
    }
    std::future::pending().await
}
