/** What a branch does in cases that the differential check does not generate. */

import assert from "node:assert/strict";
import { beforeEach, describe, test } from "node:test";
import type { PoolConnection, ResultSetHeader } from "mysql2/promise";
import { BranchTable, MysqlResource, Outbox, PostgresResource, type Transaction, Unknown } from "verdict-client";
import { execute, waitFor } from "../servers.js";
import { LIMIT, bank, bankUrl, client, column, mysqlPool, postgresPool, shop, shopUrl, stepCall } from "./shared.js";

interface Session {
  query(sql: string): Promise<unknown>;
}

const items = (url: string) => column(url, "SELECT name FROM item ORDER BY name");
const insert = (name: string) => `INSERT INTO item VALUES ('${name}')`;

function runInBranch(resource: { enlist(transaction: Transaction): Promise<Session> }, ...statements: string[]) {
  return client.atomic(async (transaction) => {
    const session = await resource.enlist(transaction);
    for (const statement of statements) await session.query(statement);
  });
}

describe("branches", LIMIT, () => {
  beforeEach(() => Promise.all([bankUrl, shopUrl].map((url) => execute(url, "DELETE FROM item; DELETE FROM verdict_outbox"))));

  for (const [resource, url] of [[bank, bankUrl], [shop, shopUrl]] as const) {
    const name = resource.resource;

    test(`${name}: a transaction with options can be tried again after its rollback`, async () => {
      await runInBranch(resource, "START TRANSACTION READ ONLY", "ROLLBACK", "BEGIN", insert("a"), "ROLLBACK",
        "START TRANSACTION READ WRITE", insert("b"), "COMMIT");
      assert.deepEqual(await items(url), ["b"]);
    });

    test(`${name}: the rollback of a later transaction keeps earlier work`, async () => {
      await runInBranch(resource, "BEGIN", insert("a"), "COMMIT", "BEGIN", insert("b"), "ROLLBACK");
      await runInBranch(resource, insert("c"), "BEGIN", insert("d"), "ROLLBACK");
      assert.deepEqual(await items(url), ["a", "c"]);
    });

    test(`${name}: options that cannot hold are refused`, async () => {
      const level = process.env.VERDICT_TEST_NEWEST_SERVERS ? "transaction_isolation" : "tx_isolation";
      const defaults = url === bankUrl ? "SET default_transaction_isolation = serializable" : `SET ${level} = @@${level}`;
      for (const statements of [
        [insert("a"), url === bankUrl ? "BEGIN ISOLATION LEVEL SERIALIZABLE" : "START TRANSACTION READ ONLY"],
        [insert("a"), "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"],
        ["START TRANSACTION READ WRITE", insert("a"), "COMMIT", "BEGIN", "COMMIT"],
        [defaults, "BEGIN", insert("a"), "COMMIT"],
      ]) {
        await assert.rejects(runInBranch(resource, ...statements), /before the first statement|before any query|can't be changed/);
      }
      assert.deepEqual(await items(url), []);
    });

    test(`${name}: an enlist whose promise is dropped aborts, also if it has ended`, async () => {
      await assert.rejects(client.atomic(async (order) => {
        void resource.enlist(order);
        await (await bank.enlist(order)).query(`${insert("a")}; SELECT pg_sleep(0.1)`);
      }), /enlist was not awaited/);
      assert.deepEqual(await items(bankUrl), []);
    });
  }

  test("a COMMIT behind another statement commits nothing", async () => {
    const pool = mysqlPool(shopUrl, { multipleStatements: true });
    const run = async (db: Session) => void (await db.query(`${insert("a")}; COMMIT`));
    await assert.rejects(runInBranch(bank, `${insert("a")}; COMMIT`), /must not end the transaction/);
    const handler = { run, undo: run };
    for (const table of [await BranchTable.open(postgresPool(bankUrl), handler), await BranchTable.open<PoolConnection>(pool, handler)]) {
      await assert.rejects(table.prepare(stepCall()), /must not end the transaction/);
    }
    await runInBranch(bank, `${insert("; COMMIT")}; SELECT $$; COMMIT; $$ -- ; COMMIT`);
    assert.deepEqual([await items(bankUrl), await items(shopUrl)], [["; COMMIT"], []]);
  });

  test("a statement does not commit by itself if its branch could not begin anew", async () => {
    await assert.rejects(client.atomic(async (order) => {
      const session = await shop.enlist(order);
      await Promise.allSettled([session.query("SET TRANSACTION ISOLATION LEVEL WRONG"), session.query(insert("a"))]);
    }), /could not begin anew/);
    assert.deepEqual(await items(shopUrl), []);
  });

  test("a read-only branch keeps its locks until the outcome, and leaves no setting behind", async () => {
    await execute(shopUrl, insert("a"));
    const pool = mysqlPool(shopUrl, { connectionLimit: 1 });
    const resource = await MysqlResource.open(client, "shop", pool);
    const lock = () => column(shopUrl, "SELECT name FROM item FOR UPDATE SKIP LOCKED");
    for (const outcome of ["COMMITTED", "ABORTED"] as const) {
      const session = await resource.enlist(client.transaction(), { readOnly: true });
      await session.query("SELECT * FROM item LOCK IN SHARE MODE");
      assert.equal((await session.prepare()).vote, "READ_ONLY");
      assert.deepEqual(await lock(), []);
      assert.equal(await session.settle(outcome), "DONE");
      assert.deepEqual(await lock(), ["a"]);
      await pool.query("UPDATE item SET name = name");
    }
  });

  test("a branch without writes is rolled back if the outcome stays unknown", async (context) => {
    const pool = postgresPool(bankUrl, { max: 1 });
    const listener = await postgresPool(bankUrl).connect();
    context.after(() => listener.release(true));
    const received: unknown[] = [];
    await listener.on("notification", ({ payload }) => received.push(payload)).query("LISTEN news");
    const order = client.transaction();
    await (await new PostgresResource(client, "bank", pool).enlist(order)).query("NOTIFY news, 'lost'");
    context.mock.method((client as unknown as { caller: { start(): unknown } }).caller, "start", () => Promise.reject(new Unknown()));
    await assert.rejects(order.commit(), Unknown);
    await pool.query("NOTIFY news, 'later'");
    await waitFor("a notification has arrived", () => received.length > 0);
    assert.deepEqual(received, ["later"]);
  });

  test("a session with a role of its own commits at once, and keeps the role", async () => {
    await execute(bankUrl, "CREATE ROLE teller; GRANT ALL ON item TO teller");
    const pool = postgresPool(bankUrl, { max: 1 });
    await pool.query("SET ROLE teller");
    await runInBranch(new PostgresResource(client, "bank", pool), insert("a"));
    assert.deepEqual((await pool.query("SELECT current_user, name FROM item")).rows, [{ current_user: "teller", name: "a" }]);
  });

  test("a connection whose COMMIT would begin the next transaction returns without one", async () => {
    const pool = mysqlPool(shopUrl, { connectionLimit: 1 });
    await pool.query("SET completion_type = CHAIN");
    const IN_TRANSACTION = 1;
    const assertIdle = async () => assert.equal((await pool.query<ResultSetHeader>("DO 0"))[0].serverStatus & IN_TRANSACTION, 0);
    const resource = await MysqlResource.open(client, "shop", pool);
    await assertIdle();
    await client.atomic((order) => resource.enlist(order, { readOnly: true }));
    await assertIdle();
    const run = async (db: Session) => void (await db.query(insert("a")));
    const table = await BranchTable.open<PoolConnection>(pool, { run, undo: run });
    for (const vote of ["PREPARED", "REFUSED"]) {
      await assertIdle();
      assert.equal((await table.prepare(stepCall())).vote, vote);
    }
    await assertIdle();
  });

  test("NaN is refused in inputs, results and events", async () => {
    const [refused, value] = [/NaN in "price" cannot be written as JSON/, { price: NaN }];
    assert.throws(() => client.saga().step("steps", value), refused);
    const run = async (db: Session) => db.query(insert("a")).then(() => value);
    const table = await BranchTable.open(postgresPool(bankUrl), { run, undo: async () => undefined });
    const { vote, reason } = await table.prepare(stepCall());
    assert.equal(vote, "REFUSED");
    assert.match(reason?.text ?? "", refused);
    for (const event of [{ payload: value }, { payload: {}, headers: value as never }]) {
      await assert.rejects(client.atomic(async (order) => new Outbox().add(await bank.enlist(order), "t", { key: "k", ...event })), refused);
    }
    assert.deepEqual([await items(bankUrl), await column(bankUrl, "SELECT id FROM verdict_outbox")], [[], []]);
  });
});
