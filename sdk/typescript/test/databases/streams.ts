/** Streams and cursors in branches. The differential check compares more programs with each library's own transaction. */

import assert from "node:assert/strict";
import { once } from "node:events";
import type { Readable } from "node:stream";
import { describe, test } from "node:test";
import createKnex from "knex";
import { Kysely, MysqlDialect, PostgresDialect, sql } from "kysely";
import Cursor from "pg-cursor";
import QueryStream from "pg-query-stream";
import type { Transaction } from "verdict-client";
import { execute } from "../servers.js";
import { bank, bankUrl, client, closing, column, shop, shopUrl } from "./shared.js";

type Connection = { query(statement: unknown): unknown };
type Read = (connection: Connection, text: string) => AsyncIterable<unknown>;

const LIMIT = { timeout: 30_000 };
const DIGITS = `(${Array.from({ length: 10 }, (_, digit) => `SELECT ${digit} AS n`).join(" UNION ALL ")})`;
const tenToThe = (power: number) => `SELECT repeat('x', 300) AS x FROM ${Array.from({ length: power }, (_, at) => `${DIGITS} t${at}`)}`;
const readMysql2 = (connection: Connection, text: string) => (connection.query(text) as { stream(): Readable }).stream();
const readPg = (connection: Connection, text: string) => connection.query(new QueryStream(text)) as Readable;

const readKnex = (driver: string): Read => (connection, text) => {
  const knex = createKnex({ client: driver, connection: driver === "pg" ? bankUrl : shopUrl, pool: { min: 0 } });
  closing.push(() => knex.destroy());
  return knex.raw(text).connection(connection).stream();
};

const readKysely = (driver: string): Read => ({ query }, text) => {
  const lent = { query, release() {} };
  const dialect = driver === "pg"
    ? new PostgresDialect({ cursor: Cursor, pool: { connect: async () => lent } as never })
    : new MysqlDialect({ pool: { getConnection: (done: (error: null, taken: object) => void) => done(null, lent) } as never });
  return new Kysely({ dialect }).selectFrom(sql.raw(`(${text})`).as("found")).selectAll().stream(10);
};

async function count(rows: AsyncIterable<unknown>, atMost = Infinity): Promise<number> {
  const seen = [];
  for await (const row of rows) if (seen.push(row) === atMost) break;
  return seen.length;
}

for (const [driver, resource, url, readPlainly] of [["pg", bank, bankUrl, readPg], ["mysql2", shop, shopUrl, readMysql2]] as const) {
  const enlist = async (order: Transaction) => (await resource.enlist(order)).connection as Connection;

  describe(`a stream of ${driver}`, () => {
    for (const [library, read] of Object.entries({ driver: readPlainly, Knex: readKnex(driver), Kysely: readKysely(driver) })) {
      test(`${library}: it reads the branch's rows, and can be closed early`, LIMIT, async () => {
        const find = `SELECT name FROM item WHERE name = '${library}'`;
        await client.atomic(async (order) => {
          const connection = await enlist(order);
          await connection.query(`INSERT INTO item VALUES ('${library}')`);
          assert.equal(await count(read(connection, find)), 1);
          assert.equal(await count(read(connection, tenToThe(3))), 1000);
          assert.equal(await count(read(connection, tenToThe(3)), 1), 1);
        });
        assert.deepEqual(await column(url, find), [library]);
      });

      test(`${library}: its reader gets an error of the database, and one after the end`, LIMIT, async () => {
        await assert.rejects(client.atomic(async (order) => count(read(await enlist(order), "SELECT missing FROM item"))), /missing/);
        await assert.rejects(async () => count(read(await client.atomic(enlist), "SELECT 1")), /the transaction has ended/);
      });
    }

    test("one without an end yields rows at once. Left open, it aborts the commit, and the locks are freed", LIMIT, async () => {
      const insert = "INSERT INTO item VALUES ('left open')";
      await assert.rejects(client.atomic(async (order) => {
        const connection = await enlist(order);
        await connection.query(insert);
        await once(readPlainly(connection, tenToThe(9)).on("error", () => undefined), "readable");
      }, { voteTimeoutMs: 500 }), /did not prepare in time/);
      await execute(url, insert);
    });
  });
}

test("a stream of mysql2 fails when its connection is lost", LIMIT, async () => {
  await assert.rejects(client.atomic(async (order) => {
    const { connection } = await shop.enlist(order);
    await Promise.all([count(readKnex("mysql2")(connection, "SELECT SLEEP(20)")), execute(shopUrl, `KILL ${connection.threadId}`)]);
  }), /Connection lost|killed|interrupted|ECONNRESET/);
});
