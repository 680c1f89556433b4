/** Each library joins with the code that it has without Verdict. */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { sql } from "drizzle-orm";
import { drizzle as drizzleMysql } from "drizzle-orm/mysql2";
import { drizzle } from "drizzle-orm/node-postgres";
import createKnex from "knex";
import { DataTypes, Sequelize } from "sequelize";
import { DataSource, EntitySchema } from "typeorm";
import { Aborted, MysqlResource, PostgresResource, instrumentPrisma, joinTransactions } from "verdict-client";
import { execute } from "../servers.js";
import { createPrisma } from "./orm-stacks.js";
import { asService } from "./serving.js";
import { LIMIT, bankUrl, client, closing, column, mysqlPool, postgresPool, shopUrl } from "./shared.js";

type Save = (name: string) => PromiseLike<unknown>;

interface Library {
  save: Save;
  /** The library's own transaction. */
  locally(work: (save: Save) => Promise<unknown>): Promise<unknown>;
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
    async locally(work) {
      const connection: Connection = await (url === bankUrl ? bank.pool.connect() : shop.pool.getConnection());
      try {
        await connection.query("BEGIN");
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

function openKnex(url: string): Library {
  const knex = createKnex(url === bankUrl ? { client: "pg", connectionPool: bank.pool } : { client: "mysql2", connectionPool: shop.pool });
  return {
    save: (name) => knex("entry").insert({ name }),
    locally: (work) => knex.transaction((trx) => work((name) => trx("entry").insert({ name }))),
  };
}

function openDrizzle(url: string): Library {
  const db = url === bankUrl ? drizzle(bank.pool) : (drizzleMysql(shop.pool) as unknown as ReturnType<typeof drizzle>);
  return {
    save: (name) => db.execute(sql.raw(insert(name))),
    locally: (work) => db.transaction((tx) => work((name) => tx.execute(sql.raw(insert(name))))),
  };
}

async function openPrisma(url: string) {
  const orm = await joinTransactions(client, resourceOf(url), instrumentPrisma(createPrisma(url, 2)));
  const library: Library = {
    save: (name) => orm.entry.create({ data: { name } }),
    locally: (work) => orm.$transaction((tx) => work((name) => tx.entry.create({ data: { name } }))),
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
    locally: (work) => orm.transaction((manager) => work((name) => manager.save(schema, { name }))),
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
    locally: (work) => orm.transaction((transaction) => work((name) => model.create({ name }, { transaction }))),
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

const refusesHook = (work: () => Promise<unknown>) => assert.rejects(client.atomic(() => work().catch(() => undefined)), /outbox/);

for (const url of [bankUrl, shopUrl]) {
  describe(`joining ${resourceOf(url)}`, LIMIT, () => {
    const libraries = { driver: openDriver, Knex: openKnex, Drizzle: openDrizzle, Prisma: openPrisma, TypeORM: openTypeOrm };
    for (const [name, open] of Object.entries({ ...libraries, Sequelize: openSequelize })) {
      test(`${name} joins a block and a request, and is plain outside`, async () => checkLibrary(url, await open(url)));
    }
    if (url === shopUrl) test("Sequelize joins over mariadb", async () => checkLibrary(url, await openSequelize(url, "mariadb")));
    const { save, locally } = openDriver(url);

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

  test("what cannot join is refused", async () => {
    const ways: (() => unknown)[] = [
      () => client.atomic(() => undefined, { key: "a" }), () => client.run(() => undefined), () => client.transaction(),
      () => client.beginOnce("a"),
    ];
    for (const way of ways) await assert.rejects(client.atomic(way), /independent: true/);
    await assert.rejects(client.atomic(() => client.atomic((inner) => inner.commit())), /only its first caller/);
  });
});
