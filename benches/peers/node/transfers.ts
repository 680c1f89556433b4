/** Closed load of transfers from PostgreSQL to MariaDB. Without nodes, the drivers commit in two phases by themselves. */

import { parseArgs } from "node:util";
import mysql from "mysql2/promise";
import pg from "pg";
import { Client, MysqlResource, PostgresResource } from "verdict-client";
import { LOAD_OPTIONS, runLoad } from "./load.ts";

const DEBIT = "UPDATE account SET balance = balance - 1 WHERE id = $1";
const CREDIT = "UPDATE account SET balance = balance + 1 WHERE id = ?";
const TEXT = { type: "string", default: "" } as const;

const { values: options } = parseArgs({
  options: { nodes: TEXT, postgres: TEXT, mariadb: TEXT, "without-names": { type: "boolean", default: false }, ...LOAD_OPTIONS },
});
const bankPool = new pg.Pool({ connectionString: options.postgres, max: Number(options.clients) });
const shopPool = mysql.createPool({ uri: options.mariadb, connectionLimit: Number(options.clients) });

async function withDrivers(account: number): Promise<void> {
  const [name, bank, shop] = [`'transfer-${account}'`, await bankPool.connect(), await shopPool.getConnection()];
  await bank.query("BEGIN");
  await bank.query(DEBIT, [account]);
  await shop.query(`XA START ${name}`);
  await shop.query(CREDIT, [account]);
  await Promise.all([bank.query(`PREPARE TRANSACTION ${name}`), shop.query(`XA END ${name}`).then(() => shop.query(`XA PREPARE ${name}`))]);
  await Promise.all([bank.query(`COMMIT PREPARED ${name}`), shop.query(`XA COMMIT ${name}`)]);
  bank.release();
  shop.release();
}

async function withVerdict(): Promise<typeof withDrivers> {
  const client = new Client({ nodes: options.nodes.split(","), nameBranches: !options["without-names"] });
  const [bank, shop] = [new PostgresResource(client, "bank", bankPool), await MysqlResource.open(client, "shop", shopPool)];
  return (account) => client.atomic(async (transaction) => {
    await (await bank.enlist(transaction)).query(DEBIT, [account]);
    await (await shop.enlist(transaction)).query(CREDIT, [account]);
  });
}

console.log(await runLoad(options, options.nodes ? await withVerdict() : withDrivers));
process.exit(0);
