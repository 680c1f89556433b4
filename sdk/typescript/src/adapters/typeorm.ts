/** All that this package knows of TypeORM's internals. */

import { AsyncLocalStorage } from "node:async_hooks";
import { messageOf } from "../core/report.js";
import { type Library, hasMethod, requireMembers, unsupportedVersion } from "../core/shapes.js";
import { withPromises } from "../db/driver.js";
import type { MysqlPoolConnection, PostgresPool } from "../db/lease.js";
import type { Dialect } from "../guards/statements.js";
import { keepMysqlAlive, mysqlPoolSize } from "./drivers/mysql2.js";
import { connectPostgres } from "./drivers/pg.js";
import {
  type BlockMethods, type CurrentTransaction, type Lend, type Lent, type OpenBranch, type OrmBranch, type OrmHandle,
  type OutsideConnections, dialectOf, refuseAfterCommit, refuseOuterContext,
} from "./orm.js";
import { allowLocks } from "./typeorm-locks.js";
import { pinRepositories, runnerInContext } from "./typeorm-transactional.js";

const TYPEORM: Library = { name: "TypeORM", versions: "1 or 0.3" };

/** Options of a branch of TypeORM. */
export interface TypeOrmOptions {
  isolationLevel?: "READ UNCOMMITTED" | "READ COMMITTED" | "REPEATABLE READ" | "SERIALIZABLE";
}

interface QueryRunner<Manager> {
  manager: Manager;
  isTransactionActive: boolean;
  transactionDepth: number;
  broadcaster: { broadcast(event: string): Promise<void> };
  connect(): Promise<unknown>;
  startTransaction(isolationLevel?: string): Promise<void>;
  commitTransaction(): Promise<void>;
  rollbackTransaction(): Promise<void>;
  release(): Promise<void>;
}

interface TypeOrmSource {
  options: { type: string };
  driver: { master?: PostgresPool; pool?: object; obtainMasterConnection(): Promise<MysqlPoolConnection> };
}

interface TypeOrmManager {
  dataSource?: TypeOrmSource;
  /** The data source in TypeORM 0.3. */
  connection: TypeOrmSource;
  queryRunner?: { isTransactionActive: boolean; isReleased: boolean; databaseConnection?: object };
}

/** The runner whose subscribers run after the end. They may query through it, but late work of the branch must still fail. */
const notifying = new AsyncLocalStorage<object>();
export const branchRunners = new WeakSet<object>();

export function findTypeOrm(db: unknown): OrmHandle | undefined {
  // A data source, a query runner and a repository each have a manager.
  const manager = (db as { manager?: unknown } | undefined)?.manager ?? db;
  return hasMethod(manager, "withRepository") ? typeOrmHandle(manager as TypeOrmManager) : undefined;
}

function typeOrmHandle(manager: TypeOrmManager): OrmHandle {
  const [source, runner] = [manager.dataSource ?? manager.connection, manager.queryRunner];
  requireMembers(TYPEORM, source, ["options.type", "driver.obtainMasterConnection"]);
  if (runner) requireMembers(TYPEORM, runner, ["isTransactionActive", "isReleased"]);
  const { options, driver } = source;
  const dialect = dialectOf("TypeORM", options.type);
  const wasActive = runner?.isTransactionActive;
  return {
    name: "TypeORM",
    dialect,
    shared: driver,
    isTransaction: Boolean(wasActive || runner?.isReleased),
    connection: () => (runner && !runner.isReleased && runner.isTransactionActive === wasActive ? runner.databaseConnection : undefined),
    async connect() {
      if (dialect === "postgres") {
        if (!driver.master) throw new Error("the data source of TypeORM is not connected: await its initialize()");
        return connectPostgres(driver.master)();
      }
      const core = await driver.obtainMasterConnection();
      if (!hasMethod(core, "promise")) {
        core.release();
        throw new TypeError('the package mysql is not supported: give TypeORM connectorPackage: "mysql2"');
      }
      const connection = withPromises(core);
      keepMysqlAlive(connection);
      return { connection, end: (isClean) => (isClean ? core.release() : core.destroy()), poolSize: mysqlPoolSize(driver.pool ?? {}) };
    },
  };
}

