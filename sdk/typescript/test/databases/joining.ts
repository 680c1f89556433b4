/** Each library joins with the code that it has without Verdict. */

import assert from "node:assert/strict";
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
import { Aborted, MysqlResource, PostgresResource, joinTransactions } from "verdict-client";
import { execute } from "../servers.js";
import { createPrisma } from "./orm-stacks.js";
import { asService } from "./serving.js";
import { LIMIT, bankUrl, client, closing, column, mysqlPool, postgresPool, shopUrl } from "./shared.js";

type Save = (name: string) => PromiseLike<unknown>;
type Level = "READ UNCOMMITTED" | "SERIALIZABLE";

interface Library {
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

function openDriver(url: string): Library {
  type Connection = { query(sql: string): Promise<unknown>; release(): void };
  return {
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
  const namesRemedy = (error: unknown) => inspect(error, { depth: 5 }).includes("pass isolationLevel to the outermost");
  await assert.rejects(client.atomic(late("x", "SERIALIZABLE")), namesRemedy);
  await assert.rejects(client.atomic(late("x", "READ UNCOMMITTED"), { isolationLevel: "SERIALIZABLE" }), namesRemedy);
  await client.atomic(late("e", "SERIALIZABLE"), { isolationLevel: "SERIALIZABLE" });
  assert.deepEqual(await saved(url, tag), ["a", "b", "c", "d", "e", "e2"]);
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

    test("work after the end is refused", async () => {
      const tag = randomUUID();
      for (const enter of [(work: () => Promise<unknown>) => work(), asService]) {
        let end!: () => void;
        let late!: Promise<unknown>;
        await client.atomic(() => enter(async () => void (late = new Promise<void>((resolve) => (end = resolve)).then(() => save(tag)))));
        end();
        await assert.rejects(late, /accepts no more/);
      }
      assert.deepEqual(await saved(url, tag), []);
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

  test("a library's transaction waits for a slow one, but not for one that waits for it", async () => {
    const tag = randomUUID();
    const slowly = async (save: Save) => {
      for (const name of "abcdefg") await sleep(500).then(() => save(tag + name));
    };
    await Promise.all([
      client.atomic(() => Promise.all([inBank.locally(slowly), inBank.locally(async (save) => save(`${tag}h`))])),
      assert.rejects(client.atomic(() => inShop.locally(() => inShop.locally(async () => undefined))), /nest it through/),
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
