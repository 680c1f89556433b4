//! Exports a snapshot and runs `pg_dump` on it, or creates a restore point.

use std::path::{Path, PathBuf};

use tokio::process::Command;
use verdict_connect::postgres::Connector;

use super::{CONNECTION_OPTIONS, Session, archive, client_command, major_version, microseconds, number, refuse_pooler};
use crate::point::{
    database::Database,
    error::{Result, failed},
    folder,
    manifest::{PreparedBranch, Product, RestorePoint},
    pause::Source,
    programs::{self, Running},
    take::Purpose,
};

/// The session stays idle in this transaction for as long as its snapshot is used. Aurora shows no position.
const EXPORT_SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
    SELECT name, set_config(name, '0', true) FROM pg_settings
        WHERE name IN ('idle_in_transaction_session_timeout', 'transaction_timeout');
    SELECT pg_export_snapshot(), CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_current_wal_insert_lsn() END";

/// What only the dump of the data would find.
const FIND_UNREADABLE: &str = "
    SELECT 'sequence ' || seqrelid::regclass || ': grant the role pg_read_all_data' FROM pg_sequence JOIN pg_class ON oid = seqrelid
        WHERE relpersistence <> 't' AND NOT has_sequence_privilege(seqrelid, 'SELECT')
        AND NOT EXISTS (SELECT FROM pg_depend WHERE objid = seqrelid AND deptype = 'e')
    UNION ALL SELECT 'some rows of ' || oid::regclass || ': give the role BYPASSRLS' FROM pg_class
        WHERE relrowsecurity AND relkind = 'r' AND row_security_active(oid)
        AND NOT EXISTS (SELECT FROM pg_depend WHERE objid = pg_class.oid AND deptype = 'e')
    UNION ALL SELECT 'large object ' || oid || ': grant the role ' || lomowner::regrole FROM pg_largeobject_metadata
        WHERE lomacl IS NULL AND NOT pg_has_role(lomowner, 'USAGE') AND current_setting('lo_compat_privileges') = 'off'
    LIMIT 1";
/// Other options may leave out what the login cannot read.
const WHOLE_DUMP_OPTIONS: [&str; 9] =
    ["--jobs", "-j", "--format", "-F", "--compress", "-Z", "--no-owner", "--no-acl", "--verbose"];

#[derive(Debug)]
pub(in crate::point) struct Capture {
    database: Database,
    connector: Connector,
    task: Task,
    session: Option<Session>,
    snapshot: Option<String>,
}

#[derive(Debug)]
enum Task {
    Dump { program: PathBuf, file: PathBuf },
    RestorePoint,
    Snapshot,
}

impl Capture {
    pub(in crate::point) async fn open(
        database: &Database,
        connector: &Connector,
        purpose: Purpose<'_>,
    ) -> Result<Self> {
        let session = Session::open(connector).await?;
        let task = match purpose {
            Purpose::Dumps { folder } => {
                let file = folder.join(format!("{}.dump", database.name));
                Task::Dump { program: try_dump(database, connector, &session, &file).await?, file }
            }
            Purpose::Logs => check_restore_points(&session).await.map(|()| Task::RestorePoint)?,
            Purpose::Snapshots => Task::Snapshot,
        };
        Ok(Self { database: database.clone(), connector: connector.clone(), task, session: None, snapshot: None })
    }

    fn session(&self) -> &Session {
        self.session.as_ref().expect("each attempt connects first")
    }
}

fn dump_command(program: &Path, database: &Database, connector: &Connector, file: &Path) -> Result<Command> {
    let mut command = client_command(program, connector)?;
    let is_parallel = database.options.iter().any(|it| it.starts_with("--jobs") || it.starts_with("-j"));
    command.arg(if is_parallel { "--format=directory" } else { "--format=custom" });
    command.args(&database.options).arg("--file").arg(file);
    Ok(command)
}

