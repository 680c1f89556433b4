//! Reads text as bytes. A database with the encoding `SQL_ASCII` stores any bytes, and fails a whole query that would send
//! text that is no UTF-8.

use tokio_postgres::Row;

use crate::Error;

/// The SQL for a column's bytes. Other encodings are converted to UTF-8.
pub(super) fn bytes_of(column: &str) -> String {
    let encoding = "CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END";
    format!("convert_to({column}, (SELECT ({encoding})::name))")
}

/// A select list of these columns as bytes, with their own names.
pub(super) fn select_bytes(columns: &[&str]) -> String {
    columns.iter().map(|column| format!("{} AS {column}", bytes_of(column))).collect::<Vec<_>>().join(", ")
}

pub(super) fn exact<'a>(row: &'a Row, column: &str) -> Result<&'a str, Error> {
    str::from_utf8(row.get(column)).map_err(|_| format!("the column {column} is no UTF-8").into())
}

pub(super) fn lossy(row: &Row, column: &str) -> String {
    String::from_utf8_lossy(row.get(column)).into_owned()
}
