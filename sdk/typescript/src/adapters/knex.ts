/** What a joining instance of Knex needs of that library's internals. */

import { type Library, hasMethod, requireMembers } from "../core/shapes.js";
import { withPromises } from "../db/driver.js";
import type { Lease } from "../db/lease.js";
import type { Dialect } from "../guards/statements.js";
import { keepMysqlAlive } from "./drivers/mysql2.js";
import { keepPostgresAlive } from "./drivers/pg.js";
import type { BlockMethods, ConnectionSource, Lend, Lent, OutsideConnections } from "./orm.js";

const KNEX: Library = { name: "Knex", versions: "3" };
const DIALECTS: Record<string, Dialect> = { pg: "postgres", mysql2: "mysql" };

/** A client of `pg`, or a connection of `mysql2` with callbacks. */
interface Connection {
  /** Knex does not use a connection again that has this. */
  __knex__disposed?: string;
  on(event: "error", listener: () => void): unknown;
  removeListener(event: "error", listener: () => void): unknown;
  end(): unknown;
  destroy?(): void;
}

interface Pool {
  max?: number;
  acquire(): { promise: Promise<object> };
  release(connection: object): boolean;
}

export interface Knex {
  isTransaction?: boolean;
  client: {
    driverName: string;
    pool?: Pool;
    config: { connectionPool?: object };
    acquireConnection(): Promise<Connection>;
    releaseConnection(connection: Connection): unknown;
    initializePool(config?: object): void;
  };
}

/** A lost connection is reported by the next statement. Without a listener the process would end. */
const ignore = () => undefined;

/** For each pool that joins, the one that its instance had when it joined. */
const firstPools = new WeakMap<Pool, Pool>();

export function isKnex(db: unknown): db is Knex {
  return hasMethod(db, "raw") && hasMethod((db as Knex).client, "acquireConnection");
}

export function knexDialect(driverName: string): Dialect {
  const dialect = DIALECTS[driverName];
  if (!dialect) throw new TypeError(`Knex with the client ${driverName} is not supported: use pg or mysql2`);
  return dialect;
}

/** The same for the copies from `withUserParams`, and after `initialize`. */
export function knexSharedPart({ client }: Knex): object | undefined {
  if (!client.pool) return undefined;
  return firstPools.get(client.pool) ?? client.config.connectionPool;
}

export function knexBlocks({ client }: Knex): BlockMethods {
  return { instance: client, names: ["transaction"] };
}

export function knexSource({ client, isTransaction }: Knex): ConnectionSource {
  if (isTransaction) throw new TypeError("a transaction of Knex cannot join: pass the instance that has begun it");
  const dialect = knexDialect(client.driverName);
  async function connect(): Promise<Lease<object>> {
    const core = await client.acquireConnection();
    const connection = withPromises(core);
    (dialect === "postgres" ? keepPostgresAlive : keepMysqlAlive)(connection);
    core.on("error", ignore);
    const end = (isClean: boolean) => {
      if (isClean) core.removeListener("error", ignore);
      else close(core);
      void client.releaseConnection(core);
    };
    return { connection, end, poolSize: client.pool?.max };
  }
  return { dialect, connect };
}

/** Knex would close a marked connection only at its next use, and until then the session would keep its locks. */
function close(connection: Connection): void {
  connection.__knex__disposed = "its branch has not ended cleanly";
  if (connection.destroy) connection.destroy();
  else void Promise.allSettled([connection.end()]);
}

/** Changes the pool and not the client, because the copies from `withUserParams` share only the pool. */
export function joinKnex({ client }: Knex, lend: Lend, outside: OutsideConnections): void {
  requireMembers(KNEX, client, ["pool.acquire", "pool.release", "initializePool"]);
  const first = client.pool!;
  firstPools.set(first, first);
  joinPool(first, lend, outside);
  // After `destroy` and `initialize`, the queries of the new pool would commit by themselves.
  const initializePool = client.initializePool.bind(client);
  client.initializePool = (config) => {
    const earlier = client.pool;
    initializePool(config);
    if (!client.pool || client.pool === earlier) return;
    firstPools.set(client.pool, first);
    joinPool(client.pool, lend, outside);
  };
}

function joinPool(pool: Pool, lend: Lend, outside: OutsideConnections): void {
  const loans = new WeakMap<object, Lent>();
  const present = (lent: Lent) => {
    loans.set(lent.connection, lent);
    return lent.connection;
  };
  const [acquire, release] = [pool.acquire.bind(pool), pool.release.bind(pool)];
  pool.acquire = () => {
    const promise = lend()?.then(present);
    if (promise) return { promise };
    // The pool keeps this object, and reads its promise too.
    const pending = acquire();
    return Object.create(pending, { promise: { value: pending.promise.then(outside.watch) } });
  };
  pool.release = (connection) => {
    const lent = loans.get(connection);
    if (!lent) return release(outside.unwatch(connection));
    lent.release();
    return true;
  };
}
