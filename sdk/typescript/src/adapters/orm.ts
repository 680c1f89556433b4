/** What the adapters of TypeORM, Sequelize and Prisma have in common. */

import type { Connect } from "../db/lease.js";
import type { Guard } from "../guards/guard.js";
import type { Dialect } from "../guards/statements.js";
import { type BranchHooks, NO_AFTER_COMMIT } from "../transaction/hooks.js";

/** The pool and the connection behind an object of an ORM. */
export interface OrmHandle {
  name: "TypeORM" | "Sequelize" | "Prisma";
  dialect: Dialect;
  /** Also true after the transaction's end. */
  isTransaction: boolean;
  /** The driver's connection, while the object may use it. */
  connection(): object | undefined;
  /** Takes a connection to the primary from the ORM's pool. */
  connect: Connect<object>;
}

/** Begins the branch. `connection` has the form that the ORM knows from its pool. */
export type OpenBranch = () => Promise<{ connection: object; guard: Guard<object> }>;

/** The connection of the current transaction's branch, in the form that the ORM knows from its pool. */
export interface Lent {
  connection: object;
  guard: Guard<object>;
  release(): void;
}

/** Undefined outside of a transaction. */
export type Lend = () => Promise<Lent> | undefined;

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
