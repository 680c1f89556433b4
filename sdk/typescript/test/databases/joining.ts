/** Each library joins with the code that it has without Verdict. */

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect, promisify } from "node:util";
import { sql } from "drizzle-orm";
import { mysqlTable, text as mysqlText } from "drizzle-orm/mysql-core";
import { drizzle as drizzleMysql } from "drizzle-orm/mysql2";
import { type NodePgDatabase, drizzle } from "drizzle-orm/node-postgres";
import { type PgTable, pgTable, text as pgText } from "drizzle-orm/pg-core";
import createKnex, { type Knex } from "knex";
import { DataTypes, Sequelize, type Transaction } from "sequelize";
import { DataSource, EntitySchema } from "typeorm";
import { Aborted, type AsyncDatabase, Inbox, MysqlResource, Outbox, PostgresResource, joinTransactions } from "verdict-client";
import { eventOf } from "../messages.js";
import { execute } from "../servers.js";
import { createPrisma } from "./orm-stacks.js";
import { asService } from "./serving.js";
import { LIMIT, bankUrl, client, closing, column, mysqlPool, postgresPool, shopUrl } from "./shared.js";

type Save = (name: string) => PromiseLike<unknown>;
type Level = "READ UNCOMMITTED" | "SERIALIZABLE";

interface Library {
  /** What the application would inject. */
  db: AsyncDatabase;
  save: Save;
  /** The library's own transaction. */
  locally(work: (save: Save) => Promise<unknown>, level?: Level): Promise<unknown>;
}

await execute(bankUrl, "CREATE TABLE entry (name varchar(50) PRIMARY KEY, at timestamp)");
await execute(shopUrl, "CREATE TABLE entry (name varchar(50) PRIMARY KEY, at datetime)");
// With one connection, a second branch or a leak stops the test.
const bank = new PostgresResource(client, "bank", postgresPool(bankUrl, { max: 1 }));
const shop = await MysqlResource.open(client, "shop", mysqlPool(shopUrl, { connectionLimit: 1 }));
const resourceOf = (url: string) => (url === bankUrl ? "bank" : "shop");
const insert = (name: string) => `INSERT INTO entry (name) VALUES ('${name}')`;
const saved = (url: string, tag: string) => column(url, `SELECT substr(name, 37) FROM entry WHERE name LIKE '${tag}%' ORDER BY name`);
const fail = () => Promise.reject(new Error("changed its mind"));
/** Libraries wrap the errors of their drivers. */
const mentions = (text: string) => (error: unknown) => inspect(error, { depth: 5 }).includes(text);
const suspended = AsyncLocalStorage.snapshot();

function openDriver(url: string): Library {
  type Connection = { query(sql: string): Promise<unknown>; release(): void };
  return {
    db: url === bankUrl ? bank.pool : shop.pool,
    save: (name) => (url === bankUrl ? bank.pool.query(insert(name)) : shop.pool.execute(insert(name))),
    async locally(work, level) {
      const connection: Connection = await (url === bankUrl ? bank.pool.connect() : shop.pool.getConnection());
      try {
        if (level && url === shopUrl) await connection.query(`SET TRANSACTION ISOLATION LEVEL ${level}`);
        await connection.query(level && url === bankUrl ? `BEGIN ISOLATION LEVEL ${level}` : "BEGIN");
        await work((name) => connection.query(insert(name)));
        await connection.query("COMMIT");
      } catch (error) {
        await connection.query("ROLLBACK");
        throw error;
      } finally {
        connection.release();
      }
    },
  };
}

const lowerCaseOptions = (level?: Level) => level && { isolationLevel: level.toLowerCase() as Lowercase<Level> };

function useKnex(knex: Knex): Library {
  return {
    db: knex,
    save: (name) => knex("entry").insert({ name }),
    locally: (work, level) => knex.transaction((trx) => work((name) => trx("entry").insert({ name })), lowerCaseOptions(level)),
  };
}

