/** The same work with each library. Compiling this file checks that their types fit. */

import assert from "node:assert/strict";
import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { beforeEach, describe, test } from "node:test";
import { mysqlTable, text as mysqlText } from "drizzle-orm/mysql-core";
import { type MySql2Database, drizzle as mysqlDrizzle } from "drizzle-orm/mysql2";
import { type NodePgDatabase, drizzle } from "drizzle-orm/node-postgres";
import { pgTable, text } from "drizzle-orm/pg-core";
import express from "express";
import createKnex, { type Knex } from "knex";
import mysql from "mysql2/promise";
import pg from "pg";
import {
  Aborted, type AsyncDatabase, BranchTable, Inbox, MysqlResource, Outbox, PostgresResource, type Queryable, type Transaction,
  Refusal, transactionMiddleware,
} from "verdict-client";
import { eventOf } from "../messages.js";
import { execute } from "../servers.js";
import { LIMIT, bank, bankUrl, client, closing, column, mysqlPool, postgresPool, shop, shopUrl, stepCall } from "./shared.js";

/** Work in a library's own transaction. */
type Job = (db: AsyncDatabase, insert: (name: string) => Promise<unknown>) => Promise<unknown>;

const [outbox, inbox] = [new Outbox(), new Inbox("stacks")];
const [bankPool, shopPool] = [postgresPool(bankUrl), mysqlPool(shopUrl)];
const bankKnex = createKnex({ client: "pg", connection: bankUrl });
const shopKnex = createKnex({ client: "mysql2", connection: shopUrl });
closing.push(() => bankKnex.destroy(), () => shopKnex.destroy());
const [bankItem, shopItem] = [pgTable("item", { name: text() }), mysqlTable("item", { name: mysqlText() })];

async function withPg(db: Queryable, job: Job) {
  await db.query("BEGIN");
  await job(db, (name) => db.query("INSERT INTO item VALUES ($1)", [name])).catch(async (error: unknown) => {
    await db.query("ROLLBACK");
    throw error;
  });
  await db.query("COMMIT");
}

async function withMysql(db: mysql.Connection, job: Job) {
  await db.beginTransaction();
  await job(db, (name) => db.execute("INSERT INTO item VALUES (?)", [name])).catch(async (error: unknown) => {
    await db.rollback();
    throw error;
  });
  await db.commit();
}

// These nest a second transaction around each insert.
const withKnex = (knex: Knex, job: Job, connection?: unknown) =>
  knex.transaction((trx) => job(trx, (name) => trx.transaction((inner) => inner("item").insert({ name }))), { connection });
const withDrizzle = (db: NodePgDatabase, job: Job) =>
  db.transaction((tx) => job(tx, (name) => tx.transaction((inner) => inner.insert(bankItem).values({ name }))));
const withMysqlDrizzle = (db: MySql2Database, job: Job) =>
  db.transaction((tx) => job(tx, (name) => tx.transaction((inner) => inner.insert(shopItem).values({ name }))));

/** Adds a branch that votes against the transaction. */
async function spoil(transaction: Transaction) {
  await assert.rejects((await bank.enlist(transaction)).query("SELECT 1 / 0"));
}

const items = (url: string) => column(url, "SELECT name FROM item ORDER BY name");
const clear = (url: string) => execute(url, "DELETE FROM item; DELETE FROM verdict_outbox; DELETE FROM verdict_inbox");

interface Server<Connection> {
  url: string;
  duplicate: string;
  resource: { enlist(transaction: Transaction): Promise<{ connection: Connection }> };
  table(run: (db: Connection) => Promise<void>): Promise<BranchTable>;
}

