//! The program `verdict-test-server`.

use std::{
    error::Error,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Child, Command, ExitCode, Stdio},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use clap::{Parser, ValueEnum};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::oneshot,
    time::sleep,
};

use crate::{
    broker_server::{BrokerKind, BrokerServer},
    database_server::{DatabaseServer, Dbms, Product},
};

type Failure = Box<dyn Error>;

static IS_ANNOUNCED: AtomicBool = AtomicBool::new(false);

/// Starts a database or a broker for a test, on a free port of 127.0.0.1, with its files in a new folder of TMPDIR.
///
/// When the server accepts connections, the program prints one line: the connection string. No password is needed.
/// If the server does not start, it prints the reason to standard error instead, and fails.
///
/// It stops the server and removes the files when its standard input closes, or at SIGINT, SIGTERM or SIGHUP. So give
/// it a pipe and keep that open: then the server ends with the test, even if the test is killed.
///
/// At SIGUSR1 it kills a database, starts it again with the same files and port, and prints the line again.
#[derive(Parser)]
#[command(name = "verdict-test-server", verbatim_doc_comment)]
struct Arguments {
    kind: Kind,
    /// For a database, an option of its server without the dashes, such as max_connections=20 or skip-ssl. For a
    /// broker, a line of its configuration file. PostgreSQL starts with max_prepared_transactions=100
    settings: Vec<String>,
    /// Creates an empty database. May be repeated: the connection string ends with the first name
    #[arg(long, value_name = "NAME")]
    database: Vec<String>,
    /// Appends the log of a database to this file, which stays
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// The system identifier of PostgreSQL. By default each server has its own
    #[arg(long, value_name = "NUMBER")]
    system_identifier: Option<u64>,
    /// Starts PostgreSQL as a standby of the server with this connection string
    #[arg(long, value_name = "URL", conflicts_with_all = ["system_identifier", "database"])]
    standby_of: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// postgres://postgres@127.0.0.1:PORT/postgres. From PATH, or Debian's
    Postgres,
    /// The same, from target/servers of the checkout that built this program. `.ci/setup servers` fills that folder
    NewestPostgres,
    /// mysql://root@127.0.0.1:PORT/
    Mariadb,
    /// The same, for Oracle's server from target/servers
    Mysql,
    /// nats://127.0.0.1:PORT, with JetStream
    Nats,
    /// redis://127.0.0.1:PORT
    Redis,
    /// amqp://127.0.0.1:PORT
    Rabbitmq,
    /// 127.0.0.1:PORT. From target/servers
    Kafka,
}

