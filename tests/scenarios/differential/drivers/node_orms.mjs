/** How with_node.mjs uses the ORMs that have a resource class of their own. */

import { setTimeout as sleep } from "node:timers/promises";
import * as verdict from "../../../../sdk/typescript/dist/index.js";
import { ormHandleOf } from "../../../../sdk/typescript/dist/adapters/adapt.js";
import { GIVE_UP_MS, cached, poolSizeOf, require, statementOnConnect } from "./node_stacks.mjs";

const DATABASES = ["postgres", "mariadb", "mysql"];
const levelOf = ({ isolation }, way) => (isolation?.way === way ? isolation.level : undefined);

/** `create` makes the ORM's main object, `transact` runs its own transaction, and `workOn` has the steps for one. */
function ormStack({ abilities, Resource, create, transact, workOn, query, spell = (level) => level }) {
  function ormFor({ database, setup }) {
    const [isolationLevel, onConnect] = [spell(levelOf(setup, "default")), statementOnConnect(database, setup)];
    const settings = [poolSizeOf(setup), isolationLevel, onConnect, setup.joins];
    return cached(create, [database.url, ...settings].join(), () => create(database, ...settings));
  }
  function optionsOf({ setup }) {
    const isolationLevel = spell(levelOf(setup, "config"));
    return isolationLevel ? { isolationLevel } : {};
  }
  function stepsOn(handle) {
    const work = workOn(handle);
    return { ...work, cancel: (text) => Promise.race([work.sql(text), sleep(GIVE_UP_MS)]) };
  }
  return {
    abilities,
    libraryFor: ormFor,
    async borrow(run) {
      const { connection, end } = await ormHandleOf(await ormFor(run)).connect();
      const likeMysql2 = { query: async (text) => [await connection.query(text)] };
      return { connection: connection.batch ? likeMysql2 : connection, release: () => end(true) };
    },
    queryPool: async (run, text) => query(await ormFor(run), text),
    natively: async (run, body) => transact(await ormFor(run), optionsOf(run), (handle) => body(stepsOn(handle))),
    async open(client, run) {
      const [orm, name] = [await ormFor(run), run.database.resource];
      const resource = await cached(orm, name, () => Resource.open(client, name, orm));
      return async (transaction, body) => body(stepsOn(await resource.enlist(transaction, optionsOf(run))));
    },
  };
}

const hooksOfRunners = new WeakMap();

/** TypeORM calls subscribers for savepoints too. */
const subscribe = (name, depth) => async ({ queryRunner }) => {
  if (queryRunner.transactionDepth !== depth) return;
  for (const [kind, hook] of hooksOfRunners.get(queryRunner) ?? []) if (kind === name) await hook();
};

function typeOrmWork(manager) {
  const runner = manager.queryRunner;
  const register = (kind) => (hook) => void hooksOfRunners.set(runner, [...(hooksOfRunners.get(runner) ?? []), [kind, hook]]);
  return {
    sql: (text) => manager.query(text),
    put: (row) => manager.save("item", row),
    nested: (body) => manager.transaction((inner) => body(typeOrmWork(inner))),
    stream: (text) => runner.stream(text),
    commit: () => runner.commitTransaction(),
    rollback: () => runner.rollbackTransaction(),
    before_commit: register("before_commit"),
    after_commit: register("after_commit"),
    after_rollback: register("after_rollback"),
  };
}

const typeOrm = (name, isolation) => ormStack({
  abilities: {
    databases: DATABASES,
    steps: [
      "put", "nested", "commit", "rollback", "unawaited", "cancel", "before_commit", "after_commit", "after_rollback",
      "stream", "half_stream", "pool",
    ],
    isolation,
  },
  Resource: verdict.TypeOrmResource,
  async create({ kind, url }, max, isolationLevel, _onConnect, joins) {
    const { DataSource, EntitySchema } = require(name);
    const key = { type: "int", primary: true };
    const entities = [new EntitySchema({ name: "item", columns: { run: key, n: key } })];
    const source = await new DataSource({ type: kind, url, entities, isolationLevel, poolSize: max }).initialize();
    // A data source that joins refuses a subscriber for commits.
    if (joins) return source;
    source.subscribers.push({
      beforeTransactionCommit: subscribe("before_commit", 1),
      afterTransactionCommit: subscribe("after_commit", 0),
      afterTransactionRollback: subscribe("after_rollback", 0),
    });
    return source;
  },
  transact: (source, { isolationLevel }, body) => source.transaction(isolationLevel, body),
  query: (source, text) => source.query(text),
  workOn: typeOrmWork,
});

