//! [`BrokerServer`]: a message broker that a test can kill and restart.

use std::{
    env,
    fs::File,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use tempfile::TempDir;
use tokio::{net::TcpStream, time::sleep};

use crate::ports::free_port;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broker {
    Nats,
    RabbitMq,
    Redis,
}

/// A message broker on loopback, with durable storage. It stops when this is dropped.
#[derive(Debug)]
pub struct BrokerServer {
    broker: Broker,
    port: u16,
    folder: TempDir,
    arguments: Vec<String>,
    /// `None` while the server is down.
    process: Option<Child>,
    /// RabbitMQ's port mapper, with its port. RabbitMQ would start one that outlives it.
    port_mapper: Option<(Child, u16)>,
}

impl BrokerServer {
    pub async fn start(broker: Broker) -> Self {
        Self::start_with(broker, Vec::new()).await
    }

    async fn start_with(broker: Broker, arguments: Vec<String>) -> Self {
        let port_mapper = (broker == Broker::RabbitMq).then(|| {
            let port = free_port();
            let mut command = Command::new(find_program("epmd"));
            command.args(["-address", "127.0.0.1", "-port", &port.to_string()]);
            (command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap(), port)
        });
        let folder = tempfile::tempdir().unwrap();
        let mut server = Self { broker, port: free_port(), folder, arguments, process: None, port_mapper };
        server.restart().await;
        server
    }

    #[must_use]
    pub fn url(&self) -> String {
        let scheme = match self.broker {
            Broker::Nats => "nats",
            Broker::RabbitMq => "amqp",
            Broker::Redis => "redis",
        };
        format!("{scheme}://127.0.0.1:{}", self.port)
    }

    /// Kills the server without a clean shutdown.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Starts the server on the same port and data, and waits until it accepts connections.
    pub async fn restart(&mut self) {
        self.kill();
        let folder = self.folder.path();
        let log = File::options().create(true).append(true).open(folder.join("server.log")).unwrap();
        let mut command = self.command(folder);
        command.args(&self.arguments);
        self.process = Some(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        let by = Instant::now() + Duration::from_secs(60);
        while TcpStream::connect(("127.0.0.1", self.port)).await.is_err() {
            assert!(Instant::now() < by, "{:?} does not start: see {}", self.broker, folder.display());
            sleep(Duration::from_millis(20)).await;
        }
    }

    fn command(&self, folder: &Path) -> Command {
        let port = self.port.to_string();
        match self.broker {
            Broker::Nats => {
                let mut command = Command::new(find_program("nats-server"));
                command.args(["--addr", "127.0.0.1", "--port", &port, "--jetstream", "--store_dir"]).arg(folder);
                command
            }
            Broker::RabbitMq => {
                let mut command = Command::new("/usr/lib/rabbitmq/bin/rabbitmq-server");
                let port_mapper = self.port_mapper.as_ref().map_or(0, |(_, port)| *port);
                command
                    .env("HOME", folder)
                    .env("RABBITMQ_MNESIA_BASE", folder.join("data"))
                    .env("RABBITMQ_LOG_BASE", folder.join("log"))
                    .env("RABBITMQ_PID_FILE", folder.join("pid"))
                    .env("RABBITMQ_ENABLED_PLUGINS_FILE", folder.join("plugins"))
                    .env("RABBITMQ_CONF_ENV_FILE", "/dev/null")
                    .env("RABBITMQ_NODENAME", format!("test-{port}@localhost"))
                    .env("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1")
                    .env("RABBITMQ_NODE_PORT", &port)
                    .env("RABBITMQ_DIST_PORT", free_port().to_string())
                    .env("ERL_EPMD_PORT", port_mapper.to_string())
                    // Makes the server this process, not a child of it.
                    .env("RUNNING_UNDER_SYSTEMD", "1");
                command
            }
            Broker::Redis => {
                let mut command = Command::new(find_program("redis-server"));
                command.args(["--bind", "127.0.0.1", "--port", &port, "--dir"]).arg(folder);
                command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
                command
            }
        }
    }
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
        BrokerServer::start_with(Broker::Nats, arguments)
    };
    [start(0).await, start(1).await, start(2).await]
}

impl Drop for BrokerServer {
    fn drop(&mut self) {
        self.kill();
        if let Some((port_mapper, _)) = &mut self.port_mapper {
            port_mapper.kill().unwrap();
            port_mapper.wait().unwrap();
        }
    }
}
