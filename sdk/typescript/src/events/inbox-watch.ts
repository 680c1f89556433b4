/**
 * Fails the transaction of an inbox's check that was not awaited.
 *
 * A promise is true, so `if (inbox.once(…))` would apply each duplicate. The application may still await the promise later, so
 * the mistake is certain only at the commit. Until the promise is awaited, this module watches the connection for that commit.
 */

import { findConnection } from "../adapters/adapt.js";
import { WatchedPromise } from "../core/awaited.js";
import { hasMethod } from "../core/shapes.js";
import { isMariadbConnector } from "../db/driver.js";
import { ROLLBACK } from "../db/mysql-server.js";
import type { DriverConnection as Connection } from "../guards/guard.js";
import { type Dialect, readSql, sqlOf } from "../guards/statements.js";

const watches = new WeakMap<object, CommitWatch>();

/** Returns the promise for the application. `db` is what it has passed to the inbox's method `name`. */
export function requireAwait<T>(db: unknown, name: string, result: Promise<T>): Promise<T> {
  const check = WatchedPromise.of(result);
  const fault = `inbox.${name} was not awaited before the commit`;
  findConnection(db, (connection, guard) => {
    if (check.isAwaited) return;
    if (guard) guard.requireAwait(check, fault);
    else watch(connection, check, fault);
  });
  return check;
}

function watch(db: Connection, check: WatchedPromise<unknown>, fault: string): void {
  if (!hasMethod(db, "query") || "idleCount" in db || hasMethod(db, "getConnection")) return;
  const dialect = hasMethod(db, "escapeId") ? "mysql" : "postgres";
  const connection = dialect === "mysql" && hasMethod(db.connection, "query") ? (db.connection as Connection) : db;
  (watches.get(connection) ?? new CommitWatch(connection, dialect)).add(check, fault);
}

/** Replaces the methods of a connection that run statements, for as long as one of its checks is not awaited. */
class CommitWatch {
  readonly #faults = new Map<WatchedPromise<unknown>, string>();
  readonly #replaced = new Map<string, PropertyDescriptor | undefined>();

  constructor(
    private readonly connection: Connection,
    private readonly dialect: Dialect,
  ) {
    for (const name of ["query", "execute"].filter((each) => hasMethod(connection, each))) {
      const send = (connection[name] as Connection["query"]).bind(connection);
      const value = (statement: unknown, ...values: unknown[]) => this.#intercept(statement, (text) => send(text, ...values));
      this.#replaced.set(name, Object.getOwnPropertyDescriptor(connection, name));
      Reflect.defineProperty(connection, name, { value, configurable: true, writable: true });
    }
    watches.set(connection, this);
  }

  add(check: WatchedPromise<unknown>, fault: string): void {
    this.#faults.set(check, fault);
    check.onAwait(() => {
      if (this.#faults.delete(check) && this.#faults.size === 0) this.#end();
    });
  }

  #intercept(statement: unknown, send: (statement: unknown) => unknown): unknown {
    const { control, commits } = readSql(sqlOf(statement), this.dialect);
    const [checks, [fault]] = [[...this.#faults.keys()], this.#faults.values()];
    if (fault === undefined || !control) return send(statement);
    this.#end();
    // After a BEGIN, the check ran without a transaction, perhaps for the pool's last user.
    if (!commits && control !== "rollback") return send(statement);
    // A check has several statements. After the end of the transaction, the rest would record the event as applied.
    const ended = Promise.all(checks.map((check) => check.ignoreUnhandled()));
    const sent = ended.then(() => {
      const result = send(commits ? this.#rollBackAndFail(statement, fault) : statement);
      // This connection of `mysql2` replies by a callback, and the `then` of its result throws.
      return this.dialect === "mysql" && !isMariadbConnector(this.connection) ? undefined : result;
    });
    // Sequelize calls this on what `mysql2` returns.
    return Object.assign(sent, { setMaxListeners: () => undefined });
  }

  /** Returns a statement that fails, so that the error reaches callbacks and promises as the driver's own. */
  #rollBackAndFail(statement: unknown, fault: string): unknown {
    const [text, options] = [`'${fault}, so the transaction was rolled back'`, typeof statement === "object" && statement];
    if (this.dialect === "mysql") {
      if (isMariadbConnector(this.connection)) void Promise.allSettled([this.connection.query(ROLLBACK)]);
      else this.connection.query(ROLLBACK, () => undefined);
      const sql = `SIGNAL SQLSTATE '25000' SET MESSAGE_TEXT = ${text}`;
      return options ? { ...options, sql } : sql;
    }
    const sql = `ROLLBACK; DO $$BEGIN RAISE SQLSTATE '25000' USING MESSAGE = ${text}; END$$`;
    return options ? { ...options, text: sql, name: undefined, queryMode: undefined } : sql;
  }

  #end(): void {
    this.#faults.clear();
    watches.delete(this.connection);
    for (const [name, own] of this.#replaced) {
      if (own) Reflect.defineProperty(this.connection, name, own);
      else Reflect.deleteProperty(this.connection, name);
    }
  }
}
