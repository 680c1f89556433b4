/** The branch table's statements for PostgreSQL. */

import { adapt } from "../adapters/adapt.js";
import { connectPostgres } from "../adapters/drivers/pg.js";
import { SCHEMAS } from "../core/embedded.js";
import { type Work, runAsync } from "../core/work.js";
import { takeLive } from "../db/lease.js";
import { type Pool, type PoolConnection, type QueryResult, isServerError } from "../db/postgres-types.js";
import { Guard } from "../guards/guard.js";
import { type Reason, xidBytes, xidText } from "../rpc/api.js";
import type { BranchId, Stamp } from "./calls.js";
import { type Key, type Listed, readListed } from "./listing.js";
import { PreparedStatements, type Statements, byteaLiteral, isLostStatement } from "./prepared.js";
import type { Row } from "./rules.js";
import {
  IN_PROGRESS, type LockedBranch, MARK_RUNNING, PURGE_BATCH, RUNNING, type Store, migrate, readRow, reasonOf, valuesOf, xidPrefix,
} from "./store.js";

const SCHEMA = SCHEMAS["verdict_branch.sql"]!;
const HAS_DURABLE_STORAGE = `coalesce(current_setting('verdict.durable_storage', true) = 'on'
  OR current_setting('neon.timeline_id', true) <> '' OR to_regproc('aurora_version') IS NOT NULL, false)`;
const ENDED = "a function of the service has ended the local transaction: it must not";

function branchStatements(schema: string) {
  return {
    lock: `INSERT INTO ${schema}.verdict_branch (xid, number, state, payload, keep_until_ms)
      VALUES ($1, $2, ${IN_PROGRESS}, '', ${RUNNING}) ON CONFLICT (xid, number) DO UPDATE SET ${MARK_RUNNING}
      RETURNING state, payload, reason, source_code, retryable, result, keep_until_ms::text, pg_current_xact_id()::text AS transaction`,
    stamp: `SELECT cluster, incarnation::text, (SELECT horizon_ms::text FROM ${schema}.verdict_horizon WHERE id = 1)
      FROM ${schema}.verdict_stamp WHERE id = 1`,
    // An UPDATE that was planned for an empty table would go on scanning it. In another transaction, the missing setting
    // raises an error, which stops the COMMIT behind it.
    save: `INSERT INTO ${schema}.verdict_branch (xid, number, state, payload, reason, source_code, retryable, result, keep_until_ms)
      VALUES ($1, $2, $3, $4, $5, $6, $7, $8, CASE WHEN pg_current_xact_id()::text = $10 THEN $9 ELSE current_setting('${ENDED}')::int8 END)
      ON CONFLICT (xid, number) DO UPDATE SET state = excluded.state, payload = excluded.payload, reason = excluded.reason,
        source_code = excluded.source_code, retryable = excluded.retryable, result = excluded.result, keep_until_ms = excluded.keep_until_ms`,
  };
}

type StatementName = keyof ReturnType<typeof branchStatements>;

export class PostgresStore implements Store {
  readonly #statements: PreparedStatements<StatementName>;

  private constructor(
    private readonly pool: Pool,
    private readonly schema: string,
  ) {
    this.#statements = new PreparedStatements(branchStatements(schema));
  }