function openKnexOverPool(url: string): Library {
  return useKnex(createKnex(url === bankUrl ? { client: "pg", connectionPool: bank.pool } : { client: "mysql2", connectionPool: shop.pool }));
}

async function openKnex(url: string) {
  const orm = createKnex({ client: url === bankUrl ? "pg" : "mysql2", connection: url, pool: { min: 0, max: 1 } });
  closing.push(() => orm.destroy());
  const earlierCopy = orm.withUserParams({});
  return { ...useKnex(await joinTransactions(client, resourceOf(url), orm)), orm, earlierCopy };
}

function useDrizzle(database: object): Library {
  const db = database as NodePgDatabase;
  return {
    db,
    save: (name) => db.execute(sql.raw(insert(name))),
    locally: (work, level) => db.transaction((tx) => work((name) => tx.execute(sql.raw(insert(name)))), lowerCaseOptions(level)),
  };
}

const openDrizzleOverPool = (url: string) => useDrizzle(url === bankUrl ? drizzle(bank.pool) : drizzleMysql(shop.pool));

async function openDrizzle(url: string) {
  const orm = url === bankUrl ? drizzle(postgresPool(url, { max: 1 })) : drizzleMysql(mysqlPool(url, { connectionLimit: 1 }).pool);
  const table = url === bankUrl ? pgTable("entry", { name: pgText() }) : mysqlTable("entry", { name: mysqlText() });
  const earlierQuery = (orm as NodePgDatabase).insert(table as PgTable).values({ name: sql.placeholder("name") }).prepare("entry");
  return { ...useDrizzle(await joinTransactions(client, resourceOf(url), orm)), orm, earlierQuery };
}

async function openPrisma(url: string) {
  const orm = await joinTransactions(client, resourceOf(url), createPrisma(url, 2));
  const library: Library = {
    db: orm,
    save: (name) => orm.entry.create({ data: { name } }),
    locally: (work, level) => {
      const isolationLevel = level && (level === "SERIALIZABLE" ? "Serializable" : "ReadUncommitted");
      return orm.$transaction((tx) => work((name) => tx.entry.create({ data: { name } })), { isolationLevel });
    },
  };
  return { ...library, orm };
}

async function openTypeOrm(url: string) {
  const schema = new EntitySchema<{ name: string }>({ name: "entry", columns: { name: { type: String, primary: true } } });
  const source = new DataSource({ type: url === bankUrl ? "postgres" : "mariadb", url, entities: [schema], poolSize: 1 });
  const orm = await joinTransactions(client, resourceOf(url), await source.initialize());
  closing.push(() => orm.destroy());
  const repository = orm.getRepository(schema);
  const library: Library = {
    db: repository.manager,
    save: (name) => repository.save({ name }),
    locally: (work, level) => orm.transaction(level!, (manager) => work((name) => manager.save(schema, { name }))),
  };
  return { ...library, orm };
}

async function openSequelize(url: string, dialect = url === bankUrl ? "postgres" : "mysql") {
  const orm = new Sequelize(url.replace(/^\w+/, dialect), { logging: false, pool: { max: 1 } });
  closing.push(() => orm.close());
  await joinTransactions(client, resourceOf(url), orm);
  const model = orm.define("entry", { name: { type: DataTypes.STRING, primaryKey: true } }, { tableName: "entry", timestamps: false });
  const library: Library = {
    db: orm,
    save: (name) => model.findOrCreate({ where: { name } }),
    locally: (work, level) => {
      const options = { isolationLevel: level as Transaction.ISOLATION_LEVELS | undefined };
      return orm.transaction(options, (transaction) => work((name) => model.create({ name }, { transaction })));
    },
  };
  return { ...library, orm };
}

