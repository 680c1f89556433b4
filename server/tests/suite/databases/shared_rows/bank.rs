//! The application's side of a database with the accounts 1 and 2, whatever its driver.

use std::error::Error;

use verdict_client::{Transaction, Verdict};
use verdict_participant::{
    mysql::{self, Mysql, mysql_async::prelude::Queryable as _},
    postgres::{self, Postgres},
};

use crate::support::name;

pub(super) type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[derive(Clone)]
pub(super) enum Bank {
    Postgres(Postgres),
    Mysql(Mysql),
}

pub(super) enum Session {
    Postgres(postgres::XaSession),
    Mysql(mysql::XaSession),
}

impl Bank {
    pub(super) async fn open(verdict: &Verdict, resource: &str, dsn: &str) -> Self {
        if dsn.starts_with("mysql:") {
            Self::Mysql(Mysql::open(verdict, name(resource), mysql::pool(dsn, 8).unwrap()).await.unwrap())
        } else {
            Self::Postgres(Postgres::open(verdict, name(resource), postgres::pool(dsn, 8).unwrap()).await.unwrap())
        }
    }

    pub(super) async fn enlist(&self, transaction: &mut Transaction) -> Result<Session> {
        Ok(match self {
            Self::Postgres(bank) => Session::Postgres(bank.enlist(transaction).await?),
            Self::Mysql(bank) => Session::Mysql(bank.enlist(transaction).await?),
        })
    }

    /// In a new branch.
    pub(super) async fn add(&self, transaction: &mut Transaction, amount: i32) -> Result<()> {
        self.enlist(transaction)
            .await?
            .run(&format!("UPDATE account SET balance = balance + {amount} WHERE id = 1"))
            .await
    }
}

impl Session {
    pub(super) async fn run(&self, sql: &str) -> Result<()> {
        match self {
            Self::Postgres(session) => session.connection().await?.batch_execute(sql).await?,
            Self::Mysql(session) => session.connection().await?.query_drop(sql.replace("account", "accounts")).await?,
        }
        Ok(())
    }
}
