//! The part to copy: one transaction over two databases.

use thiserror::Error;
use verdict_client::{CallError, Decision, Verdict};
use verdict_participant::{
    mysql::{Mysql, MysqlError, mysql_async},
    postgres::{Postgres, PostgresError, tokio_postgres},
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) from: i32,
    pub(crate) to: i32,
    pub(crate) amount: i64,
}

/// Nothing was moved, and both databases roll back. Only after [`TransferError::Commit`] the money may have been moved.
#[derive(Debug, Error)]
pub(crate) enum TransferError {
    #[error("account {0} does not exist")]
    NoAccount(i32),
    #[error(transparent)]
    Accounts(#[from] PostgresError),
    #[error("PostgreSQL query failed")]
    AccountsQuery(#[from] tokio_postgres::Error),
    #[error(transparent)]
    Ledger(#[from] MysqlError),
    #[error("MariaDB query failed")]
    LedgerQuery(#[from] mysql_async::Error),
    #[error("commit failed")]
    Commit(#[from] CallError),
}

/// Takes the money from an account in PostgreSQL (`accounts`) and adds it to one in MariaDB (`ledger`).
pub(crate) async fn transfer(
    verdict: &Verdict,
    accounts: &Postgres,
    ledger: &Mysql,
    Transfer { from, to, amount }: Transfer,
) -> Result<Decision, TransferError> {
    let mut transaction = verdict.transaction();
    let accounts = accounts.enlist(&mut transaction).await?;
    let ledger = ledger.enlist(&mut transaction).await?;

    let withdraw = "UPDATE account SET balance = balance - $2 WHERE id = $1";
    if accounts.connection().await?.execute(withdraw, &[&from, &amount]).await? != 1 {
        return Err(TransferError::NoAccount(from));
    }

    let deposit = "UPDATE accounts SET balance = balance + ? WHERE id = ?";
    let mut connection = ledger.connection().await?;
    connection.exec_drop(deposit, (amount, to)).await?;
    if connection.affected_rows() != 1 {
        return Err(TransferError::NoAccount(to));
    }
    // Commit is refused while a connection is in use.
    drop(connection);

    Ok(transaction.commit().await?)
}