function testStack<Connection>(
  name: string, server: Server<Connection>, over: (connection: Connection, job: Job) => Promise<unknown>,
  alone: (job: Job) => Promise<unknown>,
) {
  const { url, resource } = server;
  const write = (item: string, event = eventOf("k")): Job => async (db, insert) => {
    await inbox.apply(db, event, "arrival", async () => {
      await insert(item);
      await outbox.add(db, item, { key: "k", payload: {} });
    });
    assert.equal(await inbox.once(db, event), false);
    if (item === "bad") throw new Error("bad item");
  };
  const assertWritten = async (names: string[]) => {
    assert.deepEqual(await items(url), names);
    assert.deepEqual(await column(url, "SELECT topic FROM verdict_outbox ORDER BY seq"), names);
    assert.equal((await column(url, "SELECT id FROM verdict_inbox")).length, names.length);
  };

  describe(name, LIMIT, () => {
    beforeEach(() => clear(url));

    test("its transactions are savepoints of the branch", async () => {
      const ended = await client.atomic(async (transaction) => {
        const { connection } = await resource.enlist(transaction);
        await over(connection, write("a"));
        await assert.rejects(over(connection, write("bad")), /bad item/);
        await over(connection, write("b"));
        await assertWritten([]);
        return connection;
      });
      await assert.rejects(over(ended, write("late")));
      await assertWritten(["a", "b"]);
    });

    test("an abort undoes its transactions", async () => {
      await assert.rejects(client.atomic(async (transaction) => {
        await over((await resource.enlist(transaction)).connection, write("a"));
        await spoil(transaction);
      }), Aborted);
      await assertWritten([]);
    });

    test("outbox and inbox follow its local transactions", async () => {
      const event = eventOf("k");
      await assert.rejects(alone(write("bad", event)), /bad item/);
      await alone(write("a", event));
      await alone(write("repeat", event));
      await assertWritten(["a"]);
    });

    test("a check of the inbox that is not awaited commits nothing", async () => {
      const checks: Record<string, (db: AsyncDatabase) => unknown> = {
        once: (db) => inbox.once(db, eventOf("k")),
        newer: (db) => inbox.newer(db, "forgotten", 1),
        advance: (db) => inbox.advance(db, "forgotten", 0, 1),
        beginEffect: (db) => inbox.beginEffect(db, eventOf("k")),
      };
      for (const [method, check] of Object.entries(checks)) {
        const job: Job = async (db, insert) => {
          if (check(db)) await insert("a");
          // The check's last statement has run before the end.
          await inbox.position(db, "other");
        };
        const isReported = (error: Error) => `${error} ${error.cause}`.includes(`inbox.${method} was not awaited`);
        await assert.rejects(alone(job), isReported);
        await assert.rejects(client.atomic(async (order) => over((await resource.enlist(order)).connection, job)), isReported);
        await assert.rejects((await server.table(async (db) => void (await over(db, job)))).prepare(stepCall()), isReported);
        await assertWritten([]);
      }
      await alone(write("a"));
      await assertWritten(["a"]);
    });

    test("an event is not recorded by an apply that outlasts its transaction", async () => {
      for (let statements = 0; statements < 8; statements++) {
        const job: Job = async (db, insert) => {
          void inbox.apply(db, eventOf("k"), "arrival", () => insert("a"));
          for (let count = 0; count < statements; count++) await inbox.position(db, "other");
          if (statements % 2) throw new Error("the consumer has failed");
        };
        await assert.rejects(alone(job));
        await alone((db) => inbox.position(db, "other"));
        await assertWritten([]);
      }
    });

    test("a check of the inbox may be awaited later, or with others", async () => {
      const job = (item: string): Job => async (db, insert) => {
        const later = inbox.once(db, eventOf("k"));
        await insert(item);
        const others = await Promise.all([inbox.once(db, eventOf("k")), inbox.once(db, eventOf("k")).then((isNew) => isNew)]);
        assert.deepEqual([await later, ...others], [true, true, true]);
      };
      await alone(job("a"));
      await client.atomic(async (order) => over((await resource.enlist(order)).connection, job("b")));
      assert.deepEqual(await items(url), ["a", "b"]);
    });

    test("it works in a branch table, where a violated constraint refuses", async () => {
      const table = await server.table(async (db) => void (await over(db, write("a"))));
      assert.equal((await table.prepare(stepCall())).vote, "PREPARED");
      assert.equal((await table.prepare(stepCall())).reason?.sourceCode, server.duplicate);
      await assertWritten(["a"]);
    });
  });
}

const postgres: Server<pg.PoolClient> = {
  url: bankUrl, duplicate: "23505", resource: bank, table: (run) => BranchTable.open(bankPool, { run, undo: run }),
};
const mariadb: Server<mysql.PoolConnection> = {
  url: shopUrl, duplicate: "1062 (23000)", resource: shop, table: (run) => BranchTable.open(shopPool, { run, undo: run }),
};
testStack("pg", postgres, withPg, (job) => bankPool.connect().then((db) => withPg(db, job).finally(() => db.release())));
testStack("mysql2", mariadb, withMysql, async (job) => {
  const db = await shopPool.getConnection();
  await withMysql(db, job).finally(() => db.release());
});
testStack("Knex, PostgreSQL", postgres, (db, job) => withKnex(bankKnex, job, db), (job) => withKnex(bankKnex, job));
testStack("Knex, MariaDB", mariadb, (db, job) => withKnex(shopKnex, job, db), (job) => withKnex(shopKnex, job));
testStack("Drizzle, PostgreSQL", postgres, (db, job) => withDrizzle(drizzle(db), job), (job) => {
  return withDrizzle(drizzle(bankPool), job);
});
testStack("Drizzle, MariaDB", mariadb, (db, job) => withMysqlDrizzle(mysqlDrizzle(db), job), (job) => {
  return withMysqlDrizzle(mysqlDrizzle(shopPool), job);
});

