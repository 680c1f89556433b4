//! [`BrokerServer`]: a message broker that a test can kill and restart.

mod config;

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant, UNIX_EPOCH},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::{net::TcpStream, time::sleep};

use crate::{database_server::SETPRIV, ports::free_port};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broker {
    Nats,
    RabbitMq,
    Redis,
}

/// All brokers. [`Broker`] is exhaustive and released, so it cannot grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BrokerKind {
    Nats,
    RabbitMq,
    Redis,
    Kafka,
}

impl From<Broker> for BrokerKind {
    fn from(broker: Broker) -> Self {
        match broker {
            Broker::Nats => Self::Nats,
            Broker::RabbitMq => Self::RabbitMq,
            Broker::Redis => Self::Redis,
        }
    }
}

/// A message broker on loopback, with durable storage. It stops when this is dropped.
#[derive(Debug)]
pub struct BrokerServer {
    broker: BrokerKind,
    port: u16,
    folder: TempDir,
    /// For Kafka's controller and Erlang's distribution, and for Kafka's own requests.
    inner_ports: [u16; 2],
    /// Lines for the configuration file.
    settings: String,
    /// If set, the server requires TLS, a client certificate, and this password of the user `relay`.
    password: Option<String>,
    arguments: Vec<String>,
    /// In the place of the one in PATH.
    program: Option<PathBuf>,
    /// `None` while the server is down.
    process: Option<Child>,
    /// RabbitMQ's port mapper, with its port. RabbitMQ would start one that outlives it.
    port_mapper: Option<(Child, u16)>,
}

impl BrokerServer {
    pub async fn start(broker: Broker) -> Self {
        Self::start_configured(broker, "").await
    }

    /// With further lines in the server's configuration file.
    pub async fn start_configured(broker: impl Into<BrokerKind>, settings: &str) -> Self {
        Self::start_with(broker.into(), |server| settings.clone_into(&mut server.settings)).await
    }

    /// Redis as it comes from its package, with further lines. The newest one is in `target/servers`.
    pub async fn start_stock_redis(is_newest: bool, settings: &str) -> Self {
        let newest = installed("redis").join("bin/redis-server");
        Self::start_with(BrokerKind::Redis, |server| {
            server.settings = format!("appendonly no\nappendfsync everysec\nsave 3600 1 300 100 60 10000\n{settings}");
            server.program = is_newest.then_some(newest);
        })
        .await
    }

    /// A second server in the cluster of this Kafka.
    pub async fn start_kafka_peer(&self) -> Self {
        Self::start_with(BrokerKind::Kafka, |peer| {
            let (port, [controller, _], [_, inner]) = (peer.port, self.inner_ports, peer.inner_ports);
            peer.settings = format!(
                "{}
                 process.roles=broker
                 node.id=2
                 listeners=CLIENT://127.0.0.1:{port},PLAINTEXT://127.0.0.1:{inner}
                 controller.quorum.voters=1@127.0.0.1:{controller}",
                self.settings
            );
        })
        .await
    }

    /// A server that requires TLS, a client certificate, and the login of the user `relay`. See [`Self::file`].
    pub async fn start_secured(broker: BrokerKind, password: &str) -> Self {
        Self::start_with(broker, |server| {
            config::write_certificates(server.folder.path());
            server.password = Some(password.to_owned());
        })
        .await
    }

    /// `ca.pem` has signed `client.pem`, which includes its key, and the server's certificate, which names only 127.0.0.1.
    /// `other-ca.pem` has signed nothing.
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Sets the password that the running server requires after its next restart. In Kafka only for the mechanism PLAIN.
    pub fn change_password(&mut self, password: &str) {
        self.password = Some(password.to_owned());
        if self.broker == BrokerKind::RabbitMq {
            self.run_erlang(&format!(
                r#"rabbit_auth_backend_internal:change_password(<<"relay">>, <<"{password}">>, <<>>)"#
            ));
        }
    }

