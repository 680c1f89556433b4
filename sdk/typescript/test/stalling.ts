/** An application that prepares two databases, and stalls in a third branch: it sends itself a signal, or blocks for some time. */

import mysql from "mysql2/promise";
import pg from "pg";
import { Client, type LocalVote, MysqlResource, PostgresResource } from "verdict-client";

const [nodes = "", bankUrl = "", shopUrl = "", stall = ""] = process.argv.slice(2);
const client = new Client({ nodes: nodes.split(",") });
const [bankPool, shopPool] = [new pg.Pool({ connectionString: bankUrl }), mysql.createPool(shopUrl)];
const [bank, shop] = [new PostgresResource(client, "bank", bankPool), await MysqlResource.open(client, "shop", shopPool)];

const { outcome, code, retryable } = await client.run(async (order) => {
  const sessions = [await bank.enlist(order), await shop.enlist(order), await bank.enlist(order)];
  let previous = Promise.resolve<LocalVote>({ vote: "READ_ONLY" });
  for (const session of sessions) {
    await (session as { query(sql: string): Promise<unknown> }).query(`INSERT INTO sale VALUES ('${stall}')`);
    const prepare = session.prepare.bind(session);
    session.prepare = () => (previous = previous.then(() => {
      if (session !== sessions.at(-1)) return prepare();
      console.log("prepared");
      if (stall.startsWith("SIG")) process.kill(process.pid, stall);
      else Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, Number(stall));
      return prepare();
    }));
  }
});
console.log(outcome, code, retryable);
// The client stays open: its thread must not keep the process alive.
await Promise.all([bankPool.end(), shopPool.end()]);