  static async open(pool: Pool): Promise<PostgresStore> {
    return inTransaction(pool, () => "BEGIN", async (db) => {
      const settings = await db.query(`SELECT name, setting FROM pg_settings WHERE setting = 'off'
        AND (name = 'synchronous_commit' OR name IN ('fsync', 'full_page_writes') AND NOT ${HAS_DURABLE_STORAGE})`);
      const [unsafe] = settings.rows;
      const override = unsafe?.name === "synchronous_commit" ? "" : "; if the storage is durable without it, set verdict.durable_storage to on";
      if (unsafe) throw new Error(`${unsafe.name} is off in the participant's database: a crash would lose votes${override}`);
      // Concurrent creation of the same tables would fail.
      await db.query("SELECT pg_advisory_xact_lock(hashtextextended('verdict_branch', 0))");
      const missing = await db.query(`SELECT bool_or(to_regclass(name) IS NULL) AS missing
        FROM unnest(ARRAY['verdict_branch', 'verdict_stamp', 'verdict_horizon']) AS tables (name)`);
      if (missing.rows[0].missing) await db.query(SCHEMA);
      // Later statements name the schema, because a session's search_path may change.
      const schema = await db.query(`SELECT quote_ident(nspname) AS schema
        FROM pg_class JOIN pg_namespace space ON space.oid = relnamespace WHERE pg_class.oid = to_regclass('verdict_branch')`);
      const store = new PostgresStore(pool, schema.rows[0].schema);
      const stamp = await db.query(`SELECT format::int FROM ${store.schema}.verdict_stamp`);
      const findResult = "SELECT 1 FROM pg_attribute WHERE attrelid = to_regclass('verdict_branch') AND attname = 'result'";
      await runAsync(migrate(adapt(db), `${store.schema}.`, stamp.rows[0]?.format, findResult));
      return store;
    });
  }

  transaction<T>({ xid, number }: BranchId, work: (locked: LockedBranch) => Work<T>): Promise<T> {
    const [id, branch] = [byteaLiteral(xidBytes(xid)), Math.trunc(number)];
    let sql: Statements<StatementName>;
    // One message for all statements. The stamp can't change until the transaction ends. The horizon is read after the branch
    // is locked: a process that deletes rows raises the horizon first, so a missing row is recognized as deleted.
    const lock = async (db: PoolConnection) => {
      sql = await this.#statements.on(db);
      return `BEGIN ISOLATION LEVEL READ COMMITTED; LOCK TABLE ${this.schema}.verdict_stamp IN ROW SHARE MODE;
        ${sql.lock(id, branch)}; ${sql.stamp()}`;
    };
    return inTransaction(this.pool, lock, (db, results, withCommit) => {
      const [found, stamp] = results.slice(2).map((result) => result.rows[0]);
      if (!stamp?.horizon_ms) throw new Error("the row of verdict_stamp or verdict_horizon is missing: restore it");
      const guard = new Guard(db, "the branch table");
      const save = async (row: Row, keepUntilMs: number) => {
        const fault = await guard.finish();
        if (fault) throw new Error(fault);
        // PostgreSQL logs the text of a statement that fails, and tracers record it. So the service's data is bound.
        if (row.reason || row.owner || row.payload?.length || row.result?.length) {
          const values = [xidBytes(xid), branch, ...valuesOf(row), row.result ?? null, keepUntilMs, found.transaction];
          await ownStatement(db.query(branchStatements(this.schema).save, values));
        } else {
          const [payload, result] = [byteaLiteral(row.payload ?? Buffer.alloc(0)), byteaLiteral(row.result)];
          withCommit.push(sql.save(id, branch, row.state, payload, "NULL", "NULL", "NULL", result, keepUntilMs, `'${found.transaction}'`));
        }
      };
      const fence = {
        ...(stamp.cluster && { cluster: stamp.cluster as Buffer }),
        incarnation: Number(stamp.incarnation),
        term: 0,
        horizonMs: Number(stamp.horizon_ms),
      };
      const row = readRow(found);
      return runAsync(work({ db: guard.connection, fence, row, save })).finally(() => guard.close());
    }).catch((error: unknown) => {
      if (isLostStatement(error)) this.#statements.disable();
      throw error instanceof Error && error.message.includes(ENDED) ? new Error(ENDED) : error;
    });
  }

  saveStamp(stamp: Stamp): Promise<void> {
    const lock = `BEGIN; LOCK TABLE ${this.schema}.verdict_stamp IN EXCLUSIVE MODE`;
    return inTransaction(this.pool, () => lock, async (db) => {
      await db.query(
        `UPDATE ${this.schema}.verdict_stamp SET cluster = $1, incarnation = $2
         WHERE id = 1 AND (cluster IS NULL OR cluster = $1) AND incarnation <= $2`,
        [stamp.cluster, stamp.incarnation],
      );
    });
  }

