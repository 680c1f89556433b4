//! An inbox in PostgreSQL.

use std::fmt::Write as _;

use bytes::BytesMut;
use tokio_postgres::{
    Error, GenericClient, Row,
    types::{IsNull, ToSql, Type, to_sql_checked},
};

use crate::inbox::{Database, Value};

impl<C: GenericClient> Database for &C {
    type Error = Error;

    const LOCK_EXISTING_KEY: &'static str =
        "ON CONFLICT (consumer, event_key) DO UPDATE SET version = verdict_inbox_key.version";
    const FOR_UPDATE: &'static str = " FOR UPDATE";

    async fn execute(&mut self, sql: &str, values: Vec<Value>) -> Result<u64, Error> {
        if values.is_empty() {
            return self.batch_execute(sql).await.map(|()| 0);
        }
        GenericClient::execute(*self, &numbered(sql), &parameters(&values)).await
    }

    async fn insert(&mut self, sql: &str, values: Vec<Value>) -> Result<bool, Error> {
        Ok(Database::execute(self, &format!("{sql} ON CONFLICT DO NOTHING"), values).await? == 1)
    }

    async fn query(&mut self, sql: &str, values: Vec<Value>) -> Result<Vec<Vec<Value>>, Error> {
        let rows = GenericClient::query(*self, &numbered(sql), &parameters(&values)).await?;
        rows.iter().map(read_row).collect()
    }

    async fn may_mark(&mut self) -> Result<bool, Error> {
        let query = "SELECT bool_and(has_table_privilege(name, 'SELECT') AND has_table_privilege(name, 'UPDATE')) \
                     FROM unnest(ARRAY['verdict_inbox', 'verdict_inbox_parked']) name";
        GenericClient::query_one(*self, query, &[]).await?.try_get(0)
    }
}

/// Writes `$1`, `$2` … for each `?`.
fn numbered(sql: &str) -> String {
    let mut parts = sql.split('?');
    let mut numbered = parts.next().unwrap_or_default().to_owned();
    for (number, part) in parts.enumerate() {
        // Writing to a string can't fail.
        let _ = write!(numbered, "${}{part}", number + 1);
    }
    numbered
}

fn parameters(values: &[Value]) -> Vec<&(dyn ToSql + Sync)> {
    values.iter().map(|value| value as &(dyn ToSql + Sync)).collect()
}

fn read_row(row: &Row) -> Result<Vec<Value>, Error> {
    let value = |(index, column): (usize, &tokio_postgres::Column)| {
        Ok(match *column.type_() {
            Type::INT8 => row.try_get::<_, Option<i64>>(index)?.into(),
            Type::BYTEA => Value::Bytes(row.try_get(index)?),
            _ => Value::Text(row.try_get(index)?),
        })
    };
    row.columns().iter().enumerate().map(value).collect()
}

impl ToSql for Value {
    fn to_sql(&self, r#type: &Type, out: &mut BytesMut) -> Result<IsNull, crate::Error> {
        match self {
            Self::Null => Ok(IsNull::Yes),
            Self::Integer(value) => value.to_sql(r#type, out),
            Self::Text(value) => value.to_sql(r#type, out),
            Self::Bytes(value) => value.to_sql(r#type, out),
        }
    }

    fn accepts(r#type: &Type) -> bool {
        [Type::INT8, Type::TEXT, Type::BYTEA].contains(r#type)
    }

    to_sql_checked!();
}