describe("sessions", LIMIT, () => {
  beforeEach(() => Promise.all([bankUrl, shopUrl].map(clear)));

  test("Knex takes the session itself, whose types need no parameters", async () => {
    const resource: PostgresResource = bank;
    await client.atomic(async (order) => bankKnex("item").connection(await resource.enlist(order)).insert({ name: "a" }));
    assert.deepEqual(await items(bankUrl), ["a"]);
  });

  test("a BEGIN of the application needs no COMMIT in PostgreSQL", async () => {
    for (const begin of ["BEGIN", "BEGIN ISOLATION LEVEL SERIALIZABLE"]) {
      await client.atomic(async (transaction) => {
        const session = await bank.enlist(transaction);
        await session.query(begin);
        await session.query("INSERT INTO item VALUES (current_setting('transaction_isolation'))");
      });
    }
    assert.deepEqual(await items(bankUrl), ["read committed", "serializable"]);
  });

  test("a library's transaction that is left open aborts the whole", async () => {
    for (const [resource, knex, url] of [[bank, bankKnex, bankUrl], [shop, shopKnex, shopUrl]] as const) {
      await assert.rejects(client.atomic(async (transaction) => {
        const trx = await knex.transaction({ connection: (await resource.enlist(transaction)).connection });
        await trx("item").insert({ name: "a" });
      }), /still open/);
      assert.deepEqual(await items(url), []);
    }
  });

  for (const [resource, url] of [[bank, bankUrl], [shop, shopUrl]] as const) {
    test(`${resource.resource}: an event that is not awaited commits with the work`, async () => {
      await client.atomic(async (order) => void outbox.add(await resource.enlist(order), "t", { key: "k", payload: {} }));
      assert.deepEqual(await column(url, "SELECT topic FROM verdict_outbox"), ["t"]);
    });

    test(`${resource.resource}: a failed statement that is not awaited aborts`, async () => {
      await assert.rejects(client.atomic(async (order) => {
        const session: { query(sql: string): Promise<unknown> } = await resource.enlist(order);
        await session.query("INSERT INTO item VALUES ('a')");
        session.query("INSERT INTO item VALUES ('a')").catch(() => undefined);
      }), /not awaited has failed: duplicate/i);
      assert.deepEqual(await items(url), []);
    });

    test(`${resource.resource}: a library's transaction that is not awaited aborts if it rolls back`, async (context) => {
      const knex = createKnex({ client: resource === bank ? "pg" : "mysql2", connection: url });
      context.after(() => knex.destroy());
      await assert.rejects(client.atomic(async (order) => {
        const { connection } = await resource.enlist(order);
        knex.transaction(async (trx) => {
          await trx("item").insert({ name: "a" });
          throw new Error("insufficient funds");
        }, { connection }).catch(() => undefined);
      }), /not awaited has rolled back/);
    });

    test(`${resource.resource}: an enlist that is not awaited aborts`, async () => {
      const order = client.transaction();
      await (await bank.enlist(order)).query("INSERT INTO item VALUES ('a')");
      const late = assert.rejects(resource.enlist(order), /accepts no more branches/);
      assert.match(String((await order.commit()).reason), /enlist was not awaited/);
      await late;
      assert.deepEqual(await items(bankUrl), []);
    });
  }

  test("an event does not outlive a rollback that was sent before it was written", async (context) => {
    const [inBank, inShop] = [new pg.Client(bankUrl), await mysql.createConnection(shopUrl)];
    context.after(() => Promise.all([inBank.end(), inShop.end()]));
    await inBank.connect();
    const event = { key: "k", payload: {} };
    await Promise.all([inBank.query("BEGIN"), outbox.add(inBank, "t", event), inBank.query("ROLLBACK")]);
    await Promise.all([inShop.query("BEGIN"), outbox.add(inShop, "t", event), inShop.query("ROLLBACK")]);
    for (const url of [bankUrl, shopUrl]) assert.deepEqual(await column(url, "SELECT topic FROM verdict_outbox"), []);
  });

  test("an event does not lock the relay's row", async (context) => {
    const db = await mysql.createConnection(shopUrl);
    context.after(() => db.end());
    await db.query("BEGIN");
    await outbox.add(db, "t", { key: "k", payload: {} });
    await execute(shopUrl, "SELECT * FROM verdict_relay FOR UPDATE NOWAIT");
  });

  test("a step's event that is not awaited commits with the step", async () => {
    for (const server of [postgres, mariadb]) {
      const table = await server.table(async (db: AsyncDatabase) => void outbox.add(db, "t", { key: "k", payload: {} }));
      assert.equal((await table.prepare(stepCall())).vote, "PREPARED");
      assert.deepEqual(await column(server.url, "SELECT topic FROM verdict_outbox"), ["t"]);
    }
  });

  test("a returned refusal refuses", async () => {
    const run = async () => new Refusal("no seat") as never;
    assert.equal((await (await postgres.table(run)).prepare(stepCall())).vote, "REFUSED");
    assert.equal(await bankKnex.transaction((trx) => inbox.apply(trx, eventOf("returned"), "any", run)), "parked");
  });

  test("statements that cannot become a savepoint commit nothing", async () => {
    const cases = [["COMMIT"], ["ROLLBACK"], ["BEGIN", "BEGIN", "COMMIT"], ["START TRANSACTION READ WRITE", "COMMIT"]];
    for (const [resource, url] of [[bank, bankUrl], [shop, shopUrl]] as const) {
      for (const statements of cases) {
        const decision = await client.run(async (transaction) => {
          const session: { query(sql: string): Promise<unknown> } = await resource.enlist(transaction);
          await session.query("INSERT INTO item VALUES ('a')");
          for (const statement of statements) await session.query(statement).catch(() => undefined);
          await session.query("INSERT INTO item VALUES ('b')");
        });
        assert.deepEqual([decision.sourceCode, await items(url)], ["25000", []], statements.join());
      }
      const ended = await client.atomic(async (transaction) => {
        const { connection } = await resource.enlist(transaction);
        assert.throws(() => connection.release(), /do not call release/);
        return transaction;
      });
      await assert.rejects(resource.enlist(ended), /accepts no more branches/);
    }
  });

  test("a wrong connection is an error that names the right one", async () => {
    const event = { key: "k", payload: {} };
    for (const pool of [shopPool, bankKnex, drizzle(bankPool), mysqlDrizzle(shopPool)]) {
      assert.throws(() => outbox.add(pool, "t", event), /outside your transaction/);
    }
    const run = async () => undefined;
    const wrongs: unknown[] = ["host=127.0.0.1 password=secret", undefined, {}, Promise.resolve()];
    const naming = (advice: string) => new RegExp(`^TypeError(?!.*secret).*${advice}`);
    for (const wrong of wrongs) assert.throws(() => inbox.once(wrong as never, eventOf("k")), naming("connection of pg"));
    for (const wrong of [...wrongs, new pg.Client(), bankKnex, drizzle(bankPool)] as never[]) {
      assert.throws(() => new PostgresResource(client, "bank", wrong), naming("Pool of pg"));
      await assert.rejects(MysqlResource.open(client, "shop", wrong), naming("pool of mysql2"));
      await assert.rejects(BranchTable.open(wrong, { run, undo: run }), naming("pool of pg or mysql2"));
    }
    assert.throws(() => new PostgresResource(client, "shop", shopPool as never), /MysqlResource/);
    await assert.rejects(outbox.add(await bankKnex.transaction(async (trx) => trx), "t", event), /has ended/);
    assert.throws(() => outbox.add(bankPool, "t", event), /outside your transaction/);
  });

  test("Express: an order that was rolled back is no success", async (context) => {
    const app = express().set("env", "test").use(transactionMiddleware());
    app.post("/:name", async ({ params: { name } }, response) => {
      response.json(await client.atomic(async (order) => {
        const session = await shop.enlist(order);
        await inbox.once(session, eventOf(name));
        await session.execute("INSERT INTO item VALUES (?)", [name]);
        if (name === "bad") await spoil(order);
        return outbox.add(session, "ordered", { key: name, payload: {} });
      }));
    });
    const server = app.listen(0, "127.0.0.1");
    context.after(() => server.close());
    await once(server, "listening");
    const { port } = server.address() as AddressInfo;
    const post = (name: string, headers = {}) => fetch(`http://127.0.0.1:${port}/${name}`, { method: "POST", headers });
    assert.deepEqual([(await post("bad")).status, (await post("b", { "verdict-xid": "1" })).status], [500, 400]);
    assert.deepEqual([await (await post("a")).json()], await column(shopUrl, "SELECT id FROM verdict_outbox"));
    assert.deepEqual([await items(shopUrl), await column(shopUrl, "SELECT count(*) FROM verdict_inbox")], [["a"], ["1"]]);
  });
});