function sequelizeWork(transaction) {
  const { sequelize } = transaction;
  return {
    sql: (text) => sequelize.query(text, { transaction, type: text.startsWith("SELECT") ? "SELECT" : "RAW" }),
    put: (row) => sequelize.models.item.create(row, { transaction }),
    nested: (body) => sequelize.transaction({ transaction }, (inner) => body(sequelizeWork(inner))),
    commit: () => transaction.commit(),
    rollback: () => transaction.rollback(),
    after_commit: (hook) => transaction.afterCommit(hook),
  };
}

const sequelize = ormStack({
  abilities: {
    databases: DATABASES,
    steps: ["put", "nested", "commit", "rollback", "cancel", "after_commit", "pool"],
    isolation: ["default", "config", "on connect"],
    read_only: ["on connect"],
  },
  Resource: verdict.SequelizeResource,
  // The dialect `mariadb` uses the package of that name, and `mysql` uses mysql2.
  create({ kind, url }, max, isolationLevel, onConnect) {
    const { Sequelize, INTEGER } = require("sequelize");
    const orm = new Sequelize(url.replace(/^\w+/, kind), { isolationLevel, pool: { max }, logging: false });
    if (onConnect) orm.afterConnect((connection) => (connection.promise?.() ?? connection).query(onConnect));
    const key = () => ({ type: INTEGER, primaryKey: true });
    orm.define("item", { run: key(), n: key() }, { tableName: "item", timestamps: false });
    return orm;
  },
  transact: (orm, options, body) => orm.transaction(options, body),
  query: (orm, text) => orm.query(text, { type: "SELECT" }),
  workOn: sequelizeWork,
});

function prismaWork(tx) {
  return {
    sql: async (text) => (text.startsWith("SELECT") ? tx.$queryRawUnsafe(text) : tx.$executeRawUnsafe(text)),
    put: (data) => tx.item.create({ data }),
    nested: (body) => tx.$transaction((inner) => body(prismaWork(inner))),
  };
}

const prisma = ormStack({
  abilities: { databases: DATABASES, steps: ["put", "nested", "cancel", "pool"], isolation: ["default", "config"] },
  Resource: verdict.PrismaResource,
  spell: (level) => level?.toLowerCase().replace(/(?:^| )(.)/g, (_, first) => first.toUpperCase()),
  async create({ kind, url }, max, isolationLevel) {
    const provider = kind === "postgres" ? "postgresql" : "mysql";
    const { PrismaClient } = await import(`../../../../sdk/typescript/build/test/prisma/generated/${provider}/client.js`);
    // MySQL cannot prepare the statement SAVEPOINT.
    const options = { useTextProtocol: kind === "mysql" };
    const adapter = kind === "postgres"
      ? new (require("@prisma/adapter-pg").PrismaPg)({ connectionString: url, max })
      : new (require("@prisma/adapter-mariadb").PrismaMariaDb)(`${url}?connectionLimit=${max}&allowPublicKeyRetrieval=true`, options);
    const transactionOptions = { isolationLevel, maxWait: 60_000, timeout: 60_000 };
    return verdict.instrumentPrisma(new PrismaClient({ adapter, transactionOptions }));
  },
  transact: (orm, options, body) => orm.$transaction(body, options),
  query: (orm, text) => orm.$queryRawUnsafe(text),
  workOn: prismaWork,
});

export const ORMS = { typeorm: typeOrm("typeorm", ["default", "config"]), "typeorm-0.3": typeOrm("typeorm-0.3", ["config"]), sequelize, prisma };
