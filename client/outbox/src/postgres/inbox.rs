//! An inbox in PostgreSQL.

use bytes::BytesMut;
use tokio_postgres::{
    Error, GenericClient, Row,
    types::{IsNull, ToSql, Type, to_sql_checked},
};

use crate::{
    inbox::{Database, Value},
    statements::postgres::{self as shared, numbered},
};

impl<C: GenericClient> Database for &C {
    type Error = Error;

    const LOCK_EXISTING_KEY: &'static str = shared::LOCK_EXISTING_KEY;
    const FOR_UPDATE: &'static str = " FOR UPDATE";

    async fn execute(&mut self, sql: &str, values: Vec<Value>) -> Result<u64, Error> {
        if values.is_empty() {
            return self.batch_execute(sql).await.map(|()| 0);
        }
        GenericClient::execute(*self, &numbered(sql), &parameters(&values)).await
    }

    async fn insert(&mut self, sql: &str, values: Vec<Value>) -> Result<bool, Error> {
        Ok(Database::execute(self, &shared::unless_present(sql), values).await? == 1)
    }

    async fn query(&mut self, sql: &str, values: Vec<Value>) -> Result<Vec<Vec<Value>>, Error> {
        let rows = GenericClient::query(*self, &numbered(sql), &parameters(&values)).await?;
        rows.iter().map(read_row).collect()
    }

    async fn require_transaction(&mut self) -> Result<(), Error> {
        if Database::execute(self, shared::PROBE_TRANSACTION, Vec::new()).await.is_err() {
            Database::execute(self, shared::REFUSE_AUTOCOMMIT, Vec::new()).await?;
        }
        Ok(())
    }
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