async function checkLibrary(url: string, { save, locally }: Library): Promise<void> {
  for (const enter of [(work: () => Promise<unknown>) => work(), asService]) {
    const tag = randomUUID();
    const work = async () => {
      await assert.rejects(locally((inner) => Promise.resolve(inner(`${tag}first`)).then(fail)), /changed/);
      await save(`${tag}a`);
      await Promise.all(["b", "c"].map((name) => locally(async (inner) => inner(tag + name))));
      await assert.rejects(locally((inner) => Promise.resolve(inner(`${tag}later`)).then(fail)), /changed/);
      await client.retrying(() => save(`${tag}d`));
    };
    await assert.rejects(client.atomic(() => enter(work).then(fail)), /changed its mind/);
    assert.deepEqual(await saved(url, tag), []);
    await client.atomic(() => enter(work));
    await save(`${tag}outside`);
    assert.deepEqual(await saved(url, tag), ["a", "b", "c", "d", "outside"]);
  }
}

async function checkLevels(url: string, { save, locally }: Library): Promise<void> {
  const tag = randomUUID();
  const write = (name: string, level?: Level) => locally(async (inner) => inner(tag + name), level);
  await client.atomic(async () => {
    await Promise.all([write("a", "SERIALIZABLE"), write("b", "SERIALIZABLE")]);
    await write("c", "SERIALIZABLE");
    await write("d");
  });
  const late = (name: string, level: Level) => async () => {
    await save(tag + name);
    await write(`${name}2`, level);
  };
  const namesRemedy = mentions("pass isolationLevel to the outermost");
  await assert.rejects(client.atomic(late("x", "SERIALIZABLE")), namesRemedy);
  await assert.rejects(client.atomic(late("x", "READ UNCOMMITTED"), { isolationLevel: "SERIALIZABLE" }), namesRemedy);
  await client.atomic(late("e", "SERIALIZABLE"), { isolationLevel: "SERIALIZABLE" });
  assert.deepEqual(await saved(url, tag), ["a", "b", "c", "d", "e", "e2"]);
}

async function checkOuterClient(url: string, { save, locally }: Library): Promise<void> {
  const tag = randomUUID();
  const write = (name: string) => locally(async (inner) => inner(tag + name));
  const undone = (work: () => Promise<unknown>) => assert.rejects(locally(() => work().then(fail)), /changed/);
  await client.atomic(async () => {
    await undone(() => write("first"));
    await locally(async (inner) => {
      await save(`${tag}a`);
      await Promise.all([write("b"), locally(() => write("c"))]);
      await undone(() => write("deep"));
      await inner(`${tag}d`);
    });
    await undone(async () => save(`${tag}plain`));
    // One that runs beside the open transaction is no part of it, even if it begins while that one pauses.
    const isOpen = Promise.withResolvers<void>();
    await Promise.all([
      undone(() => write("paused").then(() => isOpen.resolve()).then(() => sleep(30))), isOpen.promise.then(() => write("e")),
    ]);
    const hasRolledBack = Promise.withResolvers<void>();
    let secondHalf!: Promise<unknown>;
    await undone(async () => {
      await write("half");
      secondHalf = hasRolledBack.promise.then(() => save(`${tag}late`));
    });
    hasRolledBack.resolve();
    await assert.rejects(secondHalf, mentions("has rolled back"));
    let writes: Promise<unknown>[] = [];
    await assert.rejects(locally(() => Promise.all((writes = ["x", "z".repeat(50), "y"].map(write)))), mentions("too long"));
    await Promise.allSettled(writes);
  });
  assert.deepEqual(await saved(url, tag), ["a", "b", "c", "d", "e"]);
}

async function checkLateWork(url: string, { save, locally }: Library): Promise<void> {
  const tag = randomUUID();
  for (const enter of [(work: () => Promise<unknown>) => work(), asService]) {
    const ended = Promise.withResolvers<void>();
    let late: Promise<unknown>[] = [];
    await client.atomic(() => enter(async () => {
      late = [ended.promise.then(() => save(tag)), ended.promise.then(() => locally(async (inner) => inner(tag)))];
    }));
    ended.resolve();
    await Promise.all(late.map((each) => assert.rejects(each, mentions("accepts no more work: await it"))));
  }
  assert.deepEqual(await saved(url, tag), []);
}

