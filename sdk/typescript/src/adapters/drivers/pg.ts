/** All that this package knows of the internals of `pg`. */

import { type Library, hasMethod, kindOf, requireMembers, unsupportedVersion } from "../../core/shapes.js";
import { type Connect, KEEPALIVE_MS, type PostgresPool } from "../../db/lease.js";
import type { PoolConnection, QueryResult } from "../../db/postgres-types.js";

const PG: Library = { name: "pg", versions: "8" };
const WRITES = ["INSERT", "UPDATE", "DELETE", "MERGE"];

/** All are optional, because an application may wrap its pool. */
interface Internals {
  processID?: number;
  connection?: { stream?: { setKeepAlive?(enable: boolean, delayMs: number): unknown }; _keepAliveInitialDelayMillis?: number };
}

/** A lost connection is reported by the next statement. Without a listener the process would end. */
const ignore = () => undefined;

export function isPostgresPool(pool: unknown): pool is PostgresPool {
  // Single connections of both libraries have `connect` too.
  return hasMethod(pool, "connect") && !hasMethod(pool, "escapeLiteral") && !hasMethod(pool, "escapeId");
}

export function postgresPoolSize(pool: unknown): number | undefined {
  return (pool as { options?: { max?: number } }).options?.max;
}

/** The id that the server, or a pooler in front of it, has given the session. */
export function processIdOf(connection: object): number | undefined {
  return (connection as Internals).processID;
}

export function keepPostgresAlive(connection: object): void {
  const wire = (connection as Internals).connection;
  if (!wire?._keepAliveInitialDelayMillis) wire?.stream?.setKeepAlive?.(true, KEEPALIVE_MS);
}

/** False for the result of another driver. */
export function hasChangedRows(result: unknown): boolean {
  const { command = "", rowCount } = (result ?? {}) as Partial<QueryResult>;
  return Boolean(rowCount) && WRITES.includes(command);
}

/** Takes the reply to a text with several statements. The vote of a branch is read from such a reply. */
export function probePg(reply: unknown): void {
  if (!Array.isArray(reply)) throw unsupportedVersion(PG, "it does not return a result for each statement");
  requireMembers(PG, reply[0], ["command", "rows"]);
}

export function connectPostgres<Connection extends PoolConnection>(pool: PostgresPool<Connection>): Connect<Connection> {
  if (!isPostgresPool(pool as unknown)) {
    throw new TypeError(`expected a Pool of pg, not ${kindOf(pool)}. For a pool of mysql2, use MysqlResource.open`);
  }
  return async () => {
    const connection = await pool.connect();
    keepPostgresAlive(connection);
    connection.on("error", ignore);
    const end = (isClean: boolean) => {
      connection.removeListener("error", ignore);
      connection.release(!isClean);
    };
    return { connection, end, poolSize: postgresPoolSize(pool) };
  };
}

/** Hands an error to the reader of a stream that was not sent. Knex would swallow a thrown one, and leave that reader waiting. */
export function failPgStream(stream: unknown, error: unknown): unknown {
  if (!hasMethod(stream, "pipe") || !hasMethod(stream, "handleError")) throw error;
  process.nextTick(() => (stream as { handleError(error: unknown): void }).handleError(error));
  return stream;
}
