/** Branches as transactions of Sequelize 6. */

import type { Client } from "./client.js";
import type { Guard } from "./guard.js";
import { DEADLOCK, hasErrno } from "./mysql-server.js";
import { type Enlist, openOrm, requireOrm } from "./orm-branches.js";
import { type ClsSequelize, NamespaceGuard } from "./sequelize-cls.js";
import type { Transaction } from "./transaction.js";

/** Options of a branch, as in `sequelize.transaction`. */
export interface SequelizeOptions {
  isolationLevel?: string;
  deferrable?: unknown;
  logging?: boolean | ((sql: string, timing?: number) => void);
}

interface OwnTransaction {
  id: string;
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

interface Sequelize extends ClsSequelize {
  Sequelize: ClsSequelize["Sequelize"] & {
    Transaction: new (sequelize: Sequelize, options: object) => OwnTransaction;
    EmptyResultError: new () => Error;
    UniqueConstraintError: new (options: { message: string }) => Error;
  };
  getDialect(): string;
  getQueryInterface(): { insert(instance: unknown, table: unknown, values: unknown, options?: InsertOptions): Promise<unknown> };
  addHook(name: "beforeQuery", hook: (options: { transaction?: OwnTransaction | null }) => void): unknown;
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

/** An instance of Sequelize whose database the cluster has as a resource. */
export class SequelizeResource<SequelizeTransaction> {
  readonly #namespace: NamespaceGuard;
  /** By the connection of their branch. */
  readonly #guards = new WeakMap<object, Guard<object>>();

  private constructor(
    /** Its name in the cluster's configuration. */
    readonly resource: string,
    private readonly sequelize: Sequelize,
    private readonly enlistOrm: Enlist,
  ) {
    if (sequelize.getDialect() === "postgres") insertWithoutFunctions(sequelize, (connection) => this.#guards.has(connection));
    sequelize.addHook("beforeQuery", ({ transaction }) => {
      const guard = transaction && this.#guards.get(transaction.connection);
      for (let sender = transaction; guard && sender?.parent; sender = sender.parent) {
        for (const other of sender.parent.savepoints) if (other !== sender) markOverlapped(other, guard);
      }
    });
    this.#namespace = new NamespaceGuard(resource, sequelize);
  }

  /** With MariaDB and MySQL, this does what `MysqlResource.open` does. */
  static async open<SequelizeTransaction>(
    client: Client, resource: string, sequelize: { getDialect(): string; transaction(): Promise<SequelizeTransaction> },
  ): Promise<SequelizeResource<SequelizeTransaction>> {
    const enlist = await openOrm(client, resource, requireOrm(sequelize, "getDialect", "an instance of Sequelize"));
    return new SequelizeResource(resource, sequelize as unknown as Sequelize, enlist);
  }

  /** Begins a branch, and returns the value for the option `transaction` of each query. */
  enlist(transaction: Transaction, options: SequelizeOptions = {}): Promise<SequelizeTransaction> {
    if (typeof options !== "object" || (options as { transaction?: unknown }).transaction) {
      throw new TypeError(`${this.resource}: a branch takes options such as { isolationLevel }, and has no parent transaction`);
    }
    return this.enlistOrm(transaction, async (open) => {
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
      return { handle: own as SequelizeTransaction, afterEnd };
    });
  }
}