async function checkUnawaitedWork(url: string, { save }: Library): Promise<void> {
  const otherUrl = url === bankUrl ? shopUrl : bankUrl;
  const other = openDriver(otherUrl);
  for (const enter of [(work: () => Promise<unknown>) => work(), asService]) {
    const tag = randomUUID();
    let listener!: Promise<unknown>;
    const listen = async () => {
      await save(`${tag}b`);
      await other.save(`${tag}b`);
    };
    await assert.rejects(client.atomic(() => enter(async () => {
      await save(`${tag}a`);
      listener = listen().catch(() => undefined);
    })), mentions("REQUIRES_NEW"));
    await listener;
    assert.deepEqual([await saved(url, tag), await saved(otherUrl, tag)], [[], []]);
  }
}

async function checkEarlierTransaction(url: string, { locally }: Library): Promise<void> {
  const tag = randomUUID();
  await locally(async (save) => {
    await assert.rejects(client.atomic(() => save(`${tag}refused`)), mentions("was taken outside"));
    await client.atomic(() => suspended(async () => await save(`${tag}a`)));
    await save(`${tag}b`);
  });
  assert.deepEqual(await saved(url, tag), ["a", "b"]);
}

async function checkFullPool(url: string, { save }: Library, poolSize: number): Promise<void> {
  const tag = randomUUID();
  const nest = (free: number): Promise<void> => client.atomic(async () => {
    await save(`${tag}${free}`);
    await nest(free - 1);
  }, { independent: true, timeoutMs: free === 0 ? 50 : undefined });
  await assert.rejects(nest(poolSize), (error) => error instanceof Aborted && mentions("no free connection")(error));
  await client.atomic(() => save(`${tag}later`));
  assert.deepEqual(await saved(url, tag), ["later"]);
}

async function checkEvents(url: string, { db }: Library): Promise<void> {
  const [outbox, inbox, topic] = [new Outbox(), new Inbox(randomUUID()), randomUUID()];
  const add = async (key: string) => outbox.add(db, topic, { key, payload: {} });
  const work = async () => {
    assert.equal(await inbox.once(db, eventOf("1")), true);
    await Promise.all([add("a"), add("b")]);
  };
  await assert.rejects(client.atomic(() => work().then(fail)), /changed/);
  await client.atomic(work);
  await assert.rejects(add("outside"), /outside your transaction/);
  assert.deepEqual(await column(url, `SELECT count(*) FROM verdict_outbox WHERE topic = '${topic}'`), ["2"]);
  await assert.rejects(client.atomic(async () => {
    void inbox.once(db, eventOf("1"));
    await add("c");
    await add("d");
  }), /inbox.once/);
}

/** Reads in the current transaction. In MariaDB, only SERIALIZABLE makes a plain read lock its row. */
async function isSerializable(url: string): Promise<boolean> {
  if (url === bankUrl) return (await bank.pool.query("SHOW transaction_isolation")).rows[0].transaction_isolation === "serializable";
  const name = randomUUID();
  await execute(url, insert(name));
  await shop.pool.query("SELECT * FROM entry WHERE name = ?", [name]);
  return (await column(url, `SELECT name FROM entry WHERE name = '${name}' FOR UPDATE SKIP LOCKED`)).length === 0;
}

const refusesHook = (work: () => Promise<unknown>) => assert.rejects(client.atomic(() => work().catch(() => undefined)), /outbox/);

