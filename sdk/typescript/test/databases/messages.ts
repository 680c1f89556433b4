/** Messages follow their local transaction, in each database. */

import assert from "node:assert/strict";
import { join } from "node:path";
import { test } from "node:test";
import Database from "better-sqlite3";
import { BranchTable, Existing, type SagaMessage, Participants, type StepCall } from "verdict-client";
import { startNode } from "verdict-client/testing";
import { VERDICT, waitFor } from "../servers.js";
import { LIMIT, bankUrl, closing, createDatabase, mysqlPool, postgresPool, servers, shopUrl } from "./shared.js";

const received: unknown[] = [];
const run = (_db: unknown, { input }: StepCall<unknown>) => void received.push(input);
const runLater = async (db: unknown, call: StepCall<unknown>) => run(db, call);

const DATABASES = {
  async postgres() {
    const pool = postgresPool(await createDatabase(bankUrl, "messages"));
    const [table, db] = [await BranchTable.open(pool, { run: runLater, undo: runLater }), await pool.connect()];
    return { table, pool, db, execute: (sql: string) => db.query(sql), close: () => db.release() };
  },
  async mysql() {
    const pool = mysqlPool(await createDatabase(shopUrl, "messages"));
    const [table, db] = [await BranchTable.open(pool, { run: runLater, undo: runLater }), await pool.getConnection()];
    return { table, pool, db, execute: (sql: string) => db.query(sql), close: () => db.release() };
  },
  async sqlite() {
    const db = new Database(join(servers.folder, "messages.db"));
    const table = await BranchTable.open(db, { run, undo: run });
    return { table, pool: undefined, db, execute: async (sql: string) => db.exec(sql), close: () => closing.push(() => db.close()) };
  },
};

for (const [kind, open] of Object.entries(DATABASES)) {
  test(`messages in ${kind}`, LIMIT, async (t) => {
    const node = await startNode({ binary: VERDICT, resources: { shop: "stream", down: "stream" } });
    closing.push(() => node.stop());
    const [{ client }, { table, pool, db, execute, close }] = [node, await open()];
    const participants = new Participants(client, { shop: table });
    t.after(() => participants.stop().finally(close));
    await participants.attach();
    const make = (key: string, timeLimitMs?: number) => client.message(key, "shop", { timeLimitMs }).to("shop", key);
    const end = async ({ xid }: SagaMessage) => (await (await client.findSaga({ xid })).wait()).decision!.committed;

    async function work(message: SagaMessage, ending = "COMMIT") {
      await execute("BEGIN");
      try {
        await message.record(db);
      } catch (error) {
        await execute("ROLLBACK");
        throw error;
      }
      await execute(ending);
    }

    await t.test("it is sent once for its key, and only after a commit", async () => {
      for (const commits of [false, true]) {
        const [message, twin] = [make("order"), make("order")];
        await message.prepare();
        await assert.rejects(twin.prepare(), Existing);
        assert.equal(await twin.send(), false);
        await work(message, commits ? "COMMIT" : "ROLLBACK");
        assert.deepEqual([await message.send(), await message.send(), await end(message)], [commits, commits, commits]);
        assert.deepEqual(received.splice(0), commits ? ["order"] : []);
      }
      await assert.rejects(make("order").prepare(), Existing);
    });

    await t.test("without send, the cluster asks the database", async () => {
      const [unsent, late] = [make("unsent", 3000), make("late", 3000)];
      await Promise.all([unsent.prepare(), late.prepare()]);
      await work(unsent);
      assert.deepEqual([await end(unsent), await end(late), received.splice(0)], [true, false, ["unsent"]]);
      await assert.rejects(work(late), /unique|duplicate/i);
      await execute("DELETE FROM verdict_branch");
      await assert.rejects(work(late), /time limit/);
    });

    await t.test("a receiver that is down delays nobody", async () => {
      const message = client.message("two", "shop").to("down", 1).to("shop", 2);
      await message.prepare();
      await work(message);
      assert.equal(await message.send(), true);
      await waitFor("the other receiver has it", async () => received.pop() === 2);
    });

    await t.test("a connection in autocommit is refused, and records nothing", async () => {
      const message = make("autocommit");
      await message.prepare();
      await assert.rejects(async () => message.record(db), /has no transaction/);
      assert.equal(await message.send(), false);
    });

    await t.test("wrong use is an error, and a record without await stays in its transaction", async () => {
      const message = make("wrong");
      assert.throws(() => message.record(db), /not prepared/);
      await message.prepare();
      assert.throws(() => message.to("shop", 1), /before prepare/);
      if (pool) assert.throws(() => message.record(pool), /outside your transaction/);
      await execute("BEGIN");
      await Promise.all([message.record(db), execute("ROLLBACK")]);
      assert.equal(await message.send(), false);
    });
  });
}