/** Sends no statement. A runner that took a connection of its own would work outside the branch. */
export async function probeTypeOrm(dataSource: { createQueryRunner(): unknown }): Promise<void> {
  requireMembers(TYPEORM, dataSource, ["subscribers.push"]);
  const runner = dataSource.createQueryRunner() as QueryRunner<unknown>;
  requireMembers(TYPEORM, runner, ["isTransactionActive", "transactionDepth", "broadcaster.broadcast", "manager.withRepository"]);
  const databaseConnection = { release: () => undefined };
  // An error proves nothing: a program may have wrapped `connect` to send statements, such as SET ROLE.
  const taken = await Object.assign(runner, { databaseConnection }).connect().catch(() => databaseConnection);
  if (taken === databaseConnection) return;
  await runner.release();
  throw unsupportedVersion(TYPEORM, "its query runner ignores databaseConnection");
}

/** Data sources and repositories call these methods of their manager. The last four run subscribers within their transaction. */
export function typeOrmBlocks(dataSource: object): BlockMethods {
  return { instance: (dataSource as { manager: object }).manager, names: ["transaction", "save", "remove", "softRemove", "recover"] };
}

export function joinTypeOrm(
  dataSource: object, dialect: Dialect, lend: Lend, outside: OutsideConnections, currentTransaction: CurrentTransaction,
): void {
  requireMembers(TYPEORM, dataSource, ["driver.obtainSlaveConnection", "subscribers.push"]);
  const { driver, subscribers } = dataSource as { driver: Record<string, () => Promise<unknown>>; subscribers: object[] };
  const loans = new WeakMap<object, Lent>();
  const present = (lent: Lent) => {
    loans.set(lent.connection, lent);
    return dialect === "postgres" ? [lent.connection, lent.release] : lent.connection;
  };
  const watch = (taken: unknown) => {
    if (dialect === "mysql") return outside.watch(taken as object);
    const [connection, release] = taken as [object, unknown];
    return [outside.watch(connection), release];
  };
  allowLocks(TYPEORM, dataSource);
  for (const method of ["obtainMasterConnection", "obtainSlaveConnection"]) {
    const obtain = driver[method]!.bind(driver);
    driver[method] = () => lend()?.then(present) ?? obtain().then(watch);
  }
  subscribers.push({
    beforeQuery({ queryRunner }: { queryRunner: { databaseConnection: object } }) {
      if (queryRunner !== (runnerInContext(dataSource) as unknown)) return;
      refuseOuterContext("typeorm-transactional", loans.get(queryRunner.databaseConnection), currentTransaction());
    },
    beforeTransactionCommit({ queryRunner }: { queryRunner: { databaseConnection: object } }) {
      const lent = loans.get(queryRunner.databaseConnection);
      if (lent && hasCommitSubscriber(dataSource)) refuseAfterCommit(lent.guard);
    },
  });
}

function hasCommitSubscriber(dataSource: object): boolean {
  return (dataSource as { subscribers: object[] }).subscribers.some((each) => hasMethod(each, "afterTransactionCommit"));
}

export async function beginTypeOrm<Manager>(
  dataSource: { createQueryRunner(): unknown }, open: OpenBranch, options: TypeOrmOptions,
): Promise<OrmBranch<Manager>> {
  const runner = dataSource.createQueryRunner() as QueryRunner<Manager>;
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
        throw error;
      });
    },
    hasAfterCommit: () => hasCommitSubscriber(dataSource),
    beforeRollback: () => runner.broadcaster.broadcast("BeforeTransactionRollback"),
    afterEnd: (isCommitted) => notifying.run(runner, () => {
      [runner.isTransactionActive, runner.transactionDepth] = [false, 0];
      const event = isCommitted ? "AfterTransactionCommit" : "AfterTransactionRollback";
      return runner.broadcaster.broadcast(event).finally(() => runner.release());
    }),
  };
}
