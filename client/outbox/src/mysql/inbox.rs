//! An inbox in MariaDB or MySQL.

use mysql_async::{Error, Params, Row, Value as MysqlValue, prelude::Queryable};

use crate::{
    inbox::{Database, Value},
    statements::mysql::{self as shared, DUPLICATE_ENTRY},
};

impl<C: Queryable> Database for &mut C {
    type Error = Error;

    const LOCK_EXISTING_KEY: &'static str = shared::LOCK_EXISTING_KEY;
    const FOR_UPDATE: &'static str = " FOR UPDATE";

    async fn execute(&mut self, sql: &str, values: Vec<Value>) -> Result<u64, Error> {
        if values.is_empty() {
            return self.query_drop(sql).await.map(|()| 0);
        }
        let result = self.exec_iter(sql, parameters(values)).await?;
        let changed = result.affected_rows();
        result.drop_result().await?;
        Ok(changed)
    }

    async fn insert(&mut self, sql: &str, values: Vec<Value>) -> Result<bool, Error> {
        match self.exec_drop(sql, parameters(values)).await {
            Ok(()) => Ok(true),
            Err(Error::Server(error)) if error.code == DUPLICATE_ENTRY => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn query(&mut self, sql: &str, values: Vec<Value>) -> Result<Vec<Vec<Value>>, Error> {
        let rows: Vec<Row> = self.exec(sql, parameters(values)).await?;
        Ok(rows.into_iter().map(|row| row.unwrap().into_iter().map(read_value).collect()).collect())
    }

    async fn require_transaction(&mut self) -> Result<(), Error> {
        if Database::execute(self, shared::PROBE_TRANSACTION, Vec::new()).await.is_err() {
            Database::execute(self, shared::REFUSE_AUTOCOMMIT, Vec::new()).await?;
        }
        Ok(())
    }
}

fn parameters(values: Vec<Value>) -> Params {
    let value = |value| match value {
        Value::Null => MysqlValue::NULL,
        Value::Integer(value) => value.into(),
        Value::Text(value) => value.into(),
        Value::Bytes(value) => value.into(),
    };
    Params::Positional(values.into_iter().map(value).collect())
}

fn read_value(value: MysqlValue) -> Value {
    match value {
        MysqlValue::Int(value) => Value::Integer(value),
        MysqlValue::Bytes(bytes) => Value::Bytes(bytes),
        _ => Value::Null,
    }
}