for (const url of [bankUrl, shopUrl]) {
  describe(`joining ${resourceOf(url)}`, LIMIT, () => {
    const libraries = {
      driver: openDriver, "Knex over a pool": openKnexOverPool, "Drizzle over a pool": openDrizzleOverPool, Knex: openKnex,
      Drizzle: openDrizzle, Prisma: openPrisma, TypeORM: openTypeOrm, Sequelize: openSequelize,
    };
    for (const [name, open] of Object.entries(libraries)) {
      test(`${name} joins with the branch's isolation level, and is refused with another`, async () => checkLevels(url, await open(url)));
      test(`${name} joins a block and a request, and is plain outside`, async () => checkLibrary(url, await open(url)));
      test(`${name} keeps to the bounds of a transaction`, async (context) => {
        const library = await open(url);
        await context.test("work that nobody awaits aborts", () => checkUnawaitedWork(url, library));
        await context.test("work that begins after the end is refused", () => checkLateWork(url, library));
        await context.test("a transaction that began earlier is refused", () => checkEarlierTransaction(url, library));
        await context.test("the outbox and the inbox join", () => checkEvents(url, library));
        await context.test("the timeout ends the wait for a full pool", () => checkFullPool(url, library, name === "Prisma" ? 2 : 1));
      });
    }
    for (const name of ["Knex", "Drizzle", "Prisma", "TypeORM", "Sequelize"] as const) {
      test(`the outer client of ${name} works within its transaction`, async () => checkOuterClient(url, await libraries[name](url)));
    }
    if (url === shopUrl) test("Sequelize joins over mariadb", async () => checkLibrary(url, await openSequelize(url, "mariadb")));
    const { save, locally } = openDriver(url);

    test("what was derived from Knex or Drizzle joins too", async () => {
      const [knex, { orm, earlierQuery }, tag] = [await openKnex(url), await openDrizzle(url), randomUUID()];
      const abort = (work: () => PromiseLike<unknown>) => assert.rejects(client.atomic(() => work().then(fail)), /changed/);
      await abort(() => knex.earlierCopy("entry").insert({ name: `${tag}a` }));
      await knex.orm.destroy();
      knex.orm.initialize();
      await abort(() => knex.save(`${tag}b`));
      await abort(() => new Outbox().add(knex.orm, tag, { key: "a", payload: {} }));
      await abort(() => earlierQuery.execute({ name: `${tag}c` }));
      const pool = orm.$client as { query(sql: string, done: (error: unknown) => void): void };
      await abort(() => promisify(pool.query.bind(pool))(insert(`${tag}d`)));
      assert.deepEqual(await saved(url, tag), []);
    });

    test("Knex frees the connection of a branch that is lost", async () => {
      const { orm, save: saveWithKnex } = await openKnex(url);
      const kill = url === bankUrl ? "SELECT pg_terminate_backend(pg_backend_pid())" : "KILL CONNECTION_ID()";
      await assert.rejects(client.atomic(() => orm.raw(kill)));
      await client.atomic(() => saveWithKnex(randomUUID()));
    });

    test("isolationLevel holds for the whole branch, also from within a request", async () => {
      const options = { isolationLevel: "SERIALIZABLE" } as const;
      const check = async () => {
        await assert.rejects(locally(fail), /changed/);
        assert.equal(await isSerializable(url), true);
      };
      await client.atomic(check, options);
      await client.atomic(() => asService(() => client.atomic(check, options)));
      assert.equal(await client.atomic(() => isSerializable(url)), false);
      await assert.rejects(client.atomic(() => isSerializable(url).then(() => client.atomic(check, options))), /another level/);
    });

    test("Prisma does not batch the queries of different transactions", async () => {
      const [{ orm }, tag] = [await openPrisma(url), randomUUID()];
      const create = (name: string) => orm.$transaction([orm.entry.create({ data: { name: tag + name } })]);
      let start!: () => void;
      const started = new Promise<void>((resolve) => (start = resolve));
      const aborted = assert.rejects(client.atomic(() => started.then(() => create("inside")).then(fail)), /changed/);
      await sleep(50);
      const outside = started.then(() => create("outside"));
      start();
      await Promise.all([aborted, outside]);
      assert.deepEqual(await saved(url, tag), ["outside"]);
    });

    test("TypeORM takes pessimistic locks, but only within a transaction", async () => {
      const [{ orm }, name] = [await openTypeOrm(url), randomUUID()];
      await execute(url, insert(name));
      const repository = orm.getRepository("entry");
      const ways = [
        () => repository.findOne({ where: { name }, lock: { mode: "pessimistic_write" } }),
        () => repository.createQueryBuilder().where({ name }).setLock("pessimistic_write").clone().getMany(),
      ];
      for (const lock of ways) {
        await client.atomic(async () => {
          await lock();
          assert.deepEqual(await column(url, `SELECT name FROM entry WHERE name = '${name}' FOR UPDATE SKIP LOCKED`), []);
        });
        await assert.rejects(lock(), /open transaction is required/);
      }
    });

    test("a stream that was read to its end does not count as work under way", async () => {
      const [knex, typeOrm] = [await openKnex(url), await openTypeOrm(url)];
      await save(randomUUID());
      const streams = [
        async () => knex.orm("entry").select("name").stream(), () => typeOrm.orm.getRepository("entry").createQueryBuilder().stream(),
      ];
      for (const open of streams) assert.notEqual((await client.atomic(async () => (await open()).toArray())).length, 0);
    });

    test("a query runner that has connected earlier is refused", async () => {
      const runner = (await openTypeOrm(url)).orm.createQueryRunner();
      await runner.connect();
      await assert.rejects(client.atomic(() => runner.query(insert(randomUUID()))), /was taken outside/).finally(() => runner.release());
    });

    test("a refusal leaves the earlier transaction of TypeORM open", async () => {
      const [{ orm }, tag] = [await openTypeOrm(url), randomUUID()];
      await orm.transaction(async (manager) => {
        await manager.query(insert(`${tag}a`));
        await assert.rejects(client.atomic(() => manager.transaction((inner) => inner.query(insert(`${tag}b`)))), /was taken outside/);
      });
      assert.deepEqual(await saved(url, tag), ["a"]);
    });

    test("a subscriber of TypeORM saves through the outer client", async () => {
      const [typeOrm, tag] = [await openTypeOrm(url), randomUUID()];
      typeOrm.orm.subscribers.push({ afterInsert: async ({ entity }) => entity.name === `${tag}a` && typeOrm.save(`${tag}b`) });
      await client.atomic(() => typeOrm.save(`${tag}a`), { isolationLevel: "SERIALIZABLE" });
      assert.deepEqual(await saved(url, tag), ["a", "b"]);
    });

    test("hooks after a commit are refused", async () => {
      const [typeOrm, sequelize] = [await openTypeOrm(url), await openSequelize(url)];
      typeOrm.orm.subscribers.push({ afterTransactionCommit: () => assert.fail("too early") });
      await refusesHook(async () => typeOrm.save(randomUUID()));
      await refusesHook(() => sequelize.orm.transaction(async (transaction) => transaction.afterCommit(() => assert.fail("too early"))));
    });

    test("a rollback that undoes a statement beside its transaction aborts", async () => {
      const work = () => locally(async () => Promise.resolve(save(randomUUID())).then(fail)).catch(() => undefined);
      await assert.rejects(client.atomic(work), /beside its transaction/);
    });

    test("a transaction without its COMMIT aborts", async () => {
      await assert.rejects(client.atomic(async () => {
        const connection = await (url === bankUrl ? bank.pool.connect() : shop.pool.getConnection());
        await (connection as { query(sql: string): Promise<unknown> }).query("BEGIN");
        connection.release();
      }), /still open/);
    });

    test("an explicit enlist and the pool share one branch", async () => {
      const tag = randomUUID();
      await client.atomic(() => asService(() => client.atomic(async (transaction) => {
        await save(`${tag}a`);
        const session: { query(sql: string): Promise<unknown> } = await (url === bankUrl ? bank : shop).enlist(transaction);
        await session.query(insert(`${tag}b`));
      })));
      assert.deepEqual(await saved(url, tag), ["a", "b"]);
    });
  });
}

