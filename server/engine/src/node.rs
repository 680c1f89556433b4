//! Starts the parts of a node and connects them.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use thiserror::Error;
use tokio::{sync::Semaphore, time::timeout};
use verdict_protocol::{ClusterId, ClusterVersion, CoordinatorStats, Secret};
use verdict_raft_log::{Replica, Roster, StartOptions, Status, TransferError};

use crate::{
    Membership, Options, OptionsError, Services,
    api::{ApiContext, Readiness, RefusedNodes, TenantCalls},
    cluster::{GrpcPeers, PeerClocks, TimedLink},
    environment::Environment,
    group::{
        EventBuffer, Group, LedgerStateMachine, digests,
        followers::Followers,
        hand_over::{self, Reach},
        holds, init, joining, leadership, log_time, propose, tables,
    },
    participants::{Agents, Directory, Dispatcher, Streams, XaSweeps},
    tasks::Tasks,
};

/// How long a graceful stop tries to hand the leadership over.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(5);

/// A running node.
#[derive(Debug)]
pub struct Node {
    replica: Replica,
    services: Services,
    tasks: Tasks,
}

/// Why a node does not start.
#[derive(Debug, Error)]
pub enum StartError {
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error("resources: {0}")]
    Participants(String),
    #[error("nodes: {address:?} is no address: write host:port")]
    Address { address: String },
    #[error("the replicated log does not start")]
    Log(#[from] verdict_raft_log::StartError),
}

impl Node {
    /// Starts a node. Serve its services at its address at once: the other nodes call them before they let it join.
    ///
    /// # Errors
    /// A [`StartError`] that names what is wrong and what to do.
    pub async fn start(options: Options, environment: Environment) -> Result<Self, StartError> {
        Self::start_member(options, Membership::default(), environment).await
    }

