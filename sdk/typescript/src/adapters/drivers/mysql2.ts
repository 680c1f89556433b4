/** All that this package knows of the internals of `mysql2`, and of `mariadb`, which ORMs may use in its place. */

import type { EventEmitter } from "node:events";
import { Readable, type ReadableOptions } from "node:stream";
import { type Library, hasMethod, kindOf, requireMembers } from "../../core/shapes.js";
import { mysqlDriver, withPromises } from "../../db/driver.js";
import { type Connect, KEEPALIVE_MS, type MysqlPool, type MysqlPoolConnection } from "../../db/lease.js";

const MYSQL2: Library = { name: "mysql2", versions: "3" };

interface Command extends EventEmitter {
  sql?: string;
  statement?: { query?: string };
  /** With this callback the command collects its rows. Without it, it emits them. */
  onResult?(error: unknown, rows?: unknown[]): void;
  stream?(options?: ReadableOptions): Readable;
}

/** The connection with callbacks beneath one of `mysql2/promise`. */
interface Core extends EventEmitter {
  addCommand(command: Command): unknown;
  query(options: object, done: (error: Error | null) => void): void;
  config?: { enableKeepAlive?: boolean; keepAliveInitialDelay?: number };
  stream?: Readable & { setKeepAlive?(enable: boolean, delayMs: number): unknown };
}

/** Undefined for `mariadb`, and for an application's wrapper that hides it. */
const coreOf = (connection: object) => (connection as { connection?: Core }).connection;

/** The pools of both packages wrap the same connection anew each time. This object lasts as long as the connection. */
export function identityOf(connection: object): object {
  return coreOf(connection) ?? (connection as { info?: object }).info ?? connection;
}

export function isMysqlPool(pool: unknown): pool is MysqlPool {
  return hasMethod(pool, "getConnection") && hasMethod(pool, "execute");
}

export function mysqlPoolSize(pool: unknown): number | undefined {
  return (pool as { config?: { connectionLimit?: number } }).config?.connectionLimit;
}

export function keepMysqlAlive(connection: object): void {
  const { config, stream } = coreOf(connection) ?? {};
  if (!config?.keepAliveInitialDelay && config?.enableKeepAlive !== false) stream?.setKeepAlive?.(true, KEEPALIVE_MS);
}

export function probeMysql2(connection: object): void {
  if (hasMethod(coreOf(connection), "promise")) requireMembers(MYSQL2, connection, ["escapeId", "connection.query", "connection.addCommand"]);
}

export function connectMysql<Connection extends MysqlPoolConnection>(pool: MysqlPool<Connection>): Connect<Connection> {
  if (!isMysqlPool(pool as unknown)) {
    throw new TypeError(`expected a pool of mysql2, not ${kindOf(pool)}. For a Pool of pg, use PostgresResource`);
  }
  const promised = withPromises(pool);
  const poolSize = mysqlPoolSize((promised as { pool?: object }).pool ?? pool);
  return async () => {
    const connection = await promised.getConnection();
    keepMysqlAlive(connection);
    return { connection, end: (isClean) => (isClean ? connection.release() : connection.destroy()), poolSize };
  };
}

/** Runs a statement that returns no rows. With a callback, because `mysql2/promise` takes a stack trace for each. */
export function runControl(connection: MysqlPoolConnection, sql: string): Promise<unknown> {
  const core = coreOf(connection);
  if (!core || !hasMethod(core, "promise")) return mysqlDriver(connection).run(sql, []);
  return new Promise<void>((resolve, reject) => core.query({ sql, namedPlaceholders: false }, (error) => (error ? reject(error) : resolve())));
}

/** `destroy` closes only the sending half of the socket. A server that still sends rows to a paused stream would keep its locks. */
export function dropUnreadRows(connection: object): void {
  const socket = coreOf(connection)?.stream;
  if (socket?.isPaused?.()) socket.destroy();
}

const taps = new WeakMap<Core, CommandTap>();

/** Sees all statements of a connection: also streams, and those from a handle that is older than the branch. */
export class CommandTap {
  onStatement: ((statement: unknown) => void) | undefined;
  #onCommand: ((command: Command) => void) | undefined;

  static of(connection: object): CommandTap | undefined {
    const core = coreOf(connection);
    return core && hasMethod(core, "addCommand") ? (taps.get(core) ?? new CommandTap(core)) : undefined;
  }

  private constructor(private readonly core: Core) {
    const add = core.addCommand.bind(core);
    core.addCommand = (command) => {
      this.onStatement?.(command.statement?.query ?? command);
      this.#onCommand?.(command);
      return add(command);
    };
    taps.set(core, this);
  }

  /**
   * Gives the promise of a query the method `stream`, which Knex and Kysely call as on a connection with callbacks. The query is
   * sent by then, so its command changes to emitting rows before the first one arrives.
   */
  static withStream(tap: CommandTap | undefined, send: () => Promise<unknown>): Promise<unknown> {
    let unanswered: Command | undefined;
    if (tap) tap.#onCommand = (command) => (unanswered = command);
    const reply = send();
    if (tap) tap.#onCommand = undefined;
    void Promise.resolve().then(() => (unanswered = undefined));
    const stream = (options?: ReadableOptions) => {
      // The stream reports the error.
      reply.catch(() => undefined);
      return tap && unanswered?.onResult && unanswered.stream ? streamRows(tap.core, unanswered, options) : Readable.from(rowsOf(reply));
    };
    return Object.assign(reply, { stream });
  }
}

/** For a query that was refused or delayed, or whose command is out of reach. */
async function* rowsOf(reply: Promise<unknown>): AsyncGenerator<unknown> {
  const [result] = (await reply) as unknown[];
  yield* [result].flat();
}

function streamRows(core: Core, command: Command, options?: ReadableOptions): Readable {
  let onResult = command.onResult;
  command.onResult = undefined;
  const rows = command.stream!(options);
  // The commit waits for the callback, and so does the span of a tracer.
  const end = (error?: Error) => {
    core.removeListener("error", end);
    if (error) rows.destroy(error);
    onResult?.call(command, error ?? null, []);
    onResult = undefined;
  };
  // A command without a callback is not told of a lost connection.
  core.on("error", end);
  command.on("error", end).on("end", end);
  return rows;
}
