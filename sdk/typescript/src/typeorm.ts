/** Branches as transactions of TypeORM. */

import { AsyncLocalStorage } from "node:async_hooks";
import type { Client } from "./client.js";
import { type Enlist, type OpenBranch, type OrmBranch, openOrm, requireOrm } from "./orm-branches.js";
import { messageOf } from "./report.js";
import type { Transaction } from "./transaction.js";
import { pinRepositories, refuseOuterTransaction, refuseStrayQueries } from "./typeorm-transactional.js";

/** Options of a branch of TypeORM. */
export interface TypeOrmOptions {
  isolationLevel?: "READ UNCOMMITTED" | "READ COMMITTED" | "REPEATABLE READ" | "SERIALIZABLE";
}

interface QueryRunner<Manager> {
  manager: Manager;
  isTransactionActive: boolean;
  transactionDepth: number;
  broadcaster: { broadcast(event: string): Promise<void> };
  startTransaction(isolationLevel?: string): Promise<void>;
  commitTransaction(): Promise<void>;
  rollbackTransaction(): Promise<void>;
  release(): Promise<void>;
}

/** The runner whose subscribers run after the end. They may query through it, but late work of the branch must still fail. */
const notifying = new AsyncLocalStorage<object>();
const branchRunners = new WeakSet<object>();

/** A `DataSource` of TypeORM whose database the cluster has as a resource. */
export class TypeOrmResource<Manager> {
  /** The transactions with an open branch here. */
  readonly #enlisted = new WeakSet<object>();

  private constructor(
    /** Its name in the cluster's configuration. */
    readonly resource: string,
    private readonly dataSource: { createQueryRunner(): unknown },
    private readonly enlistOrm: Enlist,
  ) {
    refuseStrayQueries(resource, dataSource, this.#enlisted, branchRunners);
  }

  /** The data source must be initialized. With MariaDB and MySQL, this does what `MysqlResource.open` does. */
  static async open<Manager>(
    client: Client, resource: string, dataSource: { manager: Manager; createQueryRunner(): unknown },
  ): Promise<TypeOrmResource<Manager>> {
    const enlist = await openOrm(client, resource, requireOrm(dataSource, "createQueryRunner", "a DataSource of TypeORM"));
    return new TypeOrmResource(resource, dataSource, enlist);
  }

  /** Begins a branch, and returns the `EntityManager` that works in it. */
  enlist(transaction: Transaction, options: TypeOrmOptions = {}): Promise<Manager> {
    if (typeof options !== "object") throw new TypeError(`${this.resource}: pass the isolation level as { isolationLevel }`);
    return this.enlistOrm(transaction, async (open) => {
      refuseOuterTransaction(this.resource, this.dataSource);
      const branch = await beginBranch(this.dataSource.createQueryRunner() as QueryRunner<Manager>, open, options);
      this.#enlisted.add(transaction);
      const afterEnd = (isCommitted: boolean) => {
        this.#enlisted.delete(transaction);
        return branch.afterEnd(isCommitted);
      };
      return { ...branch, afterEnd };
    });
  }
}

async function beginBranch<Manager>(runner: QueryRunner<Manager>, open: OpenBranch, options: TypeOrmOptions): Promise<OrmBranch<Manager>> {
  const { connection, guard } = await open();
  const isNotifying = () => notifying.getStore() === runner;
  let subscribersConnection: unknown;
  Object.defineProperty(runner, "databaseConnection", {
    get: () => (isNotifying() ? subscribersConnection : connection),
    set: (taken: unknown) => (subscribersConnection = taken),
  });
  for (const method of ["commitTransaction", "rollbackTransaction", "release"] as const) {
    const original = runner[method].bind(runner);
    const endsSavepoint = () => method !== "release" && runner.transactionDepth > 1;
    runner[method] = async () => (isNotifying() || endsSavepoint() ? original() : guard.refuseEnd(method));
  }
  branchRunners.add(runner);
  pinRepositories(runner.manager);
  await runner.startTransaction(options.isolationLevel);
  return {
    handle: runner.manager,
    async beforeCommit() {
      if (runner.transactionDepth > 1) return guard.veto("a nested transaction is still open: await its end");
      await runner.broadcaster.broadcast("BeforeTransactionCommit").catch((error: unknown) => {
        guard.veto(`beforeTransactionCommit has failed: ${messageOf(error)}`, error);
      });
    },
    beforeRollback: () => runner.broadcaster.broadcast("BeforeTransactionRollback"),
    afterEnd: (isCommitted) => notifying.run(runner, () => {
      [runner.isTransactionActive, runner.transactionDepth] = [false, 0];
      const event = isCommitted ? "AfterTransactionCommit" : "AfterTransactionRollback";
      return runner.broadcaster.broadcast(event).finally(() => runner.release());
    }),
  };
}
