/** What the adapters of TypeORM, Sequelize and Prisma have in common. */

import type { Connect } from "../db/lease.js";
import type { Guard } from "../guards/guard.js";
import type { Dialect } from "../guards/statements.js";
import { type BranchHooks, NO_AFTER_COMMIT } from "../transaction/hooks.js";

/** The pool of a library. */
export interface ConnectionSource {
  dialect: Dialect;
  /** Takes a connection to the primary. */
  connect: Connect<object>;
}

/** The methods that run a transaction of the library, and the application's functions or hooks within it. */
export interface BlockMethods {
  /** An object of the class that has them. */
  instance: object;
  names: string[];
}

/** The pool and the connection behind an object of an ORM. */
export interface OrmHandle extends ConnectionSource {
  name: "TypeORM" | "Sequelize" | "Prisma";
  /** What all objects of the ORM for this database have in common. */
  shared: object;
  /** Also true after the transaction's end. */
  isTransaction: boolean;
  /** The driver's connection, while the object may use it. */
  connection(): object | undefined;
}

/** Begins the branch. `connection` has the form that the ORM knows from its pool. */
export type OpenBranch = () => Promise<{ connection: object; guard: Guard<object> }>;

/** The connection of the current transaction's branch, in the form that the ORM knows from its pool. */
export interface Lent {
  connection: object;
  guard: Guard<object>;
  /** What `CurrentTransaction` has returned to the borrower. */
  owner: object;
  release(): void;
}

/** Undefined outside of a transaction. */
export type Lend = () => Promise<Lent> | undefined;

/** For connections that are taken outside of a transaction, whose statements must be refused within one. */
export interface OutsideConnections {
  /** Returns the form that the ORM gets. */
  watch<Connection extends object>(connection: Connection): Connection;
  /** Returns the form that its pool knows. */
  unwatch<Connection>(connection: Connection): Connection;
}

/** The same object for all work of one transaction or request. Undefined outside of a transaction. */
export type CurrentTransaction = () => object | undefined;

/**
 * Some packages give each query the library's transaction from a context of their own. If that began outside the current
 * transaction, the query would commit with it. `lent` is the loan that the query uses, if any.
 */
export function refuseOuterContext(source: string, lent: Lent | undefined, current: object | undefined): void {
  if (!current || lent?.owner === current) return;
  throw new Error(`${source} has a transaction that began outside of this one: replace the outermost one with atomic or @Transactional`);
}

/** The ORM's transaction is a savepoint, at whose end it would run the hook. */
export function refuseAfterCommit(guard: Guard<object>): never {
  guard.veto(NO_AFTER_COMMIT);
  throw new Error(NO_AFTER_COMMIT);
}

export interface OrmBranch<Handle> extends BranchHooks {
  /** What the application works with. */
  handle: Handle;
}

export function dialectOf(orm: OrmHandle["name"], database: string): Dialect {
  if (database === "postgres") return database;
  if (database === "mysql" || database === "mariadb") return "mysql";
  throw new TypeError(`${orm} with ${database} is not supported: use PostgreSQL, MariaDB or MySQL`);
}
