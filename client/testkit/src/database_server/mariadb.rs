//! What is special about a MariaDB or MySQL server.

use mysql_async::{Row, Value, prelude::Queryable as _};
use verdict_connect::mysql::Connector;

use super::{Access, DatabaseServer, Product, QueryError, ServerError};

/// Small, since the databases hold only some thousand rows.
fn log_size(server: &DatabaseServer) -> String {
    format!("--innodb-{}=8M", if server.product == Product::Mysql { "redo-log-capacity" } else { "log-file-size" })
}

pub(super) async fn init(server: &DatabaseServer) -> Result<(), ServerError> {
    let is_mysql = server.product == Product::Mysql;
    // With a login, root can log in through a socket only. The server has none, so only the application can connect.
    let own: &[&str] = match (is_mysql, server.password().is_some()) {
        (true, true) => &["--initialize"],
        (true, false) => &["--initialize-insecure"],
        (false, true) => &["--skip-test-db", "--auth-root-authentication-method=socket"],
        (false, false) => &["--skip-test-db", "--auth-root-authentication-method=normal"],
    };
    let mut arguments: Vec<_> = ["--no-defaults"].iter().chain(own).map(ToString::to_string).collect();
    arguments.extend([log_size(server), format!("--datadir={}", server.data_folder().display()), tmpdir(server)]);
    server.run_as.run(&server.programs.init, arguments).await?;
    let Access::Login { user, password, database } = &server.access else { return Ok(()) };
    // The collation compares names byte by byte, trailing spaces included.
    let collation = if is_mysql { "utf8mb4_0900_bin" } else { "utf8mb4_nopad_bin" };
    let mut statements = format!(
        "CREATE DATABASE IF NOT EXISTS {database} CHARACTER SET utf8mb4 COLLATE {collation};\n\
         CREATE USER IF NOT EXISTS {user}@'127.0.0.1' IDENTIFIED BY '{password}';\n\
         GRANT CREATE, SELECT, INSERT, UPDATE, DELETE ON {database}.* TO {user}@'127.0.0.1';\n\
         GRANT PROCESS ON *.* TO {user}@'127.0.0.1';\n"
    );
    if is_mysql {
        statements += &format!("GRANT XA_RECOVER_ADMIN ON *.* TO {user}@'127.0.0.1';\n");
        for table in ["data_lock_waits", "data_locks"] {
            statements += &format!("GRANT SELECT ON performance_schema.{table} TO {user}@'127.0.0.1';\n");
        }
    }
    server.write_file("start.sql", &statements)
}

/// Not `/tmp`: a starting server deletes all temporary tables in this folder, even those of another running server.
fn tmpdir(server: &DatabaseServer) -> String {
    format!("--tmpdir={}", server.folder.display())
}

pub(super) fn arguments(server: &DatabaseServer) -> Vec<String> {
    let path = |name: &str| server.folder.join(name).display().to_string();
    let mut arguments = vec![
        "--no-defaults".to_owned(),
        format!("--datadir={}", server.data_folder().display()),
        tmpdir(server),
        format!("--pid-file={}", path("pid")),
        "--bind-address=127.0.0.1".to_owned(),
        format!("--port={}", server.port),
        // No socket: its path may be too long.
        "--socket=".to_owned(),
        "--innodb-flush-log-at-trx-commit=1".to_owned(),
        log_size(server),
    ];
    if server.product == Product::Mysql {
        // The X protocol would listen on a fixed port of all interfaces.
        arguments.push("--loose-mysqlx=OFF".to_owned());
    }
    if server.password().is_some() {
        // Addresses are not resolved to names, since the user is one of 127.0.0.1.
        arguments.extend([format!("--init-file={}", path("start.sql")), "--skip-name-resolve".to_owned()]);
    }
    arguments.extend(server.settings.iter().map(|setting| format!("--{setting}")));
    arguments
}

pub(super) async fn query(url: &str, sql: &str) -> Result<Vec<Vec<String>>, QueryError> {
    let mut connection = Connector::new(url)?.connect().await?;
    let rows: Vec<Row> = connection.query(sql).await?;
    connection.disconnect().await?;
    Ok(rows.into_iter().map(|row| row.unwrap().into_iter().map(text).collect()).collect())
}

/// The server sends all values as text, since the query has no parameters.
fn text(value: Value) -> String {
    match value {
        Value::NULL => String::new(),
        Value::Bytes(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        value @ (Value::Int(_)
        | Value::UInt(_)
        | Value::Float(_)
        | Value::Double(_)
        | Value::Date(..)
        | Value::Time(..)) => value.as_sql(true),
    }
}