/// The `main` of `verdict-test-server`, which needs private parts of this crate.
#[doc(hidden)]
#[tokio::main(flavor = "current_thread")]
pub async fn run_test_server() -> ExitCode {
    let arguments = Arguments::parse();
    let [mut interrupt, mut terminate, mut hangup] =
        [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()].map(|kind| signal(kind).unwrap());
    let (open, closed) = oneshot::channel::<()>();
    thread::spawn(move || {
        drop(io::copy(&mut io::stdin(), &mut io::sink()));
        drop(open);
    });
    // Dropping `serve` stops the server, also while it starts.
    tokio::select! {
        Err(error) = serve(&arguments) => {
            let causes = std::iter::successors(Some(&*error), |error| (*error).source());
            eprintln!("error: {}", causes.map(ToString::to_string).collect::<Vec<_>>().join(": "));
            return ExitCode::FAILURE;
        }
        _ = closed => if !IS_ANNOUNCED.load(Relaxed) {
            eprintln!("error: standard input closed before the server was ready: keep it open");
            return ExitCode::FAILURE;
        },
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    ExitCode::SUCCESS
}

/// Returns only if it fails.
async fn serve(arguments: &Arguments) -> Result<(), Failure> {
    if arguments.system_identifier.is_some() && !matches!(arguments.kind, Kind::Postgres | Kind::NewestPostgres) {
        return Err("--system-identifier is only for PostgreSQL".into());
    }
    if arguments.standby_of.is_some() && !matches!(arguments.kind, Kind::Postgres | Kind::NewestPostgres) {
        return Err("--standby-of is only for PostgreSQL".into());
    }
    let is_plain = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    if let Some(name) = arguments.database.iter().find(|name| !is_plain(name)) {
        return Err(format!("--database {name:?}: use only letters, digits, _ and -").into());
    }
    match arguments.kind {
        Kind::Postgres | Kind::NewestPostgres => serve_database(Product::Postgres, arguments).await,
        Kind::Mariadb => serve_database(Product::Mariadb, arguments).await,
        Kind::Mysql => serve_database(Product::Mysql, arguments).await,
        Kind::Nats => serve_broker(BrokerKind::Nats, arguments).await,
        Kind::Redis => serve_broker(BrokerKind::Redis, arguments).await,
        Kind::Rabbitmq => serve_broker(BrokerKind::RabbitMq, arguments).await,
        Kind::Kafka => serve_broker(BrokerKind::Kafka, arguments).await,
    }
}

async fn serve_broker(kind: BrokerKind, arguments: &Arguments) -> Result<(), Failure> {
    if !arguments.database.is_empty() || arguments.log.is_some() {
        return Err("--database and --log are only for databases".into());
    }
    let server = BrokerServer::start_configured(kind, &arguments.settings.join("\n")).await;
    announce(&server.url()).await
}

async fn serve_database(product: Product, arguments: &Arguments) -> Result<(), Failure> {
    let folder = tempfile::Builder::new().prefix("verdict-test-server-").tempdir()?;
    let server = create_files(product, folder.path().join("server"), arguments).await?;
    let log = arguments.log.clone().unwrap_or_else(|| folder.path().join("server.log"));
    let output = File::options().create(true).append(true).open(&log);
    let output = output.map_err(|error| format!("cannot write {}: {error}", log.display()))?;
    let spec = server.process_spec();
    let mut command = Command::new(spec.program);
    command.args(spec.arguments).current_dir("/").process_group(0);
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
    let mut crashes = signal(SignalKind::user_defined1())?;
    let mut missing = arguments.database.iter();
    loop {
        let mut process = Process { child: command.spawn()?, kill_signal: spec.kill_signal };
        let ready = async {
            server.wait_until_ready().await?;
            let (quote, default) = if server.dbms == Dbms::Postgres { ('"', "postgres") } else { ('`', "") };
            for name in &mut missing {
                server.query(&format!("CREATE DATABASE {quote}{name}{quote}")).await?;
            }
            let login = if server.dbms == Dbms::Postgres { "postgres://postgres" } else { "mysql://root" };
            let database = arguments.database.first().map_or(default, String::as_str);
            announce(&format!("{login}@127.0.0.1:{}/{database}", server.port)).await
        };
        tokio::select! {
            failure = ready => return failure,
            () = process.ended() => break,
            _ = crashes.recv() => {}
        }
    }
    Err(format!("{product} has ended. Its log:\n{}", fs::read_to_string(log)?).into())
}

async fn create_files(product: Product, folder: PathBuf, arguments: &Arguments) -> Result<DatabaseServer, Failure> {
    let is_postgres = product == Product::Postgres;
    let default = if is_postgres { "max_prepared_transactions=100" } else { "innodb-buffer-pool-size=16M" };
    let settings = [default.to_owned()].into_iter().chain(arguments.settings.clone()).collect();
    let is_newest = matches!(arguments.kind, Kind::NewestPostgres | Kind::Mysql);
    let server = DatabaseServer::open(product, is_newest, folder, settings)?;
    if let Some(primary) = &arguments.standby_of {
        server.init_as_standby_of(primary).await?;
        return Ok(server);
    }
    server.init_from_template().await;
    if is_postgres {
        // All copies of the template have the same identifier. SQL shows it as a signed number.
        let identifier = arguments.system_identifier.unwrap_or_else(|| rand::random::<u64>() >> 1);
        server.set_system_identifier(identifier).await?;
    }
    Ok(server)
}

async fn announce(url: &str) -> Result<(), Failure> {
    writeln!(io::stdout(), "{url}")?;
    IS_ANNOUNCED.store(true, Relaxed);
    std::future::pending().await
}

/// A database server, which is killed when this is dropped.
struct Process {
    child: Child,
    kill_signal: Signal,
}

impl Process {
    fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    async fn ended(&mut self) {
        while self.is_running() {
            sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.is_running() && kill_process(Pid::from_child(&self.child), self.kill_signal).is_ok() {
            drop(self.child.wait());
        }
    }
}
