/** TypeORM, Sequelize and Prisma. The differential check has their savepoints, isolation levels and crashes. */

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { createRequire } from "node:module";
import { before, describe, test } from "node:test";
import { Sequelize } from "sequelize";
import { DataSource, type EntityManager } from "typeorm";
import { Propagation, StorageDriver, addTransactionalDataSource, initializeTransactionalContext, runInTransaction } from "typeorm-transactional";
import {
  Aborted, type AsyncDatabase, Inbox, Outbox, PrismaResource, SequelizeResource, type Transaction, TypeOrmResource, instrumentPrisma,
  joinTransactions,
} from "verdict-client";
import { eventOf } from "../messages.js";
import { execute } from "../servers.js";
import { type Stack, createPrisma, openPrisma, openSequelize, openTypeOrm } from "./orm-stacks.js";
import { LIMIT, bank, bankUrl, client, column, mysqlPool, shopUrl } from "./shared.js";

const STACKS: [string, string, (url: string) => Promise<Stack>][] = [
  ["TypeORM on PostgreSQL", bankUrl, openTypeOrm],
  ["TypeORM on MariaDB", shopUrl, openTypeOrm],
  ["TypeORM 0.3 on PostgreSQL", bankUrl, (url) => openTypeOrm(url, "typeorm-0.3")],
  ["TypeORM 0.3 on MariaDB", shopUrl, (url) => openTypeOrm(url, "typeorm-0.3")],
  ["Sequelize on PostgreSQL", bankUrl, (url) => openSequelize(url, "postgres")],
  ["Sequelize with mysql2", shopUrl, (url) => openSequelize(url, "mysql")],
  ["Sequelize with mariadb", shopUrl, (url) => openSequelize(url, "mariadb")],
  ["Prisma on PostgreSQL", bankUrl, openPrisma],
  ["Prisma on MariaDB", shopUrl, openPrisma],
];
const ENDED = /ended|released|no longer use|committed transaction/;
const [outbox, inbox] = [new Outbox(), new Inbox("orms")];

const announce = (db: AsyncDatabase, name: string) => outbox.add(db, name, { key: "ü ? $1", payload: {} });
const written = (url: string, name: string) => column(url, `SELECT 'entry' FROM entry WHERE name = '${name}'
  UNION ALL SELECT 'event' FROM verdict_outbox WHERE topic = '${name}'`);

/** Adds a branch that refuses its vote. */
async function spoil(transaction: Transaction) {
  await assert.rejects((await bank.enlist(transaction)).query("SELECT 1 / 0"));
}

function testStack(url: string, open: (url: string) => Promise<Stack>) {
  let stack: Stack;
  before(async () => (stack = await open(url)));
  const inBranch: Stack["natively"] = (work) => client.atomic(async (order) => work(await stack.resource.enlist(order)));
  const natively: Stack["natively"] = (work) => stack.natively(work);

  for (const [where, run] of [["a branch", inBranch], ["its own transaction", natively]] as const) {
    test(`rows, outbox and inbox commit and roll back together in ${where}`, async () => {
      const [name, event] = [randomUUID(), eventOf("1")];
      const work = async (db: AsyncDatabase) => {
        if (await inbox.once(db, event)) await Promise.all([stack.save(db, { name }), announce(db, name)]);
      };
      await assert.rejects(run((db) => work(db).then(() => assert.fail("no stock"))), /no stock/);
      assert.deepEqual(await written(url, name), []);
      await run(work);
      await run(work);
      assert.deepEqual(await written(url, name), ["entry", "event"]);
    });

    test(`an inbox check that is not awaited fails ${where}`, async (context) => {
      context.mock.method(console, "warn", () => undefined);
      const [name, event] = [randomUUID(), eventOf("1")];
      await assert.rejects(run(async (db) => (inbox.once(db, event) as unknown) && stack.save(db, { name })), /once was not awaited/);
      assert.deepEqual(await written(url, name), []);
      assert.equal(await run((db) => inbox.once(db, event)), true);
    });

    test(`nothing works after the end of ${where}`, async () => {
      const [name, db] = [randomUUID(), await run(async (handle) => handle)];
      await assert.rejects(async () => stack.save(db, { name }), ENDED);
      await assert.rejects(async () => announce(db, name), ENDED);
      assert.deepEqual(await written(url, name), []);
    });
  }

  test("only what needs no transaction takes the ORM itself", async () => {
    assert.throws(() => announce(stack.orm, "outside"), /outside your transaction/);
    assert.throws(() => inbox.once(stack.orm, eventOf("1")), /outside your transaction/);
    const [log, far] = [randomUUID(), 2n ** 60n + 1n];
    const advance = (from: bigint, to: bigint) => natively((db) => inbox.advance(db, log, from, to));
    assert.deepEqual([await advance(0n, far), await advance(far, far), await advance(1n, 1n)], [true, true, false]);
    assert.equal(await inbox.position(stack.orm, log), far);
  });

  test("an early event is parked and read back", async () => {
    const [key, seen] = [randomUUID(), [] as string[]];
    for (const version of [2, 1]) {
      await natively((db) => inbox.apply(db, eventOf(key, version, `ü${version}`), "version", async (_db, next) => {
        seen.push(String(next.payload));
      }));
    }
    assert.deepEqual(seen, ["ü1", "ü2"]);
  });

  test("a branch has the ORM's time zone and type parsers", async () => {
    const entry = { name: randomUUID(), at: new Date("2026-03-04T05:06:07Z") };
    await inBranch((db) => stack.save(db, entry));
    for (const run of [natively, inBranch]) assert.deepEqual(await run((db) => stack.find(db, entry.name)), entry);
  });

  test("an enlist that is not awaited writes nothing", async () => {
    const name = randomUUID();
    await assert.rejects(client.atomic((order) => stack.save(stack.resource.enlist(order) as never, { name })), TypeError);
    await assert.rejects(client.atomic((order) => void stack.resource.enlist(order)), /enlist was not awaited/);
    assert.ok(!(await natively((db) => stack.find(db, name))));
  });

  test("a lost connection aborts, and leaves the pool", async () => {
    const name = randomUUID();
    await assert.rejects(inBranch(async (db) => {
      await stack.save(db, { name });
      if (url === bankUrl) return execute(url, "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE relation = 'entry'::regclass");
      return execute(url, `KILL ${await column(url, `SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
        SELECT writer FROM entry WHERE name = '${name}'`)}`);
    }), Aborted);
    await inBranch((db) => stack.save(db, { name }));
  });
}

