/** Transactions that share rows. Each stack has tables of its own, so that the stacks wait side by side. */

import assert from "node:assert/strict";
import { after, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { PrismaMariaDb } from "@prisma/adapter-mariadb";
import { PrismaPg } from "@prisma/adapter-pg";
import { drizzle } from "drizzle-orm/node-postgres";
import createKnex from "knex";
import mysql from "mysql2/promise";
import pg from "pg";
import { Sequelize } from "sequelize";
import { DataSource } from "typeorm";
import {
  Aborted, Client, HeuristicOutcome, MysqlResource, PostgresResource, PrismaResource, SequelizeResource, type Transaction,
  TypeOrmResource, Unknown, instrumentPrisma,
} from "verdict-client";
import { startNode } from "verdict-client/testing";
import { PrismaClient as MysqlPrisma } from "./prisma/generated/mysql/client.js";
import { PrismaClient } from "./prisma/generated/postgresql/client.js";
import { Servers, VERDICT, execute } from "./servers.js";

type Send = (sql: string) => PromiseLike<unknown>;
/** Begins a branch, and returns the function that runs its statements. */
type Enlist = (transaction: Transaction) => Promise<Send>;
type Open = (name: string, url: string) => Promise<Enlist>;

const LIMIT = { timeout: 180_000 };
const CONFLICTS = { postgres: "55P03", mariadb: "1205 (HY000)", mysql: "3572 (HY000)" };
/** With PgBouncer's addition, or by itself, it leaves no room for the name of a branch. */
const POD = "checkout-service-7d9f8b6c5d-x2k4q-eu1";
const servers = new Servers();
const closing: (() => unknown)[] = [];
const isPostgres = (url: string) => url.startsWith("postgres");
const move = (amount: number) => `UPDATE account SET balance = balance + ${amount}`;
/** Waits until no branch has the row. */
const balance = async (url: string) => Number((await execute(url, "SELECT balance FROM account FOR UPDATE"))[0]!.balance);

function closeLater<Pool extends { end(): unknown }>(pool: Pool): Pool {
  closing.push(() => pool.end());
  return pool;
}

const postgresPool = (connectionString: string) => closeLater(new pg.Pool({ connectionString }).on("error", () => undefined));
const mysqlPool = (url: string) => closeLater(mysql.createPool(url));

function sending<Handle>(
  resource: { enlist(transaction: Transaction): Promise<Handle> }, send: (handle: Handle, sql: string) => PromiseLike<unknown>,
): Enlist {
  return (transaction) => resource.enlist(transaction).then((handle) => (sql) => send(handle, sql));
}

async function openDriver(name: string, url: string, own = client): Promise<Enlist> {
  if (isPostgres(url)) return sending(new PostgresResource(own, name, postgresPool(url)), (session, sql) => session.query(sql));
  return sending(await MysqlResource.open(own, name, mysqlPool(url)), (session, sql) => session.query(sql));
}

const LIBRARIES: Record<string, Open> = {
  driver: openDriver,
  pgbouncer: async (name, url) => openDriver(name, (await servers.startPgBouncer(url)).replace(POD, POD.slice(0, 21))),
  async drizzle(name, url) {
    const resource = new PostgresResource(client, name, postgresPool(url));
    return sending(resource, ({ connection }, sql) => drizzle(connection).transaction((tx) => tx.execute(sql)));
  },
  async knex(name, url) {
    const connectionPool = mysqlPool(url);
    const [knex, resource] = [createKnex({ client: "mysql2", connectionPool }), await MysqlResource.open(client, name, connectionPool)];
    await knex("account").first();
    return sending(resource, ({ connection }, sql) => knex.transaction((trx) => trx.raw(sql), { connection }));
  },
  async typeorm(name, url) {
    const orm = await new DataSource({ type: isPostgres(url) ? "postgres" : "mysql", url }).initialize();
    closing.push(() => orm.destroy());
    const resource = await TypeOrmResource.open(client, name, orm);
    const enlist = (transaction: Transaction) => resource.enlist(transaction, { isolationLevel: "READ COMMITTED" });
    return sending({ enlist }, (manager, sql) => manager.query(sql));
  },
  async sequelize(name, url) {
    const orm = new Sequelize(url.replace(/^\w+/, name.split("_")[1]!), { logging: false, dialectOptions: { connectTimeout: 60_000 } });
    closing.push(() => orm.close());
    return sending(await SequelizeResource.open(client, name, orm), (transaction, sql) => orm.query(sql, { transaction }));
  },
  async prisma(name, url) {
    const transactionOptions = { maxWait: 60_000, timeout: 60_000 };
    const prisma: unknown = isPostgres(url)
      ? new PrismaClient({ adapter: new PrismaPg({ connectionString: url }), transactionOptions })
      : new MysqlPrisma({ adapter: new PrismaMariaDb(`${url}?connectionLimit=3&connectTimeout=60000`), transactionOptions });
    const orm = instrumentPrisma(prisma as PrismaClient);
    closing.push(() => orm.$disconnect());
    return sending(await PrismaResource.open(client, name, orm), (tx, sql) => tx.$executeRawUnsafe(sql));
  },
};

const STACKS = {
  postgres: ["driver", "pgbouncer", "drizzle", "typeorm", "sequelize", "prisma"],
  mariadb: ["driver", "knex", "sequelize", "prisma"],
  mysql: ["driver", "typeorm", "sequelize"],
};
const urls: Record<string, string> = {};

async function start() {
  await Promise.all(Object.entries(STACKS).map(async ([product, libraries]) => {
    const names = [`peer_${product}`, ...libraries.map((library) => `${library}_${product}`)];
    const started = await (product === "postgres" ? servers.startPostgres(names) : servers.startMariadb(names, product));
    for (const [index, url] of started.entries()) {
      urls[names[index]!] = url;
      await execute(url, "CREATE TABLE account (id int PRIMARY KEY, balance int); INSERT INTO account VALUES (1, 100)");
    }
  }));
  return startNode({ binary: VERDICT, resources: urls });
}

const node = await start().catch(async (error: unknown) => {
  await servers.stop();
  throw error;
});
const { client } = node;
after(async () => {
  // After a failed test, a pool may wait for a statement that never ends.
  await Promise.race([Promise.allSettled(closing.map((close) => close())), sleep(10_000, undefined, { ref: false })]);
  await node.stop();
  await servers.stop();
});

/** Moves 1 from here to there, and 2 back, in a deadlock. The second transaction is younger, and waits here. */
async function cross(run: (work: (transaction: Transaction) => Promise<string>) => Promise<string>, here: Enlist, there: Enlist) {
  let proceed!: () => void;
  const bothLocked = new Promise<void>((resolve) => (proceed = resolve));
  const results: Promise<unknown>[] = [];
  for (const [amount, from, to] of [[1, here, there], [2, there, here]] as const) {
    await new Promise<void>((locked) => results.push(run(async (transfer) => {
      await (await from(transfer))(move(-amount));
      locked();
      await bothLocked;
      await (await to(transfer))(move(amount));
      return transfer.xid;
    }).catch((error: unknown) => error).finally(locked)));
    await sleep(2);
  }
  proceed();
  return Promise.all(results);
}

function isAbort(code: string, text = "", retryable = true) {
  return (error: unknown) => {
    if (!(error instanceof Aborted)) throw error;
    const { decision } = error;
    assert.deepEqual([decision.sourceCode ?? decision.code, decision.retryable], [code, retryable]);
    assert.ok(decision.reason.includes(text), decision.reason);
    return true;
  };
}

describe("shared rows", { ...LIMIT, concurrency: true }, () => {
  for (const product of ["postgres", "mariadb", "mysql"] as const) {
    for (const name of STACKS[product].map((library) => `${library}_${product}`)) {
      test(name, async (context) => {
        const [url, peer] = [urls[name]!, product === "postgres" ? "peer_mariadb" : "peer_postgres"];
        const here = await LIBRARIES[name.split("_")[0]!]!(name, product === "postgres" ? `${url}?application_name=${POD}` : url);
        const inPeer = await openDriver(peer, urls[peer]!);
        await execute(urls[peer]!, `CREATE TABLE ${name} AS SELECT * FROM account`);
        const there = sending({ enlist: inPeer }, (send, sql) => send(sql.replace("account", name)));
        const hasMoved = async (amount: number) => {
          const [other] = await execute(urls[peer]!, `SELECT balance FROM ${name}`);
          assert.deepEqual([await balance(url), other!.balance], [100 - amount, 100 + amount]);
        };

        await context.test("a cycle has one victim", async () => {
          const [winner, victim] = await cross((work) => client.atomic(work), here, there);
          isAbort("DEADLOCK", `in ${name} for transaction ${winner}`)(victim);
          assert.ok((victim as Error).cause instanceof Error);
          await hasMoved(1);
        });
        await context.test("a swallowed cancel aborts the commit", async () => {
          const careless = sending({ enlist: here }, (send, sql) => Promise.allSettled([send(sql)]));
          isAbort("DEADLOCK")((await cross((work) => client.atomic(work), careless, there))[1]);
          await hasMoved(2);
        });
        await context.test("the retry commits each transfer once", async () => {
          for (const xid of await cross((work) => client.retrying(work), here, there)) assert.match(xid as string, /^[\da-f-]{36}$/);
          await hasMoved(1);
        });
        await context.test("a wait for the own other branch", () => assert.rejects(client.atomic(async (transaction) => {
          for (const amount of [1, 2]) await (await here(transaction))(move(amount));
        }), isAbort("DEADLOCK", "its own other branch", false)));
        for (const next of ["a statement", "the commit"]) {
          await context.test(`a timeout while idle, then ${next}`, () => assert.rejects(client.atomic(async (transaction) => {
            const send = await here(transaction);
            await send(move(1));
            await hasMoved(1);
            if (next === "a statement") await send(move(1));
          }, { timeoutMs: 500 }), isAbort("TIMEOUT")));
        }

        const rival = client.transaction();
        context.after(() => rival.rollback());
        await (await here(rival))(move(1));
        await context.test("a timeout while waiting", async () => {
          await assert.rejects(client.atomic(async (late) => (await here(late))(move(1)), { timeoutMs: 500 }), isAbort("TIMEOUT"));
        });
        await context.test("an operator's cancel", () => assert.rejects(client.retrying(async (transaction) => {
          await Promise.all([(await here(transaction))(move(1)), client.rollback(transaction.xid, "by hand")]);
        }), isAbort("ROLLBACK", "by hand", false)));
        await context.test("an abort within an AggregateError", () => assert.rejects(client.retrying(async (transaction) => {
          const send = await here(transaction);
          await client.rollback(transaction.xid, "by hand");
          await Promise.any([Promise.reject(new Error("not in the cache")), send(move(1))]);
        }), isAbort("ROLLBACK", "by hand", false)));
        await context.test("a conflict has its code", async () => {
          const attempts: Transaction[] = [];
          await assert.rejects(client.retrying(async (transaction) => {
            attempts.push(transaction);
            await (await here(transaction))("SELECT * FROM account FOR UPDATE NOWAIT");
          }, { attempts: 2, key: name }), (error) => !(error instanceof Aborted));
          const seen = attempts.map(({ decision }) => [decision?.sourceCode, decision?.retryable]);
          assert.deepEqual(seen, Array(2).fill([CONFLICTS[product], true]));
        });
        await rival.rollback();

        const commitsSecondAttempt = async (disturb: (send: Send) => PromiseLike<unknown>) => {
          const [before, attempt] = [await balance(url), context.mock.fn(here)];
          await client.retrying(async (transaction) => {
            const send = await attempt(transaction);
            await send(move(1));
            if (attempt.mock.callCount() === 1) await disturb(send);
          });
          assert.deepEqual([attempt.mock.callCount(), await balance(url)], [2, before + 1]);
        };
        await context.test("a lost connection is retried", () => commitsSecondAttempt((send) => {
          return send(product === "postgres" ? "SELECT pg_terminate_backend(pg_backend_pid())" : "KILL CONNECTION_ID()");
        }));
        for (const next of product === "postgres" ? ["a statement", "the commit"] : []) {
          await context.test(`PostgreSQL's idle timeout, then ${next}, is retried`, () => commitsSecondAttempt(async (send) => {
            await send("SET LOCAL idle_in_transaction_session_timeout = 200");
            await balance(url);
            if (next === "a statement") await send(move(1));
          }));
        }
      });
    }
  }

  test("without names, only a lock timeout ends a cycle", async (context) => {
    const unnamed = new Client({ nodes: [node.address], nameBranches: false });
    context.after(() => unnamed.close());
    const here = await openDriver("driver_postgres", `${urls.driver_postgres}?lock_timeout=3000`, unnamed);
    await execute(urls.driver_postgres!, "CREATE TABLE unnamed AS SELECT * FROM account");
    const apart = sending({ enlist: here }, (send, sql) => send(sql.replace("account", "unnamed")));
    const [, error] = await cross((work) => unnamed.atomic(work), apart, await openDriver("peer_mysql", urls.peer_mysql!, unnamed));
    assert.equal((error as pg.DatabaseError).code, "55P03");
    assert.deepEqual(await execute(urls.peer_mysql!, "SELECT connection_id >> 62 AS early FROM verdict_branches"), [{ early: 0 }]);
  });
});

test("application_name keeps the own name, from a client's first transaction", LIMIT, async (context) => {
  const [fresh, pool] = [new Client({ nodes: [node.address] }), postgresPool(urls.peer_postgres!)];
  context.after(() => fresh.close());
  const resource = new PostgresResource(fresh, "peer_postgres", pool);
  for (const own of ["o'brien \\x", POD, POD, "'".repeat(63), "", "shop"]) {
    await pool.query("SELECT set_config('application_name', $1, false)", [own]);
    await fresh.atomic(async (transaction) => {
      const session = await resource.enlist(transaction);
      // The rollback begins the branch anew.
      for (const end of ["ROLLBACK", "COMMIT"]) {
        await session.query("BEGIN ISOLATION LEVEL SERIALIZABLE");
        const { rows } = await session.query(`${move(0)} RETURNING current_setting('application_name') AS name`);
        assert.equal(rows[0].name.replace(/v:[\w-]{24}$/, "v:"), `${own.slice(0, 36)} v:`.trim());
        await session.query(end);
      }
    });
    assert.equal((await pool.query("SHOW application_name")).rows[0].application_name, own);
  }
});

for (const name of ["driver_mariadb", "driver_mysql"]) {
  test(`${name}: the row takes no snapshot, keeps the modes, and may be refused`, LIMIT, async () => {
    const url = urls[name]!;
    const enlist = await openDriver(name, url);
    await execute(url, "DELETE FROM verdict_branches");
    for (const [mode, seen] of [["", 1], ["ISOLATION LEVEL READ COMMITTED", 2], ["READ ONLY", 1]] as const) {
      await client.atomic(async (transaction) => {
        const [before, send] = [await balance(url), await enlist(transaction)];
        if (mode) await send(`SET TRANSACTION ${mode}`);
        for (const added of [1, seen]) {
          await execute(url, move(1));
          assert.deepEqual(((await send("SELECT balance FROM account")) as unknown[])[0], [{ balance: before + added }]);
        }
        if (mode === "READ ONLY") await assert.rejects(async () => send(move(1)), /READ ONLY/);
      });
    }
    await execute(url, `CREATE TRIGGER refuse BEFORE INSERT ON verdict_branches FOR EACH ROW
      IF NEW.connection_id >> 62 THEN SIGNAL SQLSTATE '45000'; END IF`);
    const before = await balance(url);
    for (const end of ["rollback", "commit"] as const) {
      const transaction = client.transaction();
      await (await enlist(transaction))(move(1));
      await transaction[end]();
    }
    const rows = await execute(url, "SELECT connection_id >> 62 AS early FROM verdict_branches ORDER BY 1");
    assert.deepEqual([await balance(url), rows.map(({ early }) => early)], [before + 1, [0, 1, 1]]);
  });
}

test("a rollback frees the locks before the cluster's reply, and the connection after it", LIMIT, async (context) => {
  const [pool, transaction, rollback] = [postgresPool(urls.peer_postgres!), client.transaction(), client.rollback.bind(client)];
  await (await new PostgresResource(client, "peer_postgres", pool).enlist(transaction)).query(move(1));
  context.mock.method(client, "rollback", async (xid: string) => {
    assert.deepEqual([await balance(urls.peer_postgres!), pool.idleCount], [100, 0]);
    return rollback(xid);
  });
  await transaction.rollback();
  assert.equal(pool.idleCount, 1);
});

test("other errors are thrown as they are, and not retried", LIMIT, async () => {
  const enlist = await openDriver("peer_postgres", urls.peer_postgres!);
  const raise = (code: string) => execute(urls.peer_postgres!, `DO $$ BEGIN RAISE '${"long ".repeat(300)}' USING ERRCODE = '${code}'; END $$`)
    .catch((error: unknown) => error);
  const cause = await raise("40001");
  const errors = [
    null, { code: "40001" }, await raise("23505"), await raise("57014"), new Unknown("", { cause }), new HeuristicOutcome("", { cause }),
    { code: "VERDICT_HOOK_FAILED", cause }, cause, AbortSignal.abort().reason as unknown,
    Object.assign(new Error("socket hang up"), { code: "ECONNRESET" }), new AggregateError([cause, new Unknown("")]),
    new Aborted("another", { committed: false, outcome: "ABORTED", reason: "", code: "TIMEOUT", retryable: true }),
  ];
  for (const error of errors) {
    let calls = 0;
    await assert.rejects(client.retrying(async (transaction) => {
      calls += 1;
      await (await enlist(transaction))(move(0));
      if (error === cause) await transaction.commit();
      throw error;
    }), (thrown) => thrown === error);
    assert.equal(calls, 1);
  }
  for (const attempts of [0, -1, 1.5, NaN]) await assert.rejects(client.retrying(() => assert.fail(), { attempts }), /at least 1/);
});
