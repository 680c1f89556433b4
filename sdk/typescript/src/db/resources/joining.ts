/** Pools that join the current transaction at their first use, and are the plain ones outside of a transaction. */

import { AsyncResource } from "node:async_hooks";
import { EventEmitter } from "node:events";
import { type Borrow, recordJoined } from "../../adapters/joined-clients.js";
import type { Client } from "../../client/client.js";
import { hasMethod } from "../../core/shapes.js";
import { type DriverConnection, type Guard, guardOf } from "../../guards/guard.js";
import type { Dialect } from "../../guards/statements.js";
import { currentTransaction, outsideTransaction } from "../../services/context.js";
import { findTransaction } from "../../services/incoming.js";
import type { LocalBranch, Transaction } from "../../transaction/transaction.js";
import type { Connect } from "../lease.js";
import { unwatch, watchOutside } from "./outside-connections.js";

type Method = (...values: unknown[]) => unknown;
type Callback = (error: unknown, ...results: unknown[]) => void;

export type Session = LocalBranch & { connection: object };

/** `owner` stands for the pool. `begin` opens a session of it. */
export function borrowing(
  client: Client, resource: string, owner: object, begin: (transaction: Transaction, number: number) => Promise<Session>,
): Borrow {
  return async () => {
    const transaction = findTransaction(client)!;
    const endLoan = transaction.loans.begin(resource, transaction.isEnding);
    try {
      const session = await transaction.sessions.share(owner, () => transaction.beginLocal(resource, async (number) => {
        await transaction.checkCluster(client);
        return begin(transaction, number);
      }));
      return guardOf(session.connection)!.lend(endLoan) as Awaited<ReturnType<Borrow>>;
    } catch (error) {
      endLoan();
      throw error;
    }
  };
}

/** Lets the outbox and the inbox find the branch. `shared` is the pool, or what all objects of a library's client have in common. */
export function recordJoining<Shared extends object>(shared: Shared, dialect: Dialect, borrow: Borrow): Shared {
  recordJoined(shared, { dialect, borrow, isInTransaction: () => currentTransaction() !== undefined });
  return shared;
}

/** The pools that `overlay` has made. */
const overlays = new WeakSet<object>();

/** A method that is `joined` within a transaction, and the pool's own `plain` one elsewhere. */
function byContext(pool: object, name: string, own: Method, joined: Method): Method {
  const plain = name === "connect" || name === "getConnection" ? watchingResult(own) : own;
  return (...values) => {
    if (currentTransaction()) return joined(...values);
    // A pool calls back in the context of the code that has freed the connection, which may be in a transaction.
    return plain.apply(pool, values.map((value) => (typeof value === "function" ? AsyncResource.bind(value as Method) : unwatch(value))));
  };
}

/** `take` hands out a connection, with a promise or a callback. */
function watchingResult(take: Method): Method {
  return function (this: unknown, ...values: unknown[]) {
    if (typeof values.at(-1) !== "function") return (take.apply(this, values) as Promise<object>).then(watchOutside);
    const callback = values.pop() as Callback;
    return take.call(this, ...values, (error: unknown, connection: object | undefined, ...others: unknown[]) => {
      callback(error, connection && watchOutside(connection), ...others);
    });
  };
}

/** The pool with other methods within a transaction. `members` replace the pool's at all times. */
function overlay<Pool extends object>(pool: Pool, joined: Record<string, Method>, members: Record<string, () => unknown> = {}): Pool {
  const joining = new Proxy(pool, {
    get(target, name) {
      if (Object.hasOwn(members, name)) return members[name as string]!();
      const member: unknown = Reflect.get(target, name);
      if (typeof member !== "function" || name === "constructor") return member;
      if (!Object.hasOwn(joined, name)) {
        return function (this: unknown, ...values: unknown[]) {
          const result: unknown = member.apply(target, values);
          // As in `pool.on("error", …)`, whose result must join too.
          return result === target ? this : result;
        };
      }
      return byContext(target, name as string, member as Method, joined[name as string]!);
    },
  });
  overlays.add(joining);
  return joining;
}

/** Gives a function with a promise the form with a callback too. `results` are the callback's arguments after the error. */
function orCallback<T>(work: (...values: unknown[]) => Promise<T>, results: (value: T) => unknown[]): Method {
  return (...values) => {
    if (typeof values.at(-1) !== "function") return work(...values);
    const callback = values.pop() as Callback;
    return void work(...values).then((value) => callback(null, ...results(value)), callback);
  };
}

