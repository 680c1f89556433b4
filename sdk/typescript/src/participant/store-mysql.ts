/**
 * The branch table's statements for MariaDB and MySQL.
 *
 * A transaction locks its branch by inserting the row, or by marking it as running, so no gap is locked. The horizon is
 * the first value that is read without a lock. So the snapshot is taken after the branch was locked, and shows the horizon of
 * any purge that deleted the branch's row.
 */

import { connectMysql } from "../adapters/drivers/mysql2.js";
import { messageOf } from "../core/report.js";
import { type Work, runAsync } from "../core/work.js";
import { type Driver, type SqlValue, mysqlDriver } from "../db/driver.js";
import { type Connect, type MysqlPool, type MysqlPoolConnection, takeLive } from "../db/lease.js";
import {
  COMMIT, DEADLOCK, LOCK_WAIT_TIMEOUT, ROLLBACK, checkServer, createTables, hasErrno, isMysqlError, probe, sourceCodeOf,
} from "../db/mysql-server.js";
import { Guard } from "../guards/guard.js";
import { type Reason, xidBytes, xidText } from "../rpc/api.js";
import type { BranchId, Stamp } from "./calls.js";
import { type Key, type Listed, readListed } from "./listing.js";
import type { Row } from "./rules.js";
import {
  IN_PROGRESS, type LockedBranch, MARK_RUNNING, PURGE_BATCH, RUNNING, type Store, migrate, readRow, reasonOf, valuesOf, xidPrefix,
} from "./store.js";

/** A row was written after the transaction's snapshot. */
const CHECK_READ = 1020;
const NO_SAVEPOINT = 1305;
/** KILL QUERY, MariaDB's max_statement_time and MySQL's max_execution_time. */
const INTERRUPTED = [1317, 1969, 3024];
/** On MySQL its SQLSTATE is not of class 23. */
const CHECK_VIOLATED = 3819;
const KEY = "xid = ? AND number = ?";
/** Work that goes on after an ignored deadlock must not commit by itself. */
const SUSPEND_AUTOCOMMIT = "SET @verdict_autocommit = @@autocommit, autocommit = 0";
const RESTORE_AUTOCOMMIT = "SET autocommit = @verdict_autocommit";

export class MysqlStore implements Store {
  private constructor(
    private readonly connect: Connect<MysqlPoolConnection>,
    private readonly database: string,
  ) {}

  static async open(pool: MysqlPool): Promise<MysqlStore> {
    const connect = connectMysql(pool);
    const [lease, database] = await takeLive(connect, async (connection) => {
      const db = mysqlDriver(connection);
      const name = await checkServer(db, "the participant's database", false);
      const [stamp] = (await probe(db, "SELECT * FROM verdict_stamp")) ?? [];
      if (stamp) await runAsync(migrate(db, `${name}.`, stamp.format, "SHOW COLUMNS FROM verdict_branch LIKE 'result'"));
      const horizon = await probe(db, "SELECT 1 FROM verdict_horizon LEFT JOIN verdict_branch ON FALSE");
      // Each statement of the schema commits, and the horizon's row comes last: a creation may have stopped before it.
      if (!horizon || (horizon.length === 0 && !stamp?.cluster)) await createTables(db, "verdict_branch_mysql.sql");
      await db.run(COMMIT, []);
      return name;
    });
    lease.end(true);
    return new MysqlStore(connect, database);
  }

