//! `verdict serve`: runs one node.

use std::{collections::BTreeSet, mem, path::PathBuf, pin::pin, process::ExitCode, sync::Arc, time::Duration};

use clap::Args;
use futures_util::{TryStreamExt as _, future::BoxFuture};
use thiserror::Error;
use tokio::{
    net::TcpListener,
    sync::{oneshot, watch},
    time::{Instant, sleep, timeout},
};
use tonic_health::{ServingStatus, server::HealthReporter};
use tonic_reflection::server::Builder as Reflection;
use tower::{layer::layer_fn, util::MapRequestLayer};
use verdict_admin::{
    connect::{ClientError, Target},
    views::cluster::INSECURE,
};
use verdict_client::{Connector, tls::Tls};
use verdict_engine::{
    Environment, GrpcTransport, MAX_MESSAGE_BYTES, Node, Options, Services, StartError,
    internal::{cluster_changed, multiplexer, panics::keep_running},
};
use verdict_proto::{
    peer::v1::peer_server::PeerServer,
    v1::{
        backup_log_server::BackupLogServer, backups_server::BackupsServer, branches_server::BranchesServer,
        cluster_server::ClusterServer, databases_server::DatabasesServer, doctor_server::DoctorServer,
        holds_server::HoldsServer, multiplexer_server::MultiplexerServer, operator_server::OperatorServer,
        points_server::PointsServer, restores_server::RestoresServer, saga_lists_server::SagaListsServer,
        sagas_server::SagasServer, sessions_server::SessionsServer, transactions_server::TransactionsServer,
        web_steps_server::WebStepsServer, xa_branches_server::XaBranchesServer,
    },
};
use verdict_support::{
    connections,
    listener::{self, ListenError},
    shutdown::{StopSignals, exit_with_parent, survive_file_size_limit},
    turns::{Turns, recognize},
};
use verdict_telemetry::{
    logging::{Logging, dropped_lines},
    metrics::Metrics,
    traces::Traces,
};
use verdict_web::{NodePages, Site};

use super::{
    caller_trace::InCallerTrace,
    calls::Calls,
    config::{Config, ConfigError, HttpPort},
    data_version::DataVersion,
    disk_space, former_nodes,
    history::SledHistory,
    in_flight::InBudget,
    reload::follow_files,
    superseded,
    web_services::{WebServices, WebTransport},
};

/// How long a graceful stop waits for calls in progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// How often the health status is refreshed, besides each change of the leadership.
const HEALTH_INTERVAL: Duration = Duration::from_millis(250);
/// A start that takes longer than this is worth a line in the log.
const EXPLAIN_AFTER: Duration = Duration::from_secs(5);

/// How long a page waits for the cluster.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a graceful stop waits until the last replies are sent.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub struct Serve {
    /// Configuration file of the node. An environment variable overrides a key: VERDICT_TIMEOUTS__VOTE=5s sets
    /// vote in [timeouts].
    #[arg(long, value_name = "FILE", env = "VERDICT_CONFIG")]
    config: PathBuf,
    #[command(flatten)]
    logging: Logging,
    /// Accept the data folder although it is a copy, or restart is "strict". Use it for one start, and only if the node has
    /// not run since the copy was made: otherwise commits can be lost.
    #[arg(long)]
    trust_folder: bool,
    /// Exit when standard input closes.
    #[arg(long, hide = true)]
    exit_with_parent: bool,
}

#[derive(Debug, Error)]
pub enum ServeError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{0}")]
    Logging(String),
    #[error("cannot install signal handlers")]
    Signals(#[source] std::io::Error),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("cannot use the data folder {}", data.display())]
    Data { data: PathBuf, source: std::io::Error },
    #[error("cannot serve HTTP")]
    Http(#[source] ClientError),
    #[error("cannot send traces: {0}")]
    Traces(String),
    #[error("cannot start the node")]
    Start(#[source] StartError),
    #[error("the gRPC server failed")]
    Server(#[from] tonic::transport::Error),
    #[error("cannot serve gRPC reflection")]
    Reflection(#[from] tonic_reflection::server::Error),
    #[error(
        "the node stopped because it can no longer acknowledge requests: {reason}. Acknowledged requests are safe. Fix \
         the cause, then start the node again with the same data folder"
    )]
    Stopped { reason: String },
    #[error("{0}")]
    StoppedForGood(String),
    #[error(
        "`join` names {0}, which is not in [nodes], so this node is for an existing cluster: use `verdict cluster add`"
    )]
    NoFounder(String),
    #[error("the node is in a cluster already, whose data is in {}: start it without `verdict bootstrap`", .0.display())]
    IsMember(PathBuf),
}

