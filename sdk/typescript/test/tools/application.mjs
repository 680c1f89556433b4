/** The program that databases/tools.ts bundles and traces. `name` is that of its rows, and of its participant. */

import assert from "node:assert/strict";
import mysql from "mysql2/promise";
import pg from "pg";
import { BranchTable, Client, MysqlResource, Participants, PostgresResource } from "verdict-client";

/** The cluster aborts a marked transaction that has prepared branches and no holds for 3 seconds. */
const BLOCK_MS = 4500;

async function main({ name, node, bankUrl, shopUrl, tableUrl }) {
  const client = new Client({ nodes: [node], deadlineMs: 60_000 });
  const pools = [bankUrl, shopUrl, tableUrl].map((url) => {
    return url.startsWith("mysql") ? mysql.createPool(url) : new pg.Pool({ connectionString: url });
  });
  const [bank, shop] = [new PostgresResource(client, "bank", pools[0]), await MysqlResource.open(client, "shop", pools[1])];
  async function write(order, what) {
    const sessions = [await bank.enlist(order), await shop.enlist(order)];
    for (const session of sessions) await session.query(`INSERT INTO item VALUES ('${name} ${what}')`);
    return sessions;
  }

  const reserve = async (db) => void (await db.query("INSERT INTO item VALUES ('reserved')"));
  const participants = new Participants(client, { [name]: await BranchTable.open(pools[2], { reserve, confirm() {}, cancel() {} }) });
  await participants.attach();
  await client.atomic(async (order) => {
    const [, session] = await write(order, "committed");
    assert.deepEqual(await session.query("SELECT 'streamed' AS text").stream().toArray(), [{ text: "streamed" }]);
    order.add(name, "");
  }, { voteTimeoutMs: 60_000 });
  await assert.rejects(client.atomic((order) => write(order, "rolled back").then(() => assert.fail("not wanted"))), /not wanted/);
  await participants.stop();

  await client.atomic(async (order) => {
    const [session] = await write(order, "held");
    assert.match(order.xid, /-7fd1-b01/, "the xid is marked as held");
    const prepare = session.prepare.bind(session);
    session.prepare = () => prepare().finally(() => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, BLOCK_MS));
  });
  await Promise.all([client.close(), ...pools.map((pool) => pool.end())]);
}

// CommonJS has no await at the top.
void main(JSON.parse(process.argv[2]));
