/** All that this package knows of Sequelize's internals, with sequelize-cls.ts. */

import { type Library, hasMethod, requireMembers } from "../core/shapes.js";
import { withPromises } from "../db/driver.js";
import { DEADLOCK, hasErrno } from "../db/mysql-server.js";
import type { Guard } from "../guards/guard.js";
import { keepMysqlAlive } from "./drivers/mysql2.js";
import { keepPostgresAlive } from "./drivers/pg.js";
import {
  type BlockMethods, type CurrentTransaction, type Lend, type Lent, type OpenBranch, type OrmBranch, type OrmHandle,
  type OutsideConnections, dialectOf, refuseAfterCommit, refuseOuterContext,
} from "./orm.js";
import { type ClsSequelize, NamespaceGuard, isInNamespace } from "./sequelize-cls.js";

const SEQUELIZE: Library = { name: "Sequelize", versions: "6" };

/** Options of a branch, as in `sequelize.transaction`. */
export interface SequelizeOptions {
  isolationLevel?: string;
  deferrable?: unknown;
  logging?: boolean | ((sql: string, timing?: number) => void);
}

interface OwnTransaction {
  id: string;
  sequelize: Sequelize;
  connection: object;
  parent?: OwnTransaction;
  savepoints: OwnTransaction[];
  finished?: string;
  _afterCommitHooks: ((transaction: OwnTransaction) => unknown)[];
  begin(): Promise<unknown>;
  setDeferrable(): Promise<unknown>;
  commit(): Promise<void>;
  rollback(): Promise<void>;
}

interface InsertOptions {
  transaction?: OwnTransaction | null;
  exception?: boolean;
  ignoreDuplicates?: boolean;
}

export interface Sequelize extends ClsSequelize {
  Sequelize: ClsSequelize["Sequelize"] & {
    Transaction: new (sequelize: Sequelize, options: object) => OwnTransaction;
    EmptyResultError: new () => Error;
    UniqueConstraintError: new (options: { message: string }) => Error;
  };
  connectionManager: {
    /** With replication, `write` is the pool of the primary. */
    pool?: { maxSize?: number; write?: { maxSize?: number } };
    getConnection(options: object): Promise<object>;
    releaseConnection(connection: object): void;
    destroyConnection(connection: object): Promise<void>;
  };
  getDialect(): string;
  getQueryInterface(): { insert(instance: unknown, table: unknown, values: unknown, options?: InsertOptions): Promise<unknown> };
  addHook(name: "beforeQuery", hook: (options: { transaction?: OwnTransaction | null }) => void): unknown;
}

export function findSequelize(db: unknown): OrmHandle | undefined {
  if (hasMethod(db, "getDialect")) return sequelizeHandle(db as Sequelize);
  const transaction = db as OwnTransaction;
  return hasMethod(db, "afterCommit") && transaction.sequelize ? sequelizeHandle(transaction.sequelize, transaction) : undefined;
}

/** Checks what branches need. A new `Transaction` has no connection, and sends nothing. */
export function probeSequelize(instance: object): Sequelize {
  requireMembers(SEQUELIZE, instance, ["Sequelize.Transaction", "Sequelize.EmptyResultError", "addHook", "getQueryInterface"]);
  const sequelize = instance as Sequelize;
  requireMembers(SEQUELIZE, sequelize.getQueryInterface(), ["insert"]);
  requireMembers(SEQUELIZE, new sequelize.Sequelize.Transaction(sequelize, {}), ["savepoints", "_afterCommitHooks", "begin", "setDeferrable"]);
  return sequelize;
}

function isFinished({ finished, parent }: OwnTransaction): boolean {
  return Boolean(finished || (parent && isFinished(parent)));
}

function sequelizeHandle(sequelize: Sequelize, transaction?: OwnTransaction): OrmHandle {
  const dialect = dialectOf("Sequelize", sequelize.getDialect());
  requireMembers(SEQUELIZE, sequelize, ["connectionManager.getConnection", "connectionManager.releaseConnection"]);
  const pool = sequelize.connectionManager;
  return {
    name: "Sequelize",
    dialect,
    shared: sequelize,
    isTransaction: transaction !== undefined,
    connection: () => (transaction && !isFinished(transaction) ? transaction.connection : undefined),
    async connect() {
      const core = await pool.getConnection({ type: "write" });
      const connection = withPromises(core);
      (dialect === "postgres" ? keepPostgresAlive : keepMysqlAlive)(connection);
      const end = (isClean: boolean) => {
        if (isClean) return pool.releaseConnection(core);
        // Sequelize would wait for a statement that hangs.
        (core as { destroy?(): void }).destroy?.();
        void Promise.allSettled([pool.destroyConnection(core)]);
      };
      return { connection, end, poolSize: (pool.pool?.write ?? pool.pool)?.maxSize };
    },
  };
}

/** The nested transactions that were open while one beside them sent a query. */
const overlapped = new WeakSet<OwnTransaction>();