enum StopCause {
    Signal(&'static str),
    Stopped(String),
    Server(Result<(), tonic::transport::Error>),
}

impl Serve {
    pub fn run(self) -> BoxFuture<'static, Result<ExitCode, ServeError>> {
        Box::pin(self.execute())
    }

    async fn execute(self) -> Result<ExitCode, ServeError> {
        if self.exit_with_parent {
            exit_with_parent();
        }
        self.logging.start().map_err(ServeError::Logging)?;
        let mut stop = StopSignals::listen().map_err(ServeError::Signals)?;
        survive_file_size_limit().map_err(ServeError::Signals)?;
        let Config {
            options,
            data,
            listen,
            max_connection_age,
            http,
            databases,
            web: endpoints,
            history,
            tls,
            mut membership,
            open_bytes,
            hold,
        } = Config::load(&self.config)?;
        if options.allow_plaintext {
            tracing::warn!("{INSECURE}");
        }
        let unusable = |source| ServeError::Data { data: data.clone(), source };
        let mut data_version = DataVersion::check(&data).map_err(unusable)?;
        if let Some(message) = superseded::read(&data).map_err(unusable)? {
            return Err(ServeError::StoppedForGood(message));
        }
        let (blocked_sender, blocked) = watch::channel(BTreeSet::new());
        let (incoming, address) = listener::listen(&listen, tls.clone().map(|tls| (tls, blocked))).await?;
        let web = match &http {
            Some(port) => Some(listener::bind(&port.address).await?),
            None => None,
        };
        let number = options.node;
        let nodes = options.nodes.values().cloned().collect();
        let mut environment = Environment::production(&data).map_err(unusable)?;
        environment.databases = databases;
        let traces = Traces::from_environment(number.0).map_err(ServeError::Traces)?;
        let sampling = traces.as_ref().map(Traces::sampling).unwrap_or_default();
        let grpc = GrpcTransport { connector: tls.clone().into(), traces: sampling };
        let web_services = WebServices::new(endpoints.into());
        environment.transport = Arc::new(WebTransport { grpc, services: Arc::clone(&web_services) });
        membership.trust_folder = self.trust_folder;
        let (join_sender, mut join) = watch::channel(membership.join.clone());
        let mut may_form = crate::bootstrap::is_allowed(&data).map_err(unusable)?;
        if may_form {
            membership.join.clear();
        }
        let files = (self.config.clone(), tls.clone(), join_sender, web_services);
        tokio::spawn(keep_running("following files", files, |(config, tls, join, web)| {
            follow_files(config, tls, join, web)
        }));
        if let Some(tls) = &tls {
            tracing::info!(identity = %tls.identity(), "every caller needs a certificate or a token");
        }
        let history = SledHistory::start(data.join("history"), history);
        let history = history.map(Arc::new).map_err(unusable)?;
        environment.history = Some(Arc::clone(&history) as _);
        let metrics = Metrics::new(traces.clone());
        let node =
            Node::start_member(Options { program: crate::PROGRAM, ..options }, membership, metrics.wrap(environment))
                .await
                .map_err(ServeError::Start)?;

        let (health, health_service) = tonic_health::server::health_reporter();
        let reflection = || Reflection::configure().register_encoded_file_descriptor_set(verdict_proto::DESCRIPTORS);
        let services = node.services();
        let calls = Calls::new(metrics.clone());
        if let Some(limit) = open_bytes {
            services.set_max_open_bytes(limit.get());
        }
        if let Some(timeout) = hold {
            services.set_hold_timeout(timeout);
        }
        verdict_engine::internal::set_max_http_requests(services, connections::max_http_requests());
        tokio::spawn(keep_running("measuring the disk", (services.clone(), data.clone()), disk_space::follow));
        tokio::spawn(former_nodes::keep_stopped(services.clone(), data.clone()));
        services.observe_appends(Arc::new(metrics.clone()));
        if let Some(tls) = tls.clone() {
            tokio::spawn(keep_running("following the certificate", (services.clone(), tls), |(services, tls)| {
                services.follow_certificate(move || tls.ends_ms())
            }));
        }
        let turns = Turns::start(verdict_engine::internal::read_delay_recorder(services));
        let incoming = incoming.map_ok(move |connection| turns.wrap(connection));
        let budgeted = services.clone();
        let mut builder = listener::server()
            .layer(MapRequestLayer::new(recognize))
            .layer(layer_fn(move |service| InBudget { service, node: budgeted.clone() }))
            .layer(layer_fn(InCallerTrace));
        if let Some(age) = max_connection_age {
            // Without a grace period, a connection would last as long as its streams.
            builder = builder.max_connection_age(age).max_connection_age_grace(Duration::ZERO);
        }
        let router = builder
            .add_service(health_service)
            .add_service(reflection().build_v1()?)
            .add_service(reflection().build_v1alpha()?)
            .add_service(calls.count(TransactionsServer::new(services.transactions())))
            .add_service(MultiplexerServer::new(multiplexer(services.clone(), Arc::new(calls.clone()))))
            .add_service(calls.count(SagasServer::new(services.sagas())))
            .add_service(calls.count(SagaListsServer::new(services.saga_lists())))
            .add_service(calls.count(WebStepsServer::new(services.web_steps())))
            .add_service(calls.count(DatabasesServer::new(services.databases())))
            .add_service(calls.count(DoctorServer::new(services.doctor(dropped_lines))))
            .add_service(calls.count(HoldsServer::new(services.holds())))
            .add_service(calls.count(XaBranchesServer::new(services.xa_branches())))
            .add_service(calls.count(SessionsServer::new(services.sessions())))
            .add_service(calls.count(BranchesServer::new(services.branches())))
            .add_service(calls.count(OperatorServer::new(services.operator())))
            .add_service(calls.count(ClusterServer::new(services.cluster())))
            .add_service(calls.count(BackupsServer::new(services.backups())))
            .add_service(calls.count(BackupLogServer::new(services.backup_log())))
            .add_service(calls.count(PointsServer::new(services.points())))
            .add_service(calls.count(RestoresServer::new(services.restores())))
            .add_service(PeerServer::new(services.peer()).max_decoding_message_size(MAX_MESSAGE_BYTES));
        let (close, closed) = oneshot::channel::<()>();
        let mut server = pin!(router.serve_with_incoming_shutdown(incoming, async move {
            // A dropped sender ends the server as well.
            let _ = closed.await;
        }));
        tracing::info!(node = number.0, %address, data = %data.display(), program = crate::PROGRAM, "listening");
        if let Some((port, (listener, address))) = http.zip(web) {
            tracing::info!(%address, "serving the console, the JSON API, probes and metrics over HTTP");
            tokio::spawn(serve_http(port, listener, nodes, tls, services.clone(), metrics.clone())?);
            tokio::spawn(keep_running("taking samples", (metrics.clone(), services.clone()), |(metrics, services)| {
                metrics.take_samples(services)
            }));
        }

        let mut status = node.status();
        let mut health = Health::new(health).await;
        let mut leader = None;
        let cause = loop {
            verdict_proto::bounded::allow_entries(services.settings().rules.max_branches);
            data_version.record(services.cluster_version());
            metrics.set_leads(status.leads());
            if status.leader.is_some() && mem::replace(&mut leader, status.leader) != status.leader {
                metrics.record_leader_change();
            }
            if leader.is_some() && mem::take(&mut may_form) {
                crate::bootstrap::finish(&data);
                services.set_join(join.borrow().clone());
            }
            health.update(services.not_serving()).await;
            blocked_sender.send_if_modified(|blocked| {
                let settings = services.settings();
                let is_new = *blocked != settings.blocked;
                if is_new {
                    blocked.clone_from(&settings.blocked);
                }
                is_new
            });
            if let Some(reason) = status.stopped {
                break StopCause::Stopped(reason);
            }
            tokio::select! {
                biased;
                signal = stop.received() => break StopCause::Signal(signal),
                result = &mut server => break StopCause::Server(result),
                Ok(()) = join.changed() => services.set_join(join.borrow_and_update().clone()),
                next = cluster_changed(&node, &status) => status = next,
                // Each entry may be the last one that it has to apply.
                next = node.status_changed(&status), if !health.serving => status = next,
                () = sleep(HEALTH_INTERVAL) => {}
            }
        };
        health.report(false).await;
        match cause {
            StopCause::Signal(signal) => {
                tracing::info!(signal, "stopping");
                let transfer_leadership = async {
                    if let Err(error) = node.hand_over().await {
                        tracing::warn!(%error, "could not transfer leadership; the other nodes will elect a leader");
                    }
                };
                // The server still answers calls during the transfer.
                tokio::select! {
                    () = transfer_leadership => {}
                    result = &mut server => result?,
                }
                // The receiver is gone if the server has ended.
                let _ = close.send(());
                let drain = async {
                    calls.drain().await;
                    // Sends the last replies and closes client connections. Connections from other nodes stay open, so
                    // the server does not end by itself.
                    let _ = timeout(FLUSH_TIMEOUT, &mut server).await;
                };
                if timeout(DRAIN_TIMEOUT, drain).await.is_err() {
                    tracing::warn!("stopped with calls in progress; their clients will retry at another node");
                }
                node.stop().await;
                history.stop().await;
                if let Some(traces) = traces {
                    traces.stop().await;
                }
                tracing::info!("stopped");
                Ok(ExitCode::SUCCESS)
            }
            StopCause::Stopped(reason) => {
                let roster = node.roster().clone();
                let superseded =
                    verdict_engine::internal::superseded(services).map(|why| superseded::record(&data, &why));
                node.stop().await;
                if roster.is_retired(number) {
                    history.stop().await;
                    tracing::warn!("stopped: {reason}");
                    return Ok(ExitCode::SUCCESS);
                }
                Err(if roster.has_lost_commits() || superseded.is_some() {
                    ServeError::StoppedForGood(superseded.unwrap_or(reason))
                } else {
                    ServeError::Stopped { reason }
                })
            }
            StopCause::Server(result) => {
                node.stop().await;
                result?;
                Ok(ExitCode::SUCCESS)
            }
        }
    }
}

