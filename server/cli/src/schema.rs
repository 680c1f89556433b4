//! `verdict schema`: the files from which the libraries create their tables, in a form that any migration tool can split.

use std::process::ExitCode;

use clap::{Args, ValueEnum};
use verdict_admin::connect::ClientError;
use verdict_outbox as outbox;
use verdict_participant::{mysql, postgres};
use verdict_support::output::{Format, print};

const INCARNATION: &str = include_str!("../../../client/participant/src/postgres/verdict_incarnation.sql");
const SQLITE_TABLE: &str = include_str!("../../../client/participant/src/sqlite/verdict_branch.sql");
const FIRST_LANE: &str = "INSERT INTO verdict_relay (lane, n) SELECT 0, 0";
const SQLITE_FIRST_LANE: &str = "INSERT INTO verdict_relay (lane, source) SELECT 0, lower(hex(randomblob(4)) || '-' || \
    hex(randomblob(2)) || '-' || hex(randomblob(2)) || '-' || hex(randomblob(2)) || '-' || hex(randomblob(6)))";
/// Some tools strip these comments.
const EITHER_COLLATION: &str = "/*M! utf8mb4_nopad_bin */ /*!80017 utf8mb4_0900_bin */";

/// Print Verdict's tables as SQL for a migration tool. Needs no cluster.
///
/// The statements leave existing tables as they are. See docs/migrations.md.
#[derive(Debug, Args)]
pub(crate) struct Schema {
    /// The kind of database.
    database: Database,
    /// What the application uses. Default: all.
    parts: Vec<Part>,
    /// Also grant this account of MariaDB or MySQL the use of the tables. Repeat the flag for the nodes and each application.
    #[arg(long, value_name = "USER[@HOST]", value_parser = quote_account)]
    grant: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Database {
    #[value(alias = "postgresql")]
    Postgres,
    Mariadb,
    Mysql,
    Sqlite,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The database is a resource.
    Transactions,
    /// A participant keeps its records there.
    BranchTable,
    /// The outbox with one lane, and the inbox.
    #[value(alias = "inbox")]
    Outbox,
}

impl Schema {
    pub(crate) fn run(&self) -> Result<ExitCode, ClientError> {
        if self.database == Database::Sqlite && self.parts.contains(&Part::Transactions) {
            return Err(ClientError::Settings("SQLite cannot prepare transactions: use branch-table".to_owned()));
        }
        if !self.grant.is_empty() && matches!(self.database, Database::Postgres | Database::Sqlite) {
            return Err(ClientError::Settings("--grant is only for mariadb and mysql".to_owned()));
        }
        let parts = Part::value_variants().iter().filter(|part| self.parts.is_empty() || self.parts.contains(part));
        let mut statements: Vec<_> = parts.flat_map(|part| split(&self.database.source(*part))).collect();
        let tables =
            statements.iter().filter_map(|it| it.strip_prefix("CREATE TABLE IF NOT EXISTS ")?.split(' ').next());
        let grants: Vec<_> =
            tables.flat_map(|table| self.grant.iter().map(move |account| grant(table, account))).collect();
        statements.extend(grants);
        print(Format::Text, &(), |()| statements.join("\n"))?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Database {
    fn source(self, part: Part) -> String {
        let with_lane =
            |tables: &str, lane: &str| format!("{tables}; {lane} WHERE NOT EXISTS (SELECT 1 FROM verdict_relay)");
        let collation = if self == Self::Mysql { "utf8mb4_0900_bin" } else { "utf8mb4_nopad_bin" };
        match (self, part) {
            (Self::Postgres, Part::Transactions) => INCARNATION.to_owned(),
            (Self::Postgres, Part::BranchTable) => postgres::table::SCHEMA.to_owned(),
            (Self::Postgres, Part::Outbox) => with_lane(outbox::postgres::SCHEMA, FIRST_LANE),
            (Self::Mariadb | Self::Mysql, Part::Transactions) => mysql::SCHEMA.to_owned(),
            (Self::Mariadb | Self::Mysql, Part::BranchTable) => mysql::table::SCHEMA.to_owned(),
            (Self::Mariadb | Self::Mysql, Part::Outbox) => with_lane(
                &outbox::mysql::SCHEMA.replace(EITHER_COLLATION, collation),
                &format!("{FIRST_LANE} FROM DUAL"),
            ),
            (Self::Sqlite, Part::Transactions) => String::new(),
            (Self::Sqlite, Part::BranchTable) => SQLITE_TABLE.to_owned(),
            (Self::Sqlite, Part::Outbox) => with_lane(outbox::sqlite::SCHEMA, SQLITE_FIRST_LANE),
        }
    }
}

fn quote_account(text: &str) -> Result<String, &'static str> {
    let (user, host) = text.rsplit_once('@').unwrap_or((text, "%"));
    if user.is_empty() || host.is_empty() || text.contains(|it: char| it.is_control() || "'\"`\\;".contains(it)) {
        return Err("write USER or USER@HOST, without quotes");
    }
    Ok(format!("'{user}'@'{host}'"))
}

fn grant(table: &str, account: &str) -> String {
    let update = if table == "verdict_branches" { "UPDATE (connection_id)" } else { "UPDATE" };
    format!("GRANT SELECT, INSERT, {update}, DELETE ON {table} TO {account};\n")
}

/// No string in these files has `--` or `;`.
fn split(source: &str) -> Vec<String> {
    let code = source.lines().map(|line| line.split_once("--").map_or(line, |(code, _)| code).trim_end());
    let code = code.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
    code.split(';').map(str::trim).filter(|it| !it.is_empty()).map(|it| format!("{it};\n")).collect()
}