    /// Starts a node of a cluster whose members can change.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub async fn start_member(
        options: Options,
        membership: Membership,
        environment: Environment,
    ) -> Result<Self, StartError> {
        Self::start_boxed(options, membership, environment).await
    }

    /// Not an `async fn`, whose body every calling crate would compile again, with all tasks and all of Raft in it.
    fn start_boxed(
        options: Options,
        membership: Membership,
        environment: Environment,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_parts(options, membership, environment))
    }

    async fn start_parts(
        options: Options,
        membership: Membership,
        environment: Environment,
    ) -> Result<Self, StartError> {
        options.check()?;
        for address in options.nodes.values().chain(&membership.join) {
            if verdict_client::endpoint(address, Duration::ZERO).is_none() {
                return Err(StartError::Address { address: address.clone() });
            }
        }
        let mut start = StartOptions::default();
        (start.strict, start.trust_folder) = (membership.strict_restart, membership.trust_folder);
        let roster = start.roster.clone();
        let Environment { disk, log_driver, clock, seed, transport, databases, history } = environment;
        let mut random = StdRng::seed_from_u64(seed);
        let tasks = Tasks::new();
        let clocks = Arc::new(PeerClocks::new(clock, roster.clone()));

        let streams = Streams::new(tasks.clone());
        let agents = Agents::new(&options, databases).map_err(StartError::Participants)?;
        let directory = Directory::new(Arc::clone(&transport), streams.clone(), agents.participants());
        let dispatcher = Dispatcher::new(directory, tasks.clone());

        let group = Arc::new(Group::new(dispatcher, Arc::clone(&clocks), options.max_calls));
        group.dispatcher.directory.set_group(&group);
        start.files = group.files.clone();

        let peers =
            GrpcPeers::new(&options, roster.clone(), Arc::clone(&transport), Arc::clone(&clocks), tasks.clone());
        peers.join.lock().clone_from(&membership.join);
        let peers = Arc::new(peers);
        let link = transport.peers(options.node, Arc::clone(&peers) as _);
        let link = Arc::new(TimedLink { link, peers: Arc::clone(&peers) });
        let log = verdict_raft_log::Options {
            join_existing: !membership.join.is_empty(),
            heartbeat: options.log.heartbeat,
            election_min: options.log.election_min,
            election_max: options.log.election_max,
            snapshot_every: options.log.snapshot_every,
            keep_entries: options.log.keep_entries,
            segment_bytes: options.log.segment_bytes,
            ..verdict_raft_log::Options::new(options.node, options.nodes.clone())
        };
        let events = Arc::new(EventBuffer::new(options.watch.transitions));
        let machine =
            LedgerStateMachine { group: Arc::clone(&group), events: Arc::clone(&events), history: history.clone() };
        // The repair of a damaged log needs the members too.
        tasks.spawn(joining::find_members(Arc::clone(&group), Arc::clone(&peers)));
        let replica =
            Replica::start_with(log, start, disk, log_driver, machine, link).await.inspect_err(|_| tasks.stop())?;
        tasks.spawn(joining::record_identity(Arc::clone(&group), replica.clone()));

        let cluster = ClusterId(random.random());
        let secret = Secret(random.random());
        let settings = options.initial_settings();
        let limits = options.configured_limits.clone();
        tasks.spawn(leadership::follow_raft(
            Arc::clone(&group),
            streams.clone(),
            replica.clone(),
            Arc::clone(&peers),
            settings.clone(),
        ));
        tasks.spawn(log_time::run_timer(Arc::clone(&group)));
        tasks.stop_after_panic(replica.clone());
        tasks.spawn(tables::stop_when_broken(Arc::clone(&group), replica.clone()));
        tasks.spawn(tables::free_room(Arc::clone(&group), replica.clone()));
        tasks.keep_running("confirming the leadership", (streams.clone(), replica.clone()), |(streams, replica)| {
            leadership::confirm(streams, replica)
        });
        tasks.keep_running("watching the disk", (replica.clone(), Arc::clone(&peers)), |(replica, peers)| {
            hand_over::disk::watch(replica, peers)
        });
        let parts = (Arc::clone(&group), replica.clone(), options.log.heartbeat);
        tasks.keep_running("listening for holds", parts, |(group, replica, heartbeat)| {
            holds::check_listening(group, replica, heartbeat)
        });
        tasks.keep_running("following the clocks", Arc::clone(&group), log_time::follow_clocks);
        let followers = Arc::new(Followers::default());
        let parts = (Arc::clone(&followers), replica.clone());
        tasks.keep_running("watching the followers", parts, |(followers, replica)| followers.watch(replica));
        tasks.keep_running(
            "comparing ledgers",
            (Arc::clone(&group.digests), Arc::clone(&peers)),
            |(digests, peers)| digests::compare_ledgers(digests, peers),
        );
        let founders = Arc::clone(&peers);
        let highest =
            if membership.forms_lowest_version { ClusterVersion::LOWEST_SERVED } else { ClusterVersion::HIGHEST };
        let version = move || founders.common_version().min(highest);
        tasks.spawn(init::init_cluster(Arc::clone(&group), cluster, secret, settings.clone(), version));
        tasks.spawn(init::compare_settings(Arc::clone(&group), replica.clone(), settings, limits));
        tasks.spawn(propose::run(Arc::clone(&group), replica.clone()));
        let sweep_results = agents.clone().start_sweeps(&group, &replica, history.as_ref(), &mut random, &tasks);
        if let Some(history) = &history {
            let parts = (Arc::clone(&group), replica.clone(), Arc::clone(history));
            tasks.keep_running("checking the tables of services", parts, |(group, replica, history)| {
                crate::participants::services::run(group, replica, history)
            });
        }
        let reach = Reach {
            group: Arc::clone(&group),
            peers: Arc::clone(&peers),
            replica: replica.clone(),
            streams: streams.clone(),
            agents: agents.clone(),
            sweeps: Arc::clone(&sweep_results),
            election_min: options.log.election_min,
            election_max: options.log.election_max,
        };
        tasks.keep_running("probing participants", reach.clone(), Reach::watch_calls);
        tasks.keep_running("looking for streams", reach, Reach::watch_streams);

        let services = Services::new(ApiContext {
            calls: Semaphore::new(options.max_calls),
            forwarded_holds: Semaphore::new(options.max_calls),
            request_budget: crate::request_budget::RequestBudget::default(),
            tenant_calls: TenantCalls::default(),
            watchers: Arc::new(Semaphore::new(options.watch.watchers)),
            options,
            group,
            replica: replica.clone(),
            peers,
            clocks,
            streams,
            events,
            history,
            followers,
            readiness: Readiness::default(),
            forecast: Default::default(),
            refused_nodes: RefusedNodes::default(),
            sweep_results,
            agents,
            xa_sweeps: XaSweeps::default(),
            scan: Default::default(),
            record_calls: Arc::default(),
            dropped_lines: Default::default(),
            log_readers: Default::default(),
        });
        Ok(Self { replica, services, tasks })
    }

    /// The gRPC services to serve at this node's address.
    #[must_use]
    pub fn services(&self) -> &Services {
        &self.services
    }

    /// The status of the replicated log on this node.
    #[must_use]
    pub fn status(&self) -> Status {
        self.replica.status()
    }

    /// The members, as this node knows them.
    #[must_use]
    pub fn roster(&self) -> &Roster {
        self.replica.roster()
    }

    /// Waits until the status differs from `known`, and returns it.
    pub async fn status_changed(&self, known: &Status) -> Status {
        self.replica.status_changed(known).await
    }

    /// Waits for a change of the leadership, the settings or the cluster version, and returns the status. For one caller only.
    pub(crate) async fn cluster_changed(&self, known: &Status) -> Status {
        tokio::select! {
            biased;
            status = self.replica.leadership_changed(known) => status,
            () = self.services.settings_changed() => self.status(),
        }
    }

    /// The sizes of the coordinator's tables: what it holds for open transactions and waiting calls.
    #[must_use]
    pub fn coordinator_stats(&self) -> CoordinatorStats {
        self.services.coordinator_stats()
    }

    /// Hands the leadership over if this node leads. Call it before a graceful stop. It gives up after five seconds.
    ///
    /// # Errors
    /// [`TransferError`] if no other node took over. The others then elect a leader when this node has stopped.
    pub async fn hand_over(&self) -> Result<(), TransferError> {
        if !self.status().leads() {
            return Ok(());
        }
        match timeout(HAND_OVER_TIMEOUT, self.replica.transfer_leadership(None)).await {
            Ok(Err(TransferError::NotLeader { .. })) | Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(TransferError::TimedOut),
        }
    }

    /// Stops the node. Everything that was queued for the disk is written first.
    pub async fn stop(self) {
        self.tasks.stop();
        self.replica.stop().await;
    }
}
