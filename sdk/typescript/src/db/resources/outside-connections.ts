/**
 * Connections that a joining pool or client has handed out while there was no transaction.
 *
 * Within a transaction their statements would look like a part of it, and commit alone. So they are refused there.
 */

import { EventEmitter } from "node:events";
import { failPgStream } from "../../adapters/drivers/pg.js";
import { hasMethod } from "../../core/shapes.js";
import { readSql, sqlOf } from "../../guards/statements.js";
import { currentTransaction, runInScope } from "../../services/context.js";
import { Transaction } from "../../transaction/transaction.js";

type Method = (...values: unknown[]) => unknown;

const SENDERS = new Set<string | symbol>(["query", "execute", "batch", "queryStream", "importFile", "prepare"]);
const CONTROLS = new Set<string | symbol>(["beginTransaction", "commit", "rollback"]);
const SAVEPOINT = /^\s*(?:(?:release|rollback\s+to)\s+)?savepoint\s+[\w"`-]+\s*;?\s*$/i;
const TAKEN_OUTSIDE = "the connection was taken outside of the current transaction, and would commit alone: take it, or begin the "
  + "library's transaction, within atomic or @Transactional";

/** By connection. Libraries key their own records by it, so each has only one. */
const proxies = new WeakMap<object, object>();
/** By proxy. */
const originals = new WeakMap<object, object>();

/** The connection in the form in which the application gets it. */
export function watchOutside<Connection extends object>(taken: Connection): Connection {
  const connection = unwatch(taken);
  if (!proxies.has(connection)) {
    const proxy = new Proxy(connection, { get: memberOf });
    proxies.set(connection, proxy);
    originals.set(proxy, connection);
  }
  return proxies.get(connection) as Connection;
}

/** The connection that its pool knows. Returns any other value as it is. */
export function unwatch<T>(value: T): T {
  return (originals.get(value as object) as T | undefined) ?? value;
}

function memberOf(connection: object, name: string | symbol, proxy: object): unknown {
  const member: unknown = Reflect.get(connection, name);
  // Each of the two forms of a connection of `mysql2` leads to the other.
  if (name === "connection" && hasMethod(member, "escapeId")) return watchOutside(member as object);
  if (typeof member !== "function" || name === "constructor") return member;
  if (name === "promise") return (...values: unknown[]) => watchOutside(member.apply(connection, values) as object);
  if (CONTROLS.has(name)) return (...values: unknown[]) => member.apply(connection, keepingScope(values));
  if (SENDERS.has(name)) return (...values: unknown[]) => send(connection, name, member as Method, values);
  return (...values: unknown[]) => {
    const result: unknown = member.apply(connection, values);
    return result === connection ? proxy : result;
  };
}

function send(connection: object, name: string | symbol, method: Method, values: unknown[]): unknown {
  const scope = currentTransaction();
  const hasEnded = scope instanceof Transaction && scope.isEnding;
  if (scope && !hasEnded && !isControl(connection, values[0])) return refuse(connection, name, values);
  return method.apply(connection, keepingScope(values));
}

/** A driver calls back in the context that has opened its socket. That may be a transaction, which would refuse the next statement. */
function keepingScope(values: unknown[]): unknown[] {
  const callback = values.at(-1);
  if (typeof callback !== "function") return values;
  const scope = currentTransaction();
  return values.with(-1, function (this: unknown, ...results: unknown[]) {
    return runInScope(scope, () => callback.apply(this, results));
  });
}

/** These do no work. If one failed, the library would lose track of its transaction, or return the connection with an open one. */
function isControl(connection: object, statement: unknown): boolean {
  const sql = sqlOf(statement);
  const { control } = readSql(sql, hasMethod(connection, "escapeId") ? "mysql" : "postgres");
  return control ? control !== "unsupported" : SAVEPOINT.test(sql);
}

/** Reports the error in the way that the caller expects. */
function refuse(connection: object, name: string | symbol, values: unknown[]): unknown {
  const [error, callback] = [new Error(TAKEN_OUTSIDE), values.at(-1)];
  if (hasMethod(values[0], "submit")) return failPgStream(values[0], error);
  if (typeof callback === "function") {
    process.nextTick(callback, error);
    return new EventEmitter();
  }
  const expectsStream = name === "queryStream" || hasMethod(connection, "promise");
  if (expectsStream) throw error;
  return Promise.reject(error);
}