    /// Evaluates an expression in RabbitMQ, which is much quicker than `rabbitmqctl`. It must return `ok`.
    pub fn run_erlang(&self, expression: &str) {
        fs::write(self.file("call"), format!("{expression}.\n")).unwrap();
        let cookie = fs::read_to_string(self.file(".erlang.cookie")).unwrap();
        let mut call = Command::new("/usr/lib/erlang/bin/erl_call");
        call.args(["-address", &format!("127.0.0.1:{}", self.inner_ports[0]), "-c", &cookie, "-e"]);
        // The server refuses a name until it has noticed that its last user is gone.
        call.args(["-h", &format!("call{}", UNIX_EPOCH.elapsed().unwrap().as_micros())]);
        let output = call.stdin(File::open(self.file("call")).unwrap()).output().unwrap();
        assert!(output.stdout.starts_with(b"{ok, ok}"), "{output:?}");
    }

    async fn start_with(broker: BrokerKind, configure: impl FnOnce(&mut Self)) -> Self {
        let port_mapper = (broker == BrokerKind::RabbitMq).then(|| {
            let port = free_port();
            let mut command = server_command(find_program("epmd"));
            command.args(["-address", "127.0.0.1", "-port", &port.to_string()]);
            (command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap(), port)
        });
        let folder = tempfile::tempdir().unwrap();
        let mut server = Self {
            broker,
            port: free_port(),
            folder,
            inner_ports: [free_port(), free_port()],
            settings: String::new(),
            password: None,
            arguments: Vec::new(),
            program: None,
            process: None,
            port_mapper,
        };
        configure(&mut server);
        server.restart().await;
        server
    }

    #[must_use]
    pub fn url(&self) -> String {
        let address = format!("127.0.0.1:{}", self.port);
        let (plain, secure) = match self.broker {
            BrokerKind::Nats => ("nats", "tls"),
            BrokerKind::RabbitMq => ("amqp", "amqps"),
            BrokerKind::Redis => ("redis", "rediss"),
            BrokerKind::Kafka => return address,
        };
        match &self.password {
            Some(password) => {
                format!("{secure}://relay:{}@{address}", password.replace('@', "%40").replace('/', "%2F"))
            }
            None => format!("{plain}://{address}"),
        }
    }

    /// Kills the server without a clean shutdown.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Kills the server, and deletes all its files.
    pub fn lose_disk(&mut self) {
        self.kill();
        self.folder = tempfile::tempdir().unwrap();
    }

    /// Stops the process, whose connections stay open.
    pub fn pause(&self) {
        kill_process(Pid::from_child(self.process.as_ref().unwrap()), Signal::STOP).unwrap();
    }

    pub fn resume(&self) {
        kill_process(Pid::from_child(self.process.as_ref().unwrap()), Signal::CONT).unwrap();
    }

