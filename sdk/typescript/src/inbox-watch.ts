/**
 * Fails the transaction of an inbox's check that was not awaited.
 *
 * A promise is true, so `if (inbox.once(…))` would apply each duplicate. The application may still await the promise later, so
 * the mistake is certain only at the commit. Until the promise is awaited, this module watches the connection for that commit.
 */

import { WatchedPromise } from "./awaited.js";
import { type KnexTransaction, hasMethod } from "./driver.js";
import { guardOf } from "./guard.js";
import { ROLLBACK } from "./mysql-server.js";
import { type Dialect, readSql, sqlOf } from "./statements.js";

type Connection = Record<string, unknown> & { query(...values: unknown[]): unknown };

const watches = new WeakMap<object, CommitWatch>();

/** Returns the promise for the application. `db` is what it has passed to the inbox's method `name`. */
export function requireAwait<T>(db: unknown, name: string, result: Promise<T>): Promise<T> {
  const check = WatchedPromise.of(result);
  watch(db as Connection, check, `inbox.${name} was not awaited before the commit`);
  return check;
}

function watch(db: Connection, check: WatchedPromise<unknown>, fault: string): void {
  if (check.isAwaited) return;
  // The connection of a session, or the one with callbacks under a connection of `mysql2/promise`.
  const guard = guardOf(db) ?? guardOf(db.connection);
  if (guard) {
    guard.requireAwait(check, fault);
  } else if (hasMethod(db, "$with")) {
    watch((db.session as { client: Connection }).client, check, fault);
  } else if (hasMethod(db, "isCompleted")) {
    // A transaction of Knex returns its own connection, which needs no release.
    void (db as unknown as KnexTransaction).client.acquireConnection().then((taken) => watch(taken as Connection, check, fault));
  } else if (hasMethod(db, "query") && !("idleCount" in db) && !hasMethod(db, "getConnection")) {
    const dialect = hasMethod(db, "escapeId") ? "mysql" : "postgres";
    const connection = dialect === "mysql" && hasMethod(db.connection, "query") ? (db.connection as Connection) : db;
    (watches.get(connection) ?? new CommitWatch(connection, dialect)).add(check, fault);
  }
}

/** Replaces `query` of a connection for as long as one of its checks is not awaited. */
class CommitWatch {
  readonly #faults = new Map<object, string>();
  readonly #ownQuery: PropertyDescriptor | undefined;

  constructor(
    private readonly connection: Connection,
    private readonly dialect: Dialect,
  ) {
    const query = connection.query.bind(connection);
    this.#ownQuery = Object.getOwnPropertyDescriptor(connection, "query");
    const value = (statement: unknown, ...values: unknown[]) => query(this.#replace(statement, query), ...values);
    Reflect.defineProperty(connection, "query", { value, configurable: true, writable: true });
    watches.set(connection, this);
  }

  add(check: WatchedPromise<unknown>, fault: string): void {
    this.#faults.set(check, fault);
    check.onAwait(() => {
      if (this.#faults.delete(check) && this.#faults.size === 0) this.#end();
    });
  }

  /** A commit becomes a rollback, and a statement that fails: so the error reaches each kind of caller as the driver's own. */
  #replace(statement: unknown, query: Connection["query"]): unknown {
    const { control, commits } = readSql(sqlOf(statement), this.dialect);
    const [fault] = this.#faults.values();
    if (fault === undefined || !control) return statement;
    // After a BEGIN too: the check may have run without a transaction, before the pool's next user.
    this.#end();
    if (!commits) return statement;
    const text = `'${fault}, so the transaction was rolled back'`;
    if (this.dialect === "mysql") {
      query(ROLLBACK, () => undefined);
      const sql = `SIGNAL SQLSTATE '25000' SET MESSAGE_TEXT = ${text}`;
      return typeof statement === "string" ? sql : Object.assign(hasMethod(statement, "start") ? statement! : { ...statement! }, { sql });
    }
    const sql = `ROLLBACK; DO $$BEGIN RAISE SQLSTATE '25000' USING MESSAGE = ${text}; END$$`;
    return typeof statement === "string" ? sql : { ...statement!, text: sql, name: undefined, queryMode: undefined };
  }

  #end(): void {
    this.#faults.clear();
    watches.delete(this.connection);
    if (this.#ownQuery) Reflect.defineProperty(this.connection, "query", this.#ownQuery);
    else Reflect.deleteProperty(this.connection, "query");
  }
}
