/** What `retrying` repeats, and for how long. deadlocks.test.ts has the cases that run with each library. */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { before, describe, test } from "node:test";
import { drizzle } from "drizzle-orm/mysql2";
import createKnex from "knex";
import { Aborted, Existing, PostgresResource, type Transaction, Unknown } from "verdict-client";
import { execute } from "../servers.js";
import { openPrisma, openSequelize, openTypeOrm } from "./orm-stacks.js";
import { LIMIT, bank, bankUrl, client, column, mysqlPool, postgresPool, shop, shopUrl } from "./shared.js";

const CONFLICT = "DO $$ BEGIN RAISE serialization_failure; END $$";
const insert = (name: string) => `INSERT INTO item VALUES ('${name}')`;
const find = (url: string, name: string) => column(url, `SELECT name FROM item WHERE name = '${name}'`);
const raise = (seat: number) => `UPDATE seat SET price = price + 1 WHERE id = ${seat}`;

describe("retrying", LIMIT, () => {
  before(() => Promise.all([bankUrl, shopUrl].map((url) => {
    return execute(url, "CREATE TABLE seat (id int PRIMARY KEY, price int); INSERT INTO seat VALUES (1, 0), (2, 0)");
  })));

  for (const [product, url] of [["PostgreSQL", bankUrl], ["MariaDB", shopUrl]] as const) {
    test(`the error of TypeORM's subscriber comes unchanged after one attempt, in ${product}`, async (context) => {
      const [{ orm, resource }, name] = [await openTypeOrm(url), randomUUID()];
      const error = Object.assign(new Error("socket hang up"), { code: "ECONNRESET" });
      const beforeTransactionCommit = context.mock.fn(() => Promise.reject(error));
      orm.subscribers.push({ beforeTransactionCommit });
      await assert.rejects(client.retrying(async (order) => (await resource.enlist(order)).query(insert(name))), (thrown) => thrown === error);
      assert.deepEqual([beforeTransactionCommit.mock.callCount(), await find(url, name)], [1, []]);
    });
  }

  test("a conflict in TypeORM's subscriber is retried", async () => {
    const [{ orm, resource }, statements] = [await openTypeOrm(bankUrl), [CONFLICT, "SELECT 1"]];
    orm.subscribers.push({ beforeTransactionCommit: ({ manager }) => manager.query(statements.shift()!) });
    await client.retrying((order) => resource.enlist(order));
    assert.deepEqual(statements, []);
  });

  test("the errors of Sequelize's hook and of Prisma's validation come unchanged after one attempt", async (context) => {
    const [sequelize, prisma, error] = [await openSequelize(shopUrl, "mysql"), await openPrisma(bankUrl), new Error("no name")];
    sequelize.orm.model("entry").beforeCreate(() => Promise.reject(error));
    const hooked = context.mock.fn(async (order: Transaction) => sequelize.save(await sequelize.resource.enlist(order), { name: "" }));
    const invalid = context.mock.fn(async (order: Transaction) => prisma.save(await prisma.resource.enlist(order), { name: {} as string }));
    await assert.rejects(client.retrying(hooked), (thrown) => thrown === error);
    await assert.rejects(client.retrying(invalid), { name: "PrismaClientValidationError" });
    assert.deepEqual([hooked.mock.callCount(), invalid.mock.callCount()], [1, 1]);
  });

  test("an error of the application's type parser in the commit is not retried", async (context) => {
    let isCommitting = false;
    const parse = (text: string) => (isCommitting ? assert.fail("cannot parse") : text);
    const resource = new PostgresResource(client, "bank", postgresPool(bankUrl, { types: { getTypeParser: () => parse } }));
    const work = context.mock.fn(async (order: Transaction) => {
      isCommitting = false;
      await resource.enlist(order);
      isCommitting = true;
    });
    await assert.rejects(client.retrying(work), /cannot parse/);
    assert.equal(work.mock.callCount(), 1);
  });

  const knex = createKnex({ client: "mysql2" });
  const nested: Record<string, (session: Awaited<ReturnType<typeof shop.enlist>>, sql: string) => PromiseLike<unknown>> = {
    Knex: ({ connection }, sql) => knex.transaction((trx) => trx.raw(sql), { connection }),
    Drizzle: ({ connection }, sql) => drizzle(connection).transaction((tx) => tx.execute(sql)),
  };
  for (const [library, send] of Object.entries(nested)) {
    test(`MariaDB's deadlock in a later transaction of ${library} is retried`, async (context) => {
      const rival = await mysqlPool(shopUrl).getConnection();
      context.after(() => rival.destroy());
      // InnoDB rolls back the transaction that has written less.
      for (const sql of ["BEGIN", raise(2), ...Array.from({ length: 20 }, () => insert(randomUUID()))]) await rival.query(sql);
      let attempts = 0;
      await client.retrying(async (order) => {
        const session = await shop.enlist(order);
        await send(session, raise(1));
        await Promise.all([send(session, raise(2)), ++attempts === 1 && rival.query(raise(1)).then(() => rival.rollback())]);
      });
      assert.equal(attempts, 2);
    });
  }

  test("a conflict that may not be retried says why", async (context) => {
    await assert.rejects(client.retrying(async (order) => {
      await order.commit();
      await execute(bankUrl, CONFLICT);
    }), { code: "40001", message: /not retried: the function has committed/ });

    context.mock.method(client, "rollback", () => Promise.reject(new Unknown("no reply")));
    const unconfirmed = client.retrying(async (order) => (await bank.enlist(order)).query(CONFLICT));
    await assert.rejects(unconfirmed, { code: "40001", message: /not retried: the cluster has not confirmed/ });
  });

  test("totalTimeoutMs limits all attempts together", async (context) => {
    const rival = client.transaction();
    context.after(() => rival.rollback());
    await (await bank.enlist(rival)).query(raise(1));
    const begin = context.mock.method(client, "beginOnce");
    for (const timeoutMs of [undefined, 60_000, 300]) {
      const wait = async (order: Transaction) => (await bank.enlist(order)).query(raise(1));
      await assert.rejects(client.retrying(wait, { timeoutMs, totalTimeoutMs: 1000, attempts: Infinity }), (error) => {
        return error instanceof Aborted && error.decision.code === "TIMEOUT";
      });
      const given = begin.mock.calls.map((call) => call.arguments[1]!.timeoutMs!);
      assert.ok(timeoutMs === 300 ? given[0] === 300 : given.length === 1, String(given));
      assert.ok(given.reduce((sum, each) => sum + each) <= 1000 + given.length, String(given));
      begin.mock.resetCalls();
    }
    const conflict = async (order: Transaction) => (await bank.enlist(order)).query(CONFLICT);
    await assert.rejects(client.retrying(conflict, { totalTimeoutMs: 200, attempts: Infinity }), /serialization_failure|TIMEOUT/);
    for (const totalTimeoutMs of [0, -1, NaN]) await assert.rejects(client.retrying(() => assert.fail(), { totalTimeoutMs }), RangeError);
  });

  test("a key, an isolation level and work without a result go together with retries", async () => {
    const [shared, key] = [postgresPool(bankUrl, { max: 2 }), randomUUID()];
    const [pooled, resource] = [createKnex({ client: "pg", connectionPool: shared }), new PostgresResource(client, "bank", shared)];
    let attempts = 0;
    const pay = async (order: Transaction) => {
      const { connection } = await resource.enlist(order);
      await pooled.transaction(async (trx) => {
        await trx("item").insert({ name: key });
        if (++attempts === 1) await pooled.raw(raise(2));
        await trx.raw(raise(2));
      }, { connection, isolationLevel: "serializable" });
    };
    assert.equal(await client.retrying(pay, { key }), undefined);
    await assert.rejects(client.retrying(pay, { key }), Existing);
    assert.deepEqual([attempts, await find(bankUrl, key)], [2, [key]]);
  });
});