function runOnce(borrow: Borrow, method: string): (...values: unknown[]) => Promise<unknown> {
  return async (...values) => {
    const connection = await borrow();
    try {
      return await (connection[method] as Method)(...values);
    } finally {
      connection.release();
    }
  };
}

function postgresMethods(borrow: Borrow): Record<string, Method> {
  return {
    query: orCallback(runOnce(borrow, "query"), (result) => [result]),
    connect: orCallback(borrow, (connection) => [connection, connection.release]),
  };
}

function mysqlMethods(borrow: Borrow): Record<string, Method> {
  const senders = ["query", "execute", "batch", "importFile"].map((method): [string, Method] => [method, runOnce(borrow, method)]);
  const releaseConnection: Method = (connection) => (connection as { release(): void }).release();
  return { ...Object.fromEntries(senders), getConnection: borrow, releaseConnection };
}

export function joiningPostgresPool<Pool extends object>(pool: Pool, borrow: Borrow): Pool {
  return recordJoining(overlay(pool, postgresMethods(borrow)), "postgres", borrow);
}

/**
 * Changes a pool of `pg` or `mysql2/promise` itself, for all its users. Never pass a pool of `mysql2` with callbacks: it calls its own
 * `getConnection` for a waiting caller, in the context of another.
 */
export function joinPoolInPlace(pool: object, dialect: Dialect, borrow: Borrow): void {
  // It joins already, and a change would reach the pool beneath it.
  if (overlays.has(pool)) return;
  const methods = pool as Record<string, Method | undefined>;
  for (const [name, joined] of Object.entries(dialect === "postgres" ? postgresMethods(borrow) : mysqlMethods(borrow))) {
    const plain = methods[name];
    if (plain) methods[name] = byContext(pool, name, plain, joined);
  }
  recordJoining(pool, dialect, borrow);
}

/** Takes a pool of `mysql2` in either form, or of `mariadb`. */
export function joiningMysqlPool<Pool extends object>(pool: Pool, borrow: Borrow): Pool {
  if (hasMethod(pool, "promise")) return joiningCallbackPool(pool, borrow);
  const { pool: core } = pool as { pool?: object };
  return recordJoining(overlay(pool, mysqlMethods(borrow), { pool: () => core && joiningCallbackPool(core, borrow) }), "mysql", borrow);
}

function joiningCallbackPool<Pool extends object>(pool: Pool, borrow: Borrow): Pool {
  const send = (method: string): Method => (...values) => {
    if (typeof values.at(-1) !== "function") throw new TypeError("within a transaction, take a connection of the pool for a stream");
    return orCallback(runOnce(borrow, method), (results) => results as unknown[])(...values);
  };
  const joined: Record<string, Method> = {
    query: send("query"),
    execute: send("execute"),
    getConnection: orCallback(borrow, (connection) => [withCallbacks(guardOf(connection)!, connection)]),
    releaseConnection: (connection) => (connection as { release(): void }).release(),
  };
  const promise = () => joiningMysqlPool((pool as { promise(): object }).promise(), borrow);
  return recordJoining(overlay(pool, joined, { promise: () => promise }), "mysql", borrow);
}

/** A guarded connection of `mysql2/promise` in the form of plain `mysql2`. */
export function withCallbacks(guard: Guard<object>, guarded: object = guard.connection): object {
  const connection = guarded as DriverConnection & { execute: DriverConnection["query"] };
  const send = (method: "query" | "execute") => (...values: unknown[]) => {
    if (typeof values.at(-1) !== "function") {
      guard.admitStream(values[0]);
      return (connection.connection as typeof connection)[method](...values);
    }
    connection[method](...values);
    return new EventEmitter();
  };
  const { escape, escapeId, format, beginTransaction, commit, rollback, release, destroy, threadId } = connection;
  // The session listens for errors, so this emitter has none.
  return Object.assign(new EventEmitter(), {
    connection, query: send("query"), execute: send("execute"), promise: () => connection,
    escape, escapeId, format, beginTransaction, commit, rollback, release, destroy, threadId,
  });
}

/** Takes connections as code outside of a transaction does. A new connection would otherwise keep that context for its callbacks. */
export function plainly<Connection>(connect: Connect<Connection>): Connect<Connection> {
  return async () => {
    const { connection, end, poolSize } = await outsideTransaction(connect);
    return { connection: unwatch(connection), end, poolSize };
  };
}