function testTypeOrm(url: string) {
  test("TypeORM's subscribers write before and after the commit, but late work of the branch does not", async () => {
    const { orm, resource, save } = await openTypeOrm(url);
    const [early, after, late] = [randomUUID(), randomUUID(), randomUUID()];
    let saveLate: () => Promise<unknown>;
    orm.subscribers.push({
      beforeTransactionCommit: ({ manager }) => announce(manager, early),
      async afterTransactionCommit({ manager }) {
        await manager.insert("entry", { name: after });
        await assert.rejects(saveLate(), ENDED);
      },
    });
    await client.atomic(async (order) => {
      const manager = await resource.enlist(order);
      saveLate = AsyncLocalStorage.bind(() => save(manager, { name: late }));
    });
    assert.deepEqual(await Promise.all([early, after, late].map((name) => written(url, name))), [["event"], ["entry"], []]);
    await orm.query("SELECT 1");
  });

  test("an error of TypeORM's subscriber aborts with the database's code", async () => {
    const [{ orm, resource }, calls] = [await openTypeOrm(url), [] as string[]];
    orm.subscribers.push({
      beforeTransactionCommit: ({ manager }) => manager.query("SELECT missing FROM entry"),
      afterTransactionCommit: () => void calls.push("committed"),
      beforeTransactionRollback: () => void calls.push("before"),
      afterTransactionRollback: () => void calls.push("after"),
    });
    await assert.rejects(client.atomic((order) => resource.enlist(order)), /aborted \((42703|1054).*beforeTransactionCommit/);
    assert.deepEqual(calls, ["before", "after"]);
  });

  test("TypeORM cannot end a branch, even if the error is ignored", async () => {
    const [{ resource, save }, name] = [await openTypeOrm(url), randomUUID()];
    for (const method of ["commitTransaction", "rollbackTransaction", "release", "startTransaction"] as const) {
      await assert.rejects(client.atomic(async (order) => {
        const manager = await resource.enlist(order);
        await save(manager, { name });
        await manager.queryRunner![method]().catch(() => undefined);
      }), method === "startTransaction" ? /still open/ : /must not end the transaction/);
    }
    assert.deepEqual(await written(url, name), []);
  });

  test("TypeORM's runners and managers without a transaction are refused", async () => {
    const { orm } = await openTypeOrm(url);
    const runner = orm.createQueryRunner();
    await runner.connect();
    for (const db of [runner, runner.manager, orm.manager, orm.getRepository("entry")]) {
      assert.throws(() => announce(db, "outside"), /outside your transaction/);
    }
    await runner.release();
  });
}

function testPrisma(url: string) {
  test("Prisma's timeout frees the locks, and aborts", async () => {
    const [{ resource, save }, name] = [await openPrisma(url), randomUUID()];
    await assert.rejects(client.atomic(async (order) => {
      await save(await resource.enlist(order, { timeout: 500 }), { name }).catch(() => undefined);
      await execute(url, `INSERT INTO entry (name) VALUES ('${name}')`);
    }), /its timeout has passed/);
  });

  test("Prisma's maxWait limits the wait for its pool", async () => {
    const { resource, natively } = await openPrisma(url);
    await natively(() => assert.rejects(client.atomic((order) => resource.enlist(order, { maxWait: 20 })), { code: "P2028" }));
    await client.atomic((order) => resource.enlist(order));
  });
}

describe("ORMs", LIMIT, () => {
  before(async () => {
    await execute(bankUrl, "CREATE TABLE entry (name text PRIMARY KEY, at timestamptz)");
    await execute(shopUrl, `CREATE TABLE entry (name varchar(50) PRIMARY KEY, at datetime, writer bigint);
      CREATE TRIGGER writer BEFORE INSERT ON entry FOR EACH ROW SET NEW.writer = CONNECTION_ID()`);
  });
  for (const [name, url, open] of STACKS) describe(name, () => testStack(url, open));
  for (const [name, url] of [["PostgreSQL", bankUrl], ["MariaDB", shopUrl]] as const) {
    describe(name, () => [testTypeOrm, testPrisma].forEach((add) => add(url)));
  }

  test("TypeORM streams rows of a branch in MariaDB", async () => {
    const [{ resource, save }, name] = [await openTypeOrm(shopUrl), randomUUID()];
    await client.atomic(async (order) => {
      const manager: EntityManager = await resource.enlist(order);
      await save(manager, { name });
      assert.deepEqual(await (await manager.queryRunner!.stream("SELECT name FROM entry WHERE name = ?", [name])).toArray(), [{ name }]);
    });
  });

  test("afterCommit runs once, only after a commit, and its error stops no hook of another branch", async () => {
    const stacks = [await openSequelize(bankUrl, "postgres"), await openSequelize(shopUrl, "mysql")];
    const [aborted, committed] = [client.transaction(), client.transaction()];
    let calls = 0;
    const work = async (order: Transaction) => {
      for (const { resource } of stacks) (await resource.enlist(order)).afterCommit(() => assert.ok(calls++, "no mail server"));
    };
    await Promise.all([work(aborted), spoil(aborted)]);
    assert.deepEqual([(await aborted.commit()).committed, calls], [false, 0]);
    await work(committed);
    await assert.rejects(committed.commit(), ({ cause }: Error) => /no mail server/.test(String(cause)));
    assert.deepEqual([(await committed.commit()).committed, calls], [true, 2]);
  });

  test("the error of a hook after the commit does not look like an abort", async () => {
    const { resource } = await openSequelize(bankUrl, "postgres");
    const aborted: unknown = await client.atomic(spoil).catch((error: unknown) => error);
    for (const cause of [aborted, Object.assign(new Error("deadlock detected"), { code: "40P01" })]) {
      const work = client.atomic(async (order) => (await resource.enlist(order)).afterCommit(() => Promise.reject(cause)));
      await assert.rejects(work, { name: "Error", code: "VERDICT_HOOK_FAILED", message: /has committed(?!.*deadlock)/, cause });
    }
  });

  for (const dialect of ["mysql", "mariadb"]) {
    test(`a deadlock that the program ignores is a retryable abort in Sequelize with ${dialect}`, async (context) => {
      const [{ resource, save }, rival] = [await openSequelize(shopUrl, dialect), await mysqlPool(shopUrl).getConnection()];
      context.after(() => rival.destroy());
      const [mine, theirs] = [randomUUID(), Array.from({ length: 20 }, () => randomUUID())];
      const insert = (names: string[]) => rival.query("INSERT INTO entry (name) VALUES ?", [names.map((name) => [name])]);
      // InnoDB rolls back the smaller transaction.
      await Promise.all([rival.beginTransaction(), insert(theirs)]);
      const decision = await client.run(async (order) => {
        const transaction = await resource.enlist(order);
        await save(transaction, { name: mine });
        await Promise.all([insert([mine]), assert.rejects(save(transaction, { name: theirs[0]! }), /Deadlock/)]);
      });
      assert.deepEqual([decision.committed, decision.retryable, decision.sourceCode], [false, true, "1213 (40001)"]);
    });
  }

  test("Sequelize's findOrCreate inserts, finds and meets duplicates in PostgreSQL as it does without a branch", async () => {
    const { orm, resource, natively } = await openSequelize(bankUrl, "postgres");
    const inBranch: typeof natively = (work) => client.atomic(async (order) => work(await resource.enlist(order)));
    for (const run of [natively, inBranch]) {
      const [name, later] = [randomUUID(), randomUUID()];
      await run(async (transaction) => {
        const isNew = async (where: { name: string; at?: Date }) => (await orm.model("entry").findOrCreate({ where, transaction }))[1];
        assert.deepEqual(await Promise.all([isNew({ name }), isNew({ name })]), [true, false]);
        await assert.rejects(isNew({ name, at: new Date() }), { name: "SequelizeUniqueConstraintError" });
        assert.deepEqual([await isNew({ name }), await isNew({ name: later })], [false, true]);
      });
      assert.deepEqual([await written(bankUrl, name), await written(bankUrl, later)], [["entry"], ["entry"]]);
    }
  });

  test("Sequelize's nested transactions abort only if one undoes the work of another", async () => {
    const { orm, resource, save } = await openSequelize(shopUrl, "mysql");
    const run = (work: (nest: (isKept: boolean) => Promise<unknown>) => Promise<unknown>) => client.atomic(async (order) => {
      const transaction = await resource.enlist(order);
      await work((isKept) => orm.transaction({ transaction }, async (nested) => {
        await orm.transaction({ transaction: nested }, (inner) => save(inner, { name: randomUUID() }));
        if (!isKept) throw new Error("no stock");
      }).catch((error: Error) => assert.equal(error.message, "no stock")));
    });
    await run(async (nest) => [await Promise.all([nest(true), nest(true)]), await nest(false), await nest(true)]);
    await assert.rejects(run((nest) => Promise.all([nest(true), nest(false)])), /has undone work of another/);
  });

  test("a query that relies on Sequelize's CLS ends with its own transaction, or fails", async (context) => {
    const [{ orm, resource }, name] = [await openSequelize(bankUrl, "postgres", 3), randomUUID()];
    const { createNamespace, destroyNamespace } = createRequire(import.meta.url)("cls-hooked");
    const namespace = createNamespace("orms");
    Sequelize.useCLS(namespace);
    context.after(() => [Reflect.deleteProperty(Sequelize, "_cls"), destroyNamespace("orms")]);
    const entries = orm.model("entry");
    const writes = [() => entries.create({ name }), () => entries.findOrCreate({ where: { name } })];
    const atomic = (work: (transaction: unknown) => Promise<unknown>) => {
      return client.atomic(async (order) => work(await resource.enlist(order)), { independent: true });
    };
    const asInManual = (work: () => Promise<unknown>) => atomic((transaction) => namespace.runPromise(() => {
      namespace.set("transaction", transaction);
      return work();
    }));
    for (const write of writes) {
      await assert.rejects(atomic(write), /lacks the branch/);
      await assert.rejects(orm.transaction(() => atomic(write)), /lacks the branch/);
      await assert.rejects(asInManual(() => atomic(write)), /branch of another call/);
      await assert.rejects(asInManual(() => write().then(() => assert.fail("no stock"))), /no stock/);
    }
    const shop = (await openSequelize(shopUrl, "mysql")).orm;
    await assert.rejects(asInManual(() => shop.query(`INSERT INTO entry (name) VALUES ('${name}')`)), /of another database/);
    assert.deepEqual(await written(bankUrl, name), []);
    await namespace.runPromise(async () => {
      const other = asInManual(() => entries.create({ name: randomUUID() }).then(() => assert.fail("no stock")));
      await Promise.all([asInManual(writes[1]!), assert.rejects(other, /no stock/)]);
      assert.equal(await entries.count({ where: { name } }), 1);
    });
  });

  for (const url of [bankUrl, shopUrl]) {
    test(`a bound adapter of Prisma is refused, and leaks no connection of ${new URL(url).protocol}`, async () => {
      const prisma = createPrisma(url, 2);
      const { adapter } = Reflect.get(prisma, "_engineConfig");
      const connect = adapter.connect.bind(adapter);
      adapter.connect = async () => {
        const connected = await connect();
        return Object.assign(connected, { startTransaction: connected.startTransaction.bind(connected) });
      };
      const resource = await PrismaResource.open(client, url === bankUrl ? "bank" : "shop", instrumentPrisma(prisma));
      for (let run = 0; run < 3; run++) await assert.rejects(client.atomic((order) => resource.enlist(order)), /not bind it/);
    });
  }

  test("Prisma's extensions work in a branch", async () => {
    const [{ orm }, name] = [await openPrisma(bankUrl), randomUUID()];
    const resource = await PrismaResource.open(client, "bank", orm.$extends({ result: { entry: { seven: { compute: () => 7 } } } }));
    await assert.rejects(client.atomic(async (order) => {
      const tx = await resource.enlist(order);
      assert.equal((await tx.entry.create({ data: { name } })).seven, 7);
      await tx.$transaction((inner) => announce(inner, name));
      await spoil(order);
    }), Aborted);
    assert.deepEqual(await written(bankUrl, name), []);
  });

  test("wrong arguments are named", async () => {
    await assert.rejects(TypeOrmResource.open(client, "bank", bankUrl as never), /expected a DataSource.*connection string/);
    await assert.rejects(SequelizeResource.open(client, "bank", undefined as never), /expected an instance of Sequelize/);
    const prisma = createPrisma(bankUrl);
    await assert.rejects(prisma.$transaction((tx) => announce(tx, "plain")), /instrumentPrisma before its first use/);
    await assert.rejects(PrismaResource.open(client, "bank", instrumentPrisma(prisma)), /instrumentPrisma before its first use/);
    const { orm, resource } = await openTypeOrm(bankUrl);
    await assert.rejects(client.atomic((order) => resource.enlist(order, { isolationLevel: "HIGH" as never })), /HIGH/);
    await orm.query("SELECT 1");
  });

  test("a joining Sequelize refuses a transaction of its CLS namespace that began outside", async (context) => {
    const [joining, name] = [await joinTransactions(client, "bank", new Sequelize(bankUrl, { logging: false })), randomUUID()];
    const { createNamespace, destroyNamespace } = createRequire(import.meta.url)("cls-hooked");
    Sequelize.useCLS(createNamespace("joining"));
    context.after(() => [Reflect.deleteProperty(Sequelize, "_cls"), destroyNamespace("joining"), joining.close()]);
    const write = () => joining.query(`INSERT INTO entry (name) VALUES ('${name}')`);
    await assert.rejects(joining.transaction(() => client.atomic(write)), /began outside/);
    await client.atomic(() => joining.transaction(() => client.atomic(write)));
    assert.deepEqual(await written(bankUrl, name), ["entry"]);
  });

  // These come last, because the package patches TypeORM's classes.
  test("typeorm-transactional commits nothing beside a branch", async () => {
    initializeTransactionalContext({ storageDriver: StorageDriver.AUTO });
    const [{ orm, resource }, name] = [await openTypeOrm(bankUrl, "typeorm", 2), randomUUID()];
    const injected = addTransactionalDataSource(orm).getRepository("entry");
    const abort = (work: (manager: EntityManager) => Promise<unknown>, error: RegExp) => assert.rejects(client.atomic(async (order) => {
      await work(await resource.enlist(order));
      assert.fail("no stock");
    }), error);
    await abort((manager) => manager.withRepository(injected).save({ name }), /no stock/);
    const save = (manager: EntityManager) => manager.getRepository("entry").save({ name });
    await runInTransaction(async () => {
      await abort(save, /replace the outermost one/);
      await runInTransaction(() => abort(save, /no stock/), { propagation: Propagation.NOT_SUPPORTED });
    });
    await abort(() => injected.save({ name }), /does not join the branch/);
    await abort(() => runInTransaction(() => injected.save({ name })), /does not join the branch/);
    const late = client.atomic((order) => runInTransaction(() => injected.save({ name }).then(() => resource.enlist(order))));
    await assert.rejects(late, /does not join the branch/);
    await assert.rejects(client.atomic(() => injected.insert({ name })), /does not join the branch/);
    assert.equal(await client.atomic(() => injected.countBy({ name })), 0);
    assert.deepEqual(await written(bankUrl, name), []);
    await client.atomic(async (order) => (await resource.enlist(order)).withRepository(injected).insert({ name }));
    assert.deepEqual(await written(bankUrl, name), ["entry"]);
  });

  test("a joining TypeORM refuses a transaction of typeorm-transactional that began outside", async (context) => {
    const [source, name] = [await new DataSource({ type: "postgres", url: bankUrl }).initialize(), randomUUID()];
    context.after(() => source.destroy());
    addTransactionalDataSource({ name: "joining", dataSource: await joinTransactions(client, "bank", source) });
    const locally = (work: () => Promise<unknown>) => runInTransaction(work, { connectionName: "joining" });
    const write = () => source.manager.query(`INSERT INTO entry (name) VALUES ('${name}')`);
    await assert.rejects(locally(() => client.atomic(write)), /began outside/);
    await client.atomic(() => locally(() => client.atomic(write)));
    assert.deepEqual(await written(bankUrl, name), ["entry"]);
  });
});