  transaction<T>({ xid, number }: BranchId, work: (locked: LockedBranch) => Work<T>): Promise<T> {
    const { database } = this;
    const key = [xidBytes(xid), number];
    return this.#inTransaction(async (db, connection) => {
      const own = (sql: string, values: SqlValue[] = []) => this.#ownStatement(db, sql, values);
      const stamp = await own(`SELECT cluster, incarnation FROM ${database}.verdict_stamp WHERE id = 1 LOCK IN SHARE MODE`);
      await own(`INSERT INTO ${database}.verdict_branch (xid, number, state, payload, keep_until_ms)
        VALUES (?, ?, ${IN_PROGRESS}, '', ${RUNNING}) ON DUPLICATE KEY UPDATE ${MARK_RUNNING}`, key);
      const found = await own(`SELECT * FROM ${database}.verdict_branch WHERE ${KEY} FOR UPDATE`, key);
      const horizon = await own(`SELECT horizon_ms FROM ${database}.verdict_horizon WHERE id = 1`);
      if (!stamp || !found || !horizon) throw new Error("the branch table is damaged: restore it");
      // The savepoint is gone if the service ends the transaction, for example with DDL.
      await own("SAVEPOINT verdict_handler");
      const guard = new Guard(connection, "the branch table");
      const save = async (row: Row, keepUntilMs: number) => {
        const fault = await guard.finish();
        if (fault) throw new Error(fault);
        await own("RELEASE SAVEPOINT verdict_handler");
        const values = valuesOf(row).map((value) => (typeof value === "boolean" ? Number(value) : (value ?? null)));
        await own(
          `UPDATE ${database}.verdict_branch SET state = ?, payload = ?, reason = ?, source_code = ?, retryable = ?,
           keep_until_ms = ?, result = ? WHERE ${KEY}`,
          [...(values as SqlValue[]), keepUntilMs, row.result ?? null, ...key],
        );
      };
      const fence = {
        ...(stamp.cluster !== null && { cluster: stamp.cluster as Buffer }),
        incarnation: Number(stamp.incarnation),
        term: 0,
        horizonMs: Number(horizon.horizon_ms),
      };
      const row = readRow(found);
      return runAsync(work({ db: guard.connection, fence, row, save })).finally(() => guard.close());
    }, true);
  }

  async saveStamp({ cluster, incarnation }: Stamp): Promise<void> {
    const save = `UPDATE ${this.database}.verdict_stamp SET cluster = ?, incarnation = ?
      WHERE id = 1 AND (cluster IS NULL OR cluster = ?) AND incarnation <= ?`;
    await this.#inTransaction((db) => db.run(save, [cluster, incarnation, cluster, incarnation]));
  }

  async purge(horizonMs: number): Promise<number> {
    const { database } = this;
    await this.#inTransaction(async (db) => {
      // Fails if another process purges at this moment.
      await db.run(`SELECT 1 FROM ${database}.verdict_horizon WHERE id = 1 FOR UPDATE NOWAIT`, []);
      await db.run(`UPDATE ${database}.verdict_horizon SET horizon_ms = GREATEST(horizon_ms, ?) WHERE id = 1`, [horizonMs]);
    });
    return this.#inTransaction(async (db) => {
      const finished = `FROM ${database}.verdict_branch WHERE state <> 0 AND keep_until_ms < ?`;
      const old = `SELECT xid, number ${finished} AND xid < ? ORDER BY xid, number LIMIT ${PURGE_BATCH}`;
      const { rows } = await db.run(old, [horizonMs, xidPrefix(horizonMs)]);
      const keys = rows.flatMap((row) => [row.xid as Buffer, Number(row.number)]);
      // By key, so that no gap is locked.
      if (rows.length > 0) await db.run(`DELETE ${finished} AND (${rows.map(() => KEY).join(" OR ")})`, [horizonMs, ...keys]);
      return rows.length;
    });
  }

  async inDoubt(limit: number): Promise<BranchId[]> {
    const prepared = `SELECT xid, number FROM ${this.database}.verdict_branch WHERE state = 0 ORDER BY xid, number LIMIT ?`;
    const { rows } = await this.#inTransaction((db) => db.run(prepared, [limit]));
    return rows.map((row) => ({ xid: xidText(row.xid as Buffer), number: Number(row.number) }));
  }

  async records({ xid, number }: Key, limit: number): Promise<Listed[]> {
    // MariaDB would scan the index from its start for a comparison of rows.
    const page = `SELECT xid, number, state FROM ${this.database}.verdict_branch WHERE xid >= ? AND (xid > ? OR number > ?)
      ORDER BY xid, number LIMIT ?`;
    return (await this.#inTransaction((db) => db.run(page, [xid, xid, number, limit]))).rows.map(readListed);
  }

  async horizonMs(): Promise<number> {
    const { rows } = await this.#inTransaction((db) => db.run(`SELECT horizon_ms FROM ${this.database}.verdict_horizon WHERE id = 1`, []));
    return Number(rows[0]?.horizon_ms);
  }

  isConflict(error: unknown): boolean {
    return hasErrno(error, DEADLOCK, CHECK_READ);
  }

  refusalOf(error: unknown): Reason | undefined {
    if (!isMysqlError(error)) return undefined;
    const isTemporary = this.isConflict(error) || hasErrno(error, LOCK_WAIT_TIMEOUT, ...INTERRUPTED);
    const isRejected = isTemporary || error.errno === CHECK_VIOLATED || /^(22|23|45)/.test(error.sqlState);
    return isRejected ? reasonOf(error.message, sourceCodeOf(error), isTemporary) : undefined;
  }

  /** Returns the first row. The statement is not the service's work, so its error does not refuse the branch. */
  async #ownStatement(db: Driver, sql: string, values: SqlValue[]): Promise<Record<string, unknown> | undefined> {
    try {
      return (await db.run(sql, values)).rows[0];
    } catch (error) {
      if (this.isConflict(error)) throw error;
      const ended = "a function of the service has ended the local transaction: it must not";
      throw new Error(hasErrno(error, NO_SAVEPOINT) ? ended : messageOf(error), { cause: error });
    }
  }

  /** The service works at the isolation of its pool. Other transactions read committed rows, and so lock no gaps. */
  async #inTransaction<T>(
    work: (db: Driver, connection: MysqlPoolConnection) => Promise<T>, isForService = false,
  ): Promise<T> {
    const [lease, db] = await takeLive(this.connect, async (connection) => {
      const driver = mysqlDriver(connection);
      await driver.run(isForService ? SUSPEND_AUTOCOMMIT : "SET TRANSACTION ISOLATION LEVEL READ COMMITTED", []);
      await driver.run("START TRANSACTION", []);
      return driver;
    });
    let isClean = false;
    try {
      const value = await work(db, lease.connection);
      await db.run(COMMIT, []);
      isClean = true;
      return value;
    } finally {
      const succeeds = (sql: string) => db.run(sql, []).then(() => true, () => false);
      lease.end((isClean || (await succeeds(ROLLBACK))) && (!isForService || (await succeeds(RESTORE_AUTOCOMMIT))));
    }
  }
}