  async purge(horizonMs: number): Promise<number> {
    const raise = `UPDATE ${this.schema}.verdict_horizon SET horizon_ms = $1 WHERE id = 1 AND horizon_ms < $1`;
    await this.#query(raise, [horizonMs]);
    const deleted = await this.#query(
      `DELETE FROM ${this.schema}.verdict_branch branch USING (SELECT xid, number FROM ${this.schema}.verdict_branch
       WHERE xid < $1 AND state <> 0 AND keep_until_ms < $2 ORDER BY xid, number LIMIT ${PURGE_BATCH}
       FOR UPDATE SKIP LOCKED) old WHERE branch.xid = old.xid AND branch.number = old.number`,
      [xidPrefix(horizonMs), horizonMs],
    );
    return deleted.rowCount ?? 0;
  }

  async inDoubt(limit: number): Promise<BranchId[]> {
    const { rows } = await this.#query(
      `SELECT xid, number::int8::text FROM ${this.schema}.verdict_branch WHERE state = 0 ORDER BY xid, number LIMIT $1`,
      [limit],
    );
    return rows.map((row) => ({ xid: xidText(row.xid), number: Number(row.number) }));
  }

  async records({ xid, number }: Key, limit: number): Promise<Listed[]> {
    const page = `SELECT xid, number, state FROM ${this.schema}.verdict_branch WHERE (xid, number) > ($1, $2) ORDER BY xid, number LIMIT $3`;
    return (await this.#query(page, [xid, number, limit])).rows.map(readListed);
  }

  async horizonMs(): Promise<number> {
    return Number((await this.#query(`SELECT horizon_ms::text FROM ${this.schema}.verdict_horizon WHERE id = 1`)).rows[0]?.horizon_ms);
  }

  /** A deadlock, a serialization failure, or a prepared statement that the session has lost. */
  isConflict(error: unknown): boolean {
    return isConflict(error);
  }

  refusalOf(error: unknown): Reason | undefined {
    if (!isServerError(error)) return undefined;
    const isTemporary = isConflict(error) || ["55P03", "57014"].includes(error.code);
    const isRejected = isTemporary || error.code === "P0001" || /^2[23]/.test(error.code);
    return isRejected ? reasonOf(error.message, error.code, isTemporary) : undefined;
  }

  async #query(sql: string, values?: unknown[]): Promise<QueryResult> {
    const [lease, result] = await takeLive(connectPostgres(this.pool), (connection) => connection.query(sql, values));
    lease.end(true);
    return result;
  }
}

/** Runs a function in a local transaction that `begin` begins. Rolls back if it throws. It may add statements to the COMMIT. */
async function inTransaction<T>(
  pool: Pool, begin: (db: PoolConnection) => string | Promise<string>,
  work: (db: PoolConnection, results: QueryResult[], withCommit: string[]) => Promise<T>,
): Promise<T> {
  const [lease, results] = await ownStatement(takeLive(connectPostgres(pool), async (taken) => taken.query(await begin(taken))));
  const { connection } = lease;
  let isClean = false;
  try {
    const withCommit: string[] = [];
    const value = await work(connection, results as unknown as QueryResult[], withCommit);
    const { command } = [await connection.query([...withCommit, "COMMIT"].join("; "))].flat().at(-1)!;
    isClean = true;
    if (command !== "COMMIT") throw new Error("the service went on after a statement had failed: it must throw the error");
    return value;
  } finally {
    isClean ||= await connection.query("ROLLBACK").then(() => true, () => false);
    lease.end(isClean);
  }
}

/** For statements that are not the service's work: if the database rejects them, the branch is not refused. */
async function ownStatement<T>(statement: Promise<T>): Promise<T> {
  return statement.catch((error: Error) => {
    throw isConflict(error) || !isServerError(error) ? error : new Error(error.message, { cause: error });
  });
}

function isConflict(error: unknown): boolean {
  return (isServerError(error) && ["40001", "40P01"].includes(error.code)) || isLostStatement(error);
}
