//! The application: moves 1 from an account in PostgreSQL to one in MariaDB.

use verdict_client::{Options, Verdict};
use verdict_participant::{
    mysql::{self, Mysql, mysql_async::prelude::Queryable as _},
    postgres::{self, Postgres},
};
use verdict_testkit::postgres::APP;

use crate::support::name;

/// The arguments are the ports of both databases, then the addresses of the nodes.
pub(crate) async fn transfer(arguments: &[String]) {
    let [accounts_port, ledger_port, nodes @ ..] = arguments else { panic!("{arguments:?}") };
    let verdict = Verdict::new(Options::new(nodes.iter().cloned())).unwrap();
    let dsn = format!("host=127.0.0.1 port={accounts_port} user={APP} dbname=shop");
    let accounts = Postgres::open(&verdict, name("accounts"), postgres::pool(&dsn, 2).unwrap()).await.unwrap();
    let url = format!("mysql://root@127.0.0.1:{ledger_port}/bank");
    let ledger = Mysql::open(&verdict, name("ledger"), mysql::pool(&url, 2).unwrap()).await.unwrap();

    let mut transfer = verdict.transaction();
    let (from, to) = (accounts.enlist(&mut transfer).await.unwrap(), ledger.enlist(&mut transfer).await.unwrap());
    let debit = "UPDATE account SET balance = balance - 1 WHERE id = 1";
    from.connection().await.unwrap().execute(debit, &[]).await.unwrap();
    let credit = "UPDATE accounts SET balance = balance + 1 WHERE id = 1";
    to.connection().await.unwrap().query_drop(credit).await.unwrap();
    _ = transfer.commit().await.unwrap();
}
