/** Finds the adapter for what the application has passed as its database. */

import { hasMethod, kindOf } from "../core/shapes.js";
import { type Work, runAsync, runSync } from "../core/work.js";
import {
  type Adapter, type Driver, type KnexTransaction, type MysqlConnection, type Returned, SUPPORTED, isSqlite, mysqlDriver,
  postgresDriver, sqliteAdapter, withPromises,
} from "../db/driver.js";
import type { Queryable } from "../db/postgres-types.js";
import { type DriverConnection, type Guard, guardOf } from "../guards/guard.js";
import { mysqlPoolSize } from "./drivers/mysql2.js";
import { postgresPoolSize } from "./drivers/pg.js";
import { isDrizzle } from "./drizzle.js";
import { type JoinedClient, findJoined } from "./joined-clients.js";
import { isKnex, knexDialect, knexSharedPart } from "./knex.js";
import type { OrmHandle } from "./orm.js";
import { prismaHandle } from "./prisma.js";
import { findSequelize } from "./sequelize.js";
import { findTypeOrm } from "./typeorm.js";

/** What to do with a pool, which runs each statement in a transaction of its own. */
export type PoolRule = "accept" | "refuse";

const POOL = "a pool runs statements outside your transaction: pass the connection or the transaction that does the work";

export function ormHandleOf(db: unknown): OrmHandle | undefined {
  if (hasMethod(db, "$executeRaw")) return prismaHandle(db as object);
  return findSequelize(db) ?? findTypeOrm(db);
}

/** What `db` has in common with the other objects of its pool or client. Undefined for a library's transaction. */
export function sharedPartOf(db: unknown): object | undefined {
  const orm = ormHandleOf(db);
  if (orm) return orm.isTransaction ? undefined : orm.shared;
  if (isDrizzle(db)) return db.session?.client as object | undefined;
  if (!isKnex(db)) return db as object;
  return hasMethod(db, "isCompleted") ? undefined : knexSharedPart(db);
}

/** Throws if `db` is of no supported library. */
export function adapt(db: unknown, pools: PoolRule = "refuse"): Adapter {
  const refusePool = (isPool: boolean) => {
    if (isPool && pools !== "accept") throw new TypeError(POOL);
  };
  const inBranch = (driver: Adapter) => (guardOf(db) ? { ...driver, isSurelyInTransaction: () => true } : driver);
  if (hasMethod(db, "run") && ["postgres", "mysql"].includes((db as Driver).dialect)) return db as Driver;
  const joined = findJoined(sharedPartOf(db));
  if (joined) return joinedDriver(joined);
  const orm = ormHandleOf(db);
  if (orm) return ormDriver(orm, pools);
  if (isDrizzle(db)) {
    const client = db.session?.client;
    if (isSqlite(client)) throw new TypeError("with Drizzle over SQLite, pass db.$client");
    return adapt(client, pools);
  }
  if (isKnex(db)) {
    refusePool(!hasMethod(db, "isCompleted"));
    return knexDriver(db as unknown as KnexTransaction);
  }
  if (hasMethod(db, "query") && hasMethod(db, "escapeId")) {
    if (!hasMethod(db, "execute")) throw new TypeError("the package mysql is not supported: use mysql2");
    refusePool(hasMethod(db, "getConnection"));
    return inBranch(mysqlDriver(withPromises(db as MysqlConnection)));
  }
  if (hasMethod(db, "query")) {
    refusePool("idleCount" in (db as object));
    return inBranch(postgresDriver(db as Queryable));
  }
  if (isSqlite(db)) return sqliteAdapter(db);
  throw new TypeError(`cannot run statements on ${kindOf(db)}: ${SUPPORTED}`);
}

/** Runs work with a database: at once with SQLite, otherwise as a promise. */
export function runWith<Database, T>(db: Database, pools: PoolRule, work: (db: Adapter) => Work<T>): Returned<Database, T> {
  const adapter = adapt(db, pools);
  return (adapter.dialect === "sqlite" ? runSync(work(adapter)) : runAsync(work(adapter))) as Returned<Database, T>;
}

/** Passes `use` the driver's connection beneath what the application has passed as its database, and its guard if it has one. */
export function findConnection(database: unknown, use: (connection: DriverConnection, guard?: Guard<object>) => void): void {
  const joined = findJoined(sharedPartOf(database));
  if (joined) return findBranchConnection(joined, use);
  const orm = ormHandleOf(database);
  const db = (orm ? orm.connection() : database) as DriverConnection | undefined;
  if (!db) return;
  // The connection of a session, or the one with callbacks under a connection of `mysql2/promise`.
  const guard = guardOf(db) ?? guardOf(db.connection);
  if (guard) {
    use(db, guard);
  } else if (isDrizzle(database)) {
    findConnection(database.session?.client, use);
  } else if (hasMethod(db, "isCompleted")) {
    // A transaction of Knex returns its own connection, which needs no release.
    void (database as KnexTransaction).client.acquireConnection().then((taken) => findConnection(taken, use));
  } else {
    use(db);
  }
}

function findBranchConnection({ borrow }: JoinedClient, use: (connection: DriverConnection, guard?: Guard<object>) => void): void {
  // The caller's statement reports the error.
  void borrow().then((connection) => {
    connection.release();
    use(connection, guardOf(connection));
  }, () => undefined);
}

function joinedDriver({ dialect, borrow }: JoinedClient): Adapter {
  return {
    dialect,
    isSurelyInTransaction: () => true,
    async run(sql, values) {
      const connection = await borrow();
      try {
        return await adapt(connection).run(sql, values);
      } finally {
        connection.release();
      }
    },
  };
}

function knexDriver(knex: KnexTransaction): Adapter {
  const { client } = knex;
  return {
    dialect: knexDialect(client.driverName),
    isSurelyInTransaction: () => hasMethod(knex, "isCompleted"),
    // Not `raw`: the application's postProcessResponse may rename the columns.
    async run(sql, values) {
      const connection = await client.acquireConnection();
      try {
        if (knex.isCompleted?.()) throw new Error("the transaction of Knex has ended: await each call within it");
        return await adapt(connection).run(sql, values);
      } finally {
        await client.releaseConnection(connection);
      }
    },
  };
}

function ormDriver(orm: OrmHandle, pools: PoolRule): Adapter {
  if (!orm.isTransaction && pools !== "accept") {
    throw new TypeError(`this object of ${orm.name} runs statements outside your transaction: pass the transaction that does the work`);
  }
  return {
    dialect: orm.dialect,
    isSurelyInTransaction: () => orm.isTransaction,
    // On the ORM's connection: its own methods change results and errors, and may reorder statements.
    async run(sql, values) {
      const connection = orm.connection();
      if (connection) return adapt(connection).run(sql, values);
      if (orm.isTransaction) throw new Error(`the transaction of ${orm.name} has ended: await each call within it`);
      const lease = await orm.connect();
      try {
        return await adapt(lease.connection).run(sql, values);
      } finally {
        lease.end(true);
      }
    },
  };
}

/** How many connections a pool opens at most. Infinity if that is unknown. */
export function poolSize(database: unknown): number {
  const { pool: wrapped } = database as { pool?: object };
  return postgresPoolSize(database) || mysqlPoolSize(database) || (wrapped ? poolSize(wrapped) : Infinity);
}
