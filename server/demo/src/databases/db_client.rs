//! How bookings use a database server: each works in a session of its own, as a branch that the client itself prepares
//! and settles.

use std::error::Error;

use verdict_client::{Reason, ResourceName, Transaction, Verdict, with_causes};
use verdict_participant::{
    mysql::{self, Mysql},
    postgres::{self, Postgres},
};

use super::{
    Dbms,
    tables::{Inventory, Tables, number_parameters},
};
use crate::services::Order;

/// A client of one database. Clones share its connections.
#[derive(Clone, Debug)]
pub(crate) struct DbClient {
    pub(crate) inventory: Inventory,
    database: Database,
}

#[derive(Clone, Debug)]
enum Database {
    Postgres(Postgres),
    Mariadb(Mysql),
}

type AnyError = Box<dyn Error + Send + Sync>;

impl DbClient {
    pub(crate) async fn connect(
        dbms: Dbms,
        inventory: Inventory,
        verdict: &Verdict,
        dsn: &str,
        connections: usize,
    ) -> Result<Self, AnyError> {
        let name = ResourceName::try_from(inventory.kind().name())?;
        let database = match dbms {
            Dbms::Postgres => {
                Database::Postgres(Postgres::open(verdict, name, postgres::pool(dsn, connections)?).await?)
            }
            Dbms::Mariadb => Database::Mariadb(Mysql::open(verdict, name, mysql::pool(dsn, connections)?).await?),
        };
        Ok(Self { inventory, database })
    }

    /// Takes what the order needs from the inventory, in a new branch of the transaction.
    ///
    /// # Errors
    /// A final reason if the inventory is too low. A retryable one if the database is unreachable or has ended the
    /// session.
    pub(crate) async fn book(&self, booking: &mut Transaction, order: &Order) -> Result<(), Reason> {
        let result = match &self.database {
            Database::Postgres(database) => self.book_in_postgres(database, booking, order).await,
            Database::Mariadb(database) => self.book_in_mariadb(database, booking, order).await,
        };
        result.unwrap_or_else(|error| Err(Reason::refused(with_causes(&*error), "DATABASE", true)))
    }

    async fn book_in_postgres(
        &self,
        database: &Postgres,
        booking: &mut Transaction,
        order: &Order,
    ) -> Result<Result<(), Reason>, AnyError> {
        let Tables { select_left, take, insert_record, .. } = self.inventory.tables();
        let xid = booking.xid().to_string();
        let key = self.inventory.key(order);
        let session = database.enlist(booking).await?;
        let client = session.connection().await?;
        let left: i64 = client.query_one(&number_parameters(select_left), &[&key]).await?.try_get(0)?;
        let amount = match self.inventory.amount(order, left) {
            Ok(amount) => amount,
            Err(too_low) => return Ok(Err(too_low)),
        };
        client.execute(&number_parameters(take), &[&amount, &key]).await?;
        client.execute(&number_parameters(insert_record), &[&order.order_id, &xid, &key, &amount]).await?;
        Ok(Ok(()))
    }

    async fn book_in_mariadb(
        &self,
        database: &Mysql,
        booking: &mut Transaction,
        order: &Order,
    ) -> Result<Result<(), Reason>, AnyError> {
        let Tables { select_left, take, insert_record, .. } = self.inventory.tables();
        let xid = booking.xid().to_string();
        let key = self.inventory.key(order);
        let session = database.enlist(booking).await?;
        let mut connection = session.connection().await?;
        let left: Option<i64> = connection.exec_first(*select_left, (key,)).await?;
        let left = left.ok_or_else(|| format!("{key} is not in the database"))?;
        let amount = match self.inventory.amount(order, left) {
            Ok(amount) => amount,
            Err(too_low) => return Ok(Err(too_low)),
        };
        connection.exec_drop(*take, (amount, key)).await?;
        connection.exec_drop(*insert_record, (&order.order_id, xid, key, amount)).await?;
        Ok(Ok(()))
    }
}