    /// Starts the server on the same port and data, and waits until it accepts connections.
    pub async fn restart(&mut self) {
        self.kill();
        let folder = self.folder.path();
        let log = File::options().create(true).append(true).open(folder.join("server.log")).unwrap();
        let mut command = self.command(folder);
        command.args(&self.arguments);
        self.process = Some(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        let by = Instant::now() + Duration::from_secs(120);
        while TcpStream::connect(("127.0.0.1", self.port)).await.is_err() {
            let is_running = self.process.as_mut().unwrap().try_wait().unwrap().is_none();
            let log = || fs::read_to_string(folder.join("server.log")).unwrap();
            assert!(is_running && Instant::now() < by, "{:?} does not start: {}", self.broker, log());
            sleep(Duration::from_millis(20)).await;
        }
    }

    fn command(&self, folder: &Path) -> Command {
        let port = self.port.to_string();
        let config = folder.join("server.conf");
        fs::write(&config, self.config()).unwrap();
        match self.broker {
            BrokerKind::Kafka => {
                if !folder.join("data").exists() {
                    let mut format = kafka("kafka.tools.StorageTool");
                    format.args(["format", "--cluster-id", "dmVyZGljdC10ZXN0LWtpdA", "--config"]).arg(&config);
                    if let Some(password) = &self.password {
                        format.args(["--add-scram", &format!("SCRAM-SHA-512=[name=relay,password={password}]")]);
                    }
                    let output = format.output().unwrap();
                    assert!(output.status.success(), "{output:?}");
                }
                let mut command = kafka("kafka.Kafka");
                command.arg(config);
                command
            }
            BrokerKind::Nats => {
                let mut command = server_command(find_program("nats-server"));
                command.args(["--addr", "127.0.0.1", "--port", &port, "--jetstream", "--store_dir"]).arg(folder);
                command.arg("--config").arg(config);
                command
            }
            BrokerKind::RabbitMq => {
                let mut command = server_command("/usr/lib/rabbitmq/bin/rabbitmq-server".into());
                let port_mapper = self.port_mapper.as_ref().map_or(0, |(_, port)| *port);
                command
                    .env("HOME", folder)
                    .env("RABBITMQ_MNESIA_BASE", folder.join("data"))
                    .env("RABBITMQ_LOG_BASE", folder.join("log"))
                    .env("RABBITMQ_PID_FILE", folder.join("pid"))
                    .env("RABBITMQ_ENABLED_PLUGINS_FILE", folder.join("plugins"))
                    .env("RABBITMQ_CONF_ENV_FILE", "/dev/null")
                    .env("RABBITMQ_NODENAME", format!("test-{port}@localhost"))
                    .env("RABBITMQ_CONFIG_FILE", config)
                    .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "+sbt u -kernel inet_dist_use_interface {127,0,0,1}")
                    .env("RABBITMQ_DIST_PORT", self.inner_ports[0].to_string())
                    .env("ERL_EPMD_PORT", port_mapper.to_string())
                    // Makes the server this process, not a child of it.
                    .env("RUNNING_UNDER_SYSTEMD", "1");
                command
            }
            BrokerKind::Redis => {
                let mut command = server_command(self.program.clone().unwrap_or_else(|| find_program("redis-server")));
                command.arg(config).args(["--bind", "127.0.0.1", "--dir"]).arg(folder);
                command
            }
        }
    }
}

/// Where `setpriv` exists, the server ends with this process, even after SIGKILL.
fn server_command(program: PathBuf) -> Command {
    if !Path::new(SETPRIV).exists() {
        return Command::new(program);
    }
    let mut command = Command::new(SETPRIV);
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

fn installed(server: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/servers").join(server);
    assert!(folder.is_dir(), "{server} is missing: run `.ci/setup servers`");
    folder
}

fn kafka(class: &str) -> Command {
    let jars = installed("kafka");
    let mut java = server_command(find_program("java"));
    java.args(["-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData"]);
    java.args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp"]).arg(jars.join("*")).arg(class);
    java
}

/// Searches PATH, then the folder of daemons, which the PATH of many users lacks.
fn find_program(name: &str) -> PathBuf {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut programs = env::split_paths(&path).chain(["/usr/sbin".into()]).map(|folder| folder.join(name));
    programs.find(|program| program.is_file()).unwrap_or_else(|| panic!("{name} is neither in PATH nor in /usr/sbin"))
}

/// Three NATS servers that replicate streams: `node-0`, `node-1` and `node-2`.
pub async fn nats_cluster() -> [BrokerServer; 3] {
    let addresses = [(); 3].map(|()| format!("nats://127.0.0.1:{}", free_port()));
    let routes = addresses.join(",");
    let start = |index: usize| {
        let (name, address) = (format!("node-{index}"), addresses[index].clone());
        let arguments = [("--name", name), ("--cluster_name", "test".to_owned()), ("--cluster", address)];
        let arguments = arguments.into_iter().chain([("--routes", routes.clone())]);
        let arguments = arguments.flat_map(|(option, value)| [option.to_owned(), value]).collect();
        BrokerServer::start_with(BrokerKind::Nats, |server| server.arguments = arguments)
    };
    [start(0).await, start(1).await, start(2).await]
}

impl Drop for BrokerServer {
    fn drop(&mut self) {
        self.kill();
        crate::logs::print_after_failure(&self.folder.path().join("server.log"));
        if let Some((port_mapper, _)) = &mut self.port_mapper {
            port_mapper.kill().unwrap();
            port_mapper.wait().unwrap();
        }
    }
}