/// Finds the program, and lets it dump everything but the data.
async fn try_dump(database: &Database, connector: &Connector, session: &Session, file: &Path) -> Result<PathBuf> {
    database.refuse_options(&[&CONNECTION_OPTIONS[..], &["--snapshot", "--create", "-C"]].concat())?;
    refuse_pooler(database, connector).await?;
    let [major] = session.row("SELECT current_setting('server_version_num')::int / 10000").await?;
    let (wanted, major) = (format!("pg_dump {major} or newer"), number(&major)?);
    let program = programs::find(database, &["pg_dump"], &wanted, |it| major_version(it) >= Some(major)).await?;
    let keeps_all_data = |option: &String| WHOLE_DUMP_OPTIONS.iter().any(|it| option.starts_with(it));
    if database.options.iter().all(keeps_all_data)
        && let Some([what]) = session.rows(FIND_UNREADABLE).await?.first()
    {
        return Err(failed(format!("permission denied for {what}")));
    }
    let mut command = dump_command(&program, database, connector, file)?;
    Running::start(command.args(["--exclude-table-data=*.*", "--no-blobs", "--no-sync"]))?.wait().await?;
    folder::remove(file).map(|()| program)
}

async fn check_restore_points(session: &Session) -> Result<()> {
    if session.is_true("current_setting('wal_level') = 'minimal'").await? {
        return Err(failed("a restore point needs wal_level = replica"));
    }
    let is_allowed = "has_function_privilege('pg_create_restore_point(text)', 'EXECUTE') \
        AND (current_setting('archive_mode') = 'off' OR has_function_privilege('pg_switch_wal()', 'EXECUTE'))";
    if !session.is_true(is_allowed).await? {
        let [role] = session.row("SELECT quote_ident(current_user)").await?;
        return Err(failed(format!(
            "a privilege is missing: GRANT EXECUTE ON FUNCTION pg_create_restore_point, pg_switch_wal TO {role}"
        )));
    }
    Ok(())
}

async fn create_restore_point(session: &Session, point: &str) -> Result<Product> {
    let create = format!("SELECT {}, pg_create_restore_point('{point}')", microseconds("statement_timestamp()"));
    let [time_us, lsn] = session.row(&create).await?;
    // The view has only the lower 32 bits of each number. The whole one is that which is nearest to the next number.
    let list = format!(
        "SELECT gid, next + ((transaction::text::bigint - next + 2147483648) & 4294967295) - 2147483648, {} \
         FROM pg_prepared_xacts, (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS next) AS numbers \
         WHERE database = current_database() AND gid LIKE 'verdict:%'",
        microseconds("prepared")
    );
    let read = |[name, transaction, time_us]: [String; 3]| {
        Ok(PreparedBranch { name, transaction: number(&transaction)?, time_us: number(&time_us)? })
    };
    let prepared = session.rows(&list).await?.into_iter().map(read).collect::<Result<_>>()?;
    Ok(Product::Postgres { lsn: Some(lsn), restore_point: Some(RestorePoint { time_us: number(&time_us)?, prepared }) })
}

#[tonic::async_trait]
impl Source for Capture {
    async fn connect(&mut self) -> Result<()> {
        self.session = Some(Session::open(&self.connector).await?);
        Ok(())
    }

    async fn capture(&mut self, point: &str) -> Result<Product> {
        if matches!(self.task, Task::RestorePoint) {
            return create_restore_point(self.session(), point).await;
        }
        let [snapshot, lsn] = self.session().row(EXPORT_SNAPSHOT).await?;
        self.snapshot = Some(snapshot);
        Ok(Product::Postgres { lsn: Some(lsn).filter(|lsn| !lsn.is_empty()), restore_point: None })
    }

    fn discard(&mut self) {
        (self.session, self.snapshot) = (None, None);
    }

    async fn finish(&mut self, product: &mut Product) -> Result<()> {
        match &self.task {
            Task::Dump { program, file } => {
                let mut command = dump_command(program, &self.database, &self.connector, file)?;
                command.args(["--snapshot", self.snapshot().expect("the attempt has exported it")]);
                Running::start(&mut command)?.finish(&self.database.name).await
            }
            Task::RestorePoint => {
                let Product::Postgres { lsn: Some(lsn), .. } = product else { unreachable!("`capture` has made it") };
                archive::wait_for(self.session(), &self.database.name, lsn).await
            }
            Task::Snapshot => Ok(()),
        }
    }

    fn dump_file(&self) -> Option<&Path> {
        if let Task::Dump { file, .. } = &self.task { Some(file) } else { None }
    }

    fn snapshot(&self) -> Option<&str> {
        self.snapshot.as_deref()
    }
}
