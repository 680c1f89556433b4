/** Connections from the pools of `pg` and `mysql2`. */

import type { MysqlConnection } from "./driver.js";
import type { PoolConnection } from "./postgres-types.js";

/** A pool of `pg`. The second signature lets TypeScript infer the connection's type from the overloads of `pg`. */
export interface PostgresPool<Connection extends PoolConnection = PoolConnection> {
  connect(): Promise<Connection>;
  connect(callback: never): void;
}

/** A connection of a `MysqlPool`. */
export interface MysqlPoolConnection extends MysqlConnection {
  release(): void;
  destroy(): void;
}

/** A pool of `mysql2/promise`. */
export interface MysqlPool<Connection extends MysqlPoolConnection = MysqlPoolConnection> {
  getConnection(): Promise<Connection>;
}

export interface Lease<Connection> {
  connection: Connection;
  /** Returns a clean connection to its pool, and closes any other. */
  end(isClean: boolean): void;
  /** How many connections its pool opens at most, if the library shows that. */
  poolSize?: number;
}

export type Connect<Connection> = () => Promise<Lease<Connection>>;

/** After a restart of the server, all idle connections of a pool are dead. Few pools have more. */
const MAX_DEAD_CONNECTIONS = 128;
/** Repeats wait for their call, so a dead connection must end. By default, both drivers take hours or for ever. */
export const KEEPALIVE_MS = 10_000;

/** Takes a connection and runs `first`, which must be safe to repeat: a dead connection is replaced without a pause. */
export async function takeLive<Connection, T>(
  connect: Connect<Connection>, first: (connection: Connection) => Promise<T>,
): Promise<[Lease<Connection>, T]> {
  for (let dead = 0; ; dead++) {
    const lease = await connect();
    try {
      return [lease, await first(lease.connection)];
    } catch (error) {
      lease.end(false);
      if (!isConnectionLost(error) || dead >= MAX_DEAD_CONNECTIONS) throw error;
    }
  }
}

/** MySQL's errors for a shutdown, a killed connection, and one that was idle for too long. */
export const MYSQL_CLOSED = [1053, 1927, 4031];

export function isConnectionLost(error: unknown): boolean {
  if (!(error instanceof Error)) return false;
  const { fatal, syscall, code, errno } = error as Error & Record<string, unknown>;
  if (fatal || syscall || String(code).startsWith("57P") || MYSQL_CLOSED.includes(Number(errno))) return true;
  // These errors of `pg` have no code.
  return /^Connection terminated|is not queryable$/.test(error.message);
}