describe("a transaction within another", LIMIT, () => {
  const [inBank, inShop] = [openDriver(bankUrl), openDriver(shopUrl)];

  test("its error aborts the outer one, even if it is caught", async () => {
    await assert.rejects(client.atomic(() => client.atomic(fail).catch(() => undefined)), Aborted);
  });

  test("an independent one commits by itself", async () => {
    const tag = randomUUID();
    await assert.rejects(client.atomic(async () => {
      await inBank.save(`${tag}a`);
      await client.atomic(() => inShop.save(`${tag}b`), { independent: true });
      await fail();
    }), /changed/);
    assert.deepEqual([await saved(bankUrl, tag), await saved(shopUrl, tag)], [[], ["b"]]);
  });

  test("after its timeout, the outer one leaves its connection to an independent one that waits", async () => {
    const tag = randomUUID();
    await assert.rejects(client.atomic(async (outer) => {
      await bank.enlist(outer);
      await client.atomic(() => inBank.save(`${tag}inner`), { independent: true });
    }, { timeoutMs: 400 }), Aborted);
    assert.deepEqual(await saved(bankUrl, tag), ["inner"]);
  });

  test("a cancel ends the wait for a connection", async () => {
    const cancelled = async (inner: { xid: string }) => {
      await client.rollback(inner.xid);
      await inBank.save(randomUUID());
    };
    await client.atomic(async (outer) => {
      await bank.enlist(outer);
      await assert.rejects(client.atomic(cancelled, { independent: true }), mentions("until the transaction's abort"));
    });
  });

  test("a connection may be released just after the function has returned", async () => {
    await client.atomic(async () => {
      const connection = await bank.pool.connect();
      setImmediate(() => connection.release());
    });
  });

  test("a driver's callback in the context of a transaction does not make a plain connection refuse", async () => {
    const pool = postgresPool(bankUrl, { max: 1 });
    const joining = new PostgresResource(client, "bank", pool).pool;
    const [opened, finished] = [Promise.withResolvers<unknown>(), Promise.withResolvers<void>()];
    // The socket keeps the context in which it was opened.
    const opener = client.atomic(() => pool.query("SELECT 1").then(opened.resolve).then(() => finished.promise));
    await opened.promise;
    const connection = await joining.connect();
    const error = await new Promise((resolve) => connection.query("SELECT 1", () => connection.query("SELECT 2", resolve)));
    connection.release();
    finished.resolve();
    await opener;
    assert.ifError(error);
  });

  test("a library's transaction waits for a slow one, but not for one that waits for it", async () => {
    const tag = randomUUID();
    const slowly = async (save: Save) => {
      for (const name of "abcdefg") await sleep(500).then(() => save(tag + name));
    };
    await Promise.all([
      client.atomic(() => Promise.all([inBank.locally(slowly), inBank.locally(async (save) => save(`${tag}h`))])),
      assert.rejects(client.atomic(() => inShop.locally(() => inShop.locally(async () => undefined))), /nest it through.*save of TypeORM/),
    ]);
    assert.equal((await saved(bankUrl, tag)).join(""), "abcdefgh");
  });

  test("what cannot join is refused", async () => {
    const ways: (() => unknown)[] = [
      () => client.atomic(() => undefined, { key: "a" }), () => client.run(() => undefined), () => client.transaction(),
      () => client.beginOnce("a"),
    ];
    for (const way of ways) await assert.rejects(client.atomic(way), /independent: true/);
    await assert.rejects(client.atomic(() => client.atomic((inner) => inner.commit())), /only its first caller/);
  });
});