/// Returns what serves the HTTP port.
fn serve_http(
    port: HttpPort,
    listener: TcpListener,
    nodes: Vec<String>,
    tls: Option<Tls>,
    services: Services,
    metrics: Metrics,
) -> Result<impl Future<Output = ()> + Send, ServeError> {
    // The port calls the cluster without the certificate of this node, so it has no rights of its own.
    let connector = tls.clone().map(Connector::without_certificate);
    let target = Target { nodes, connector, token: None, timeout: CLUSTER_TIMEOUT };
    let mut site = Site::new(&port.host, target, Some(metrics.clone()))
        .and_then(|site| site.with_clock(verdict_engine::internal::xid_clock(&services)))
        .map_err(ServeError::Http)?;
    site.other_names = port.other_hosts.into();
    let browser_tls = tls.clone().filter(|_| !port.is_local);
    let site = if tls.is_some() { site.with_login(browser_tls.is_some()) } else { site };
    let node = NodePages { services, metrics, tls, open_metrics: port.open_metrics };
    Ok(verdict_web::serve(listener, browser_tls, site, Some(node)))
}

/// Reports to the gRPC health service whether the node serves clients, and logs each change.
struct Health {
    reporter: HealthReporter,
    serving: bool,
    has_served: bool,
    /// When a node that has not served yet logs the reason, once.
    explain_at: Option<Instant>,
}

impl Health {
    async fn new(reporter: HealthReporter) -> Self {
        let health =
            Self { reporter, serving: false, has_served: false, explain_at: Some(Instant::now() + EXPLAIN_AFTER) };
        health.report(false).await;
        health
    }

    async fn update(&mut self, not_serving: Option<String>) {
        let serving = not_serving.is_none();
        if let Some(reason) = not_serving.as_ref().filter(|_| !self.has_served)
            && self.explain_at.take_if(|at| *at <= Instant::now()).is_some()
        {
            tracing::info!(%reason, "has not started serving clients yet");
        }
        if std::mem::replace(&mut self.serving, serving) == serving {
            return;
        }
        self.report(serving).await;
        match not_serving {
            Some(reason) => tracing::warn!(%reason, "stopped serving clients"),
            None if self.has_served => tracing::info!("resumed serving clients"),
            None => tracing::info!("started serving clients"),
        }
        self.has_served = true;
    }

    async fn report(&self, serving: bool) {
        let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        for service in ["", "verdict.v1.Transactions"] {
            self.reporter.set_service_status(service, status).await;
        }
    }
}