/** Sequelize lets nested transactions run side by side. The rollback of one then undoes work that another reports as done. */
function markOverlapped(nested: OwnTransaction, guard: Guard<object>): void {
  if (nested.finished) return;
  for (const inner of nested.savepoints) markOverlapped(inner, guard);
  if (overlapped.has(nested)) return;
  overlapped.add(nested);
  const rollback = nested.rollback.bind(nested);
  nested.rollback = () => {
    if (!nested.finished) guard.veto("the rollback of a nested transaction has undone work of another: await each before the next begins");
    return rollback();
  };
}

/** `findOrCreate` catches a duplicate in a temporary function, and PostgreSQL prepares no transaction that has made one. */
function insertWithoutFunctions(sequelize: Sequelize, isBranch: (connection: object) => boolean): void {
  const queries = sequelize.getQueryInterface();
  const insert = queries.insert.bind(queries);
  queries.insert = async (instance, table, values, options) => {
    if (!options?.exception || !options.transaction || !isBranch(options.transaction.connection)) {
      return insert(instance, table, values, options);
    }
    try {
      return await insert(instance, table, values, { ...options, exception: false, ignoreDuplicates: true });
    } catch (error) {
      if (!(error instanceof sequelize.Sequelize.EmptyResultError)) throw error;
      throw new sequelize.Sequelize.UniqueConstraintError({ message: "findOrCreate: the new row conflicts with an existing one" });
    }
  };
}

export function sequelizeBlocks(sequelize: object): BlockMethods {
  return { instance: sequelize, names: ["transaction"] };
}

export function joinSequelize(sequelize: Sequelize, lend: Lend, outside: OutsideConnections, currentTransaction: CurrentTransaction): void {
  const pool = sequelize.connectionManager;
  const loans = new WeakMap<object, Lent>();
  const present = (lent: Lent) => {
    loans.set(lent.connection, lent);
    return lent.connection;
  };
  const [take, release, destroy] = [pool.getConnection.bind(pool), pool.releaseConnection.bind(pool), pool.destroyConnection.bind(pool)];
  pool.getConnection = (options) => lend()?.then(present) ?? take(options).then(outside.watch);
  pool.releaseConnection = (connection) => {
    return loans.has(connection) ? loans.get(connection)!.release() : release(outside.unwatch(connection));
  };
  pool.destroyConnection = async (connection) => {
    return loans.has(connection) ? loans.get(connection)!.release() : destroy(outside.unwatch(connection));
  };
  if (sequelize.getDialect() === "postgres") insertWithoutFunctions(sequelize, (connection) => loans.has(connection));
  // The first query of a transaction begins it, before the application gets it.
  sequelize.addHook("beforeQuery", ({ transaction }) => {
    const lent = transaction && loans.get(transaction.connection);
    if (transaction && isInNamespace(sequelize, transaction)) {
      refuseOuterContext("the CLS namespace of Sequelize", lent ?? undefined, currentTransaction());
    }
    if (lent) Object.assign(transaction, { afterCommit: () => refuseAfterCommit(lent.guard) });
  });
}

/** The branches of one instance of Sequelize. */
export class SequelizeBranches {
  readonly #namespace: NamespaceGuard;
  /** By the connection of their branch. */
  readonly #guards = new WeakMap<object, Guard<object>>();

  constructor(resource: string, private readonly sequelize: Sequelize, currentTransaction: () => object | undefined) {
    if (sequelize.getDialect() === "postgres") insertWithoutFunctions(sequelize, (connection) => this.#guards.has(connection));
    sequelize.addHook("beforeQuery", ({ transaction }) => {
      const guard = transaction && this.#guards.get(transaction.connection);
      for (let sender = transaction; guard && sender?.parent; sender = sender.parent) {
        for (const other of sender.parent.savepoints) if (other !== sender) markOverlapped(other, guard);
      }
    });
    this.#namespace = new NamespaceGuard(resource, sequelize, currentTransaction);
  }

  async begin<Handle>(transaction: object, open: OpenBranch, options: SequelizeOptions): Promise<OrmBranch<Handle>> {
    const own = new this.sequelize.Sequelize.Transaction(this.sequelize, options);
    const { connection, guard } = await open();
    // Sequelize logs the id. The pool's next user must not inherit it.
    own.connection = Object.create(connection, { uuid: { value: own.id, writable: true }, connection: { value: guard.connection } });
    this.#guards.set(own.connection, guard);
    own.commit = async () => guard.refuseEnd("commit");
    own.rollback = async () => {
      // Sequelize itself calls this after a deadlock in MariaDB and MySQL.
      if (hasErrno(guard.lastError, DEADLOCK)) guard.veto("an earlier statement met a deadlock", guard.lastError);
      guard.refuseEnd("rollback");
    };
    await own.begin();
    await own.setDeferrable();
    this.#namespace.addBranch(transaction, own);
    const afterEnd = async (isCommitted: boolean) => {
      this.#namespace.removeBranch(transaction);
      own.finished = isCommitted ? "commit" : "rollback";
      if (isCommitted) for (const hook of own._afterCommitHooks) await hook.call(own, own);
    };
    return { handle: own as Handle, afterEnd, hasAfterCommit: () => own._afterCommitHooks.length > 0 };
  }
}