/** Returns a function whose calls resolve once there have been `count` of them. */
function barrier(count: number): () => Promise<void> {
  const { promise, resolve } = Promise.withResolvers<void>();
  return () => {
    if (--count === 0) resolve();
    return promise;
  };
}

const independently = (work: () => PromiseLike<unknown>) => client.retrying(work, { independent: true });
const namesPoolRemedy = (error: unknown) => error instanceof Aborted && /no free connection.*enlarge the pool/.test(error.message);

// Side by side, because each waits for seconds.
describe("a full pool without a timeout", { timeout: 25_000, concurrency: true }, () => {
  for (const url of [bankUrl, shopUrl]) {
    for (const [name, open] of Object.entries({ Knex: openKnex, Drizzle: openDrizzle, TypeORM: openTypeOrm, Sequelize: openSequelize })) {
      test(`an independent transaction does not wait for ever for its caller, with ${name} in ${resourceOf(url)}`, async () => {
        const [{ save }, tag] = [await open(url), randomUUID()];
        await assert.rejects(client.atomic(async () => {
          await save(`${tag}a`);
          await independently(() => save(`${tag}b`));
        }), namesPoolRemedy);
        await client.atomic(() => save(`${tag}a`));
        assert.deepEqual(await saved(url, tag), ["a"]);
      });
    }
  }

  test("of callers that all need a further connection, only one fails, although others queue before them", async () => {
    const [{ pool }, tag, allHold] = [new PostgresResource(client, "bank", postgresPool(bankUrl, { max: 3 })), randomUUID(), barrier(3)];
    const callers = ["a", "b", "c"].map((name) => client.atomic(async () => {
      await pool.query(insert(tag + name));
      await allHold();
      await independently(() => pool.query(insert(`${tag}${name}2`)));
    }));
    const queued = client.atomic(async () => {
      await pool.query(insert(`${tag}d`));
      await independently(() => pool.query(insert(`${tag}d2`)));
    });
    const failures = (await Promise.allSettled([...callers, queued])).filter((each) => each.status === "rejected");
    assert.deepEqual(failures.map(({ reason }) => namesPoolRemedy(reason)), [true]);
    assert.equal((await saved(bankUrl, tag)).length, 6);
  });

  test("of two that wait for each other through two pools, one runs again", async () => {
    const [inBank, inShop, tag, bothHold] = [openDriver(bankUrl), openDriver(shopUrl), randomUUID(), barrier(2)];
    let runs = 0;
    const write = (name: string, first: Library, second: Library) => client.retrying(async () => {
      runs += 1;
      await first.save(tag + name);
      await bothHold();
      await second.save(tag + name);
    });
    await Promise.all([write("a", inBank, inShop), write("b", inShop, inBank)]);
    assert.deepEqual([runs, await saved(bankUrl, tag), await saved(shopUrl, tag)], [3, ["a", "b"], ["a", "b"]]);
  });

  test("a slow holder is no deadlock, within a transaction or outside", async () => {
    const ways = [(work: () => Promise<void>) => client.atomic(work), (work: () => Promise<void>) => work()];
    await Promise.all(ways.map(async (enter) => {
      const { pool } = new PostgresResource(client, "bank", postgresPool(bankUrl, { max: 2 }));
      const isHeld = Promise.withResolvers<void>();
      const slow = enter(async () => {
        const connection = await pool.connect();
        isHeld.resolve();
        await sleep(4000).finally(connection.release);
      });
      await isHeld.promise;
      await Promise.all([slow, client.atomic(() => pool.query("SELECT 1").then(() => independently(() => pool.query("SELECT 2"))))]);
    }));
  });
});

test("a circle through a full pool and a row lock ends after a standstill", { timeout: 20_000 }, async (context) => {
  const [{ pool }, name] = [new PostgresResource(client, "bank", postgresPool(bankUrl, { max: 2 })), randomUUID()];
  const [isLocked, isFull] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
  const caller = assert.rejects(client.atomic(async () => {
    await pool.query(insert(name));
    isLocked.resolve();
    await isFull.promise;
    const waiting = independently(() => pool.query("SELECT 1"));
    await sleep(100);
    const now = performance.now.bind(performance);
    context.mock.method(performance, "now", () => now() + 30_000);
    await waiting;
  }), namesPoolRemedy);
  await isLocked.promise;
  await client.atomic(() => pool.query("SELECT 1").then(() => isFull.resolve()).then(() => pool.query(insert(name))));
  await caller;
  assert.deepEqual(await saved(bankUrl, name), [""]);
});
