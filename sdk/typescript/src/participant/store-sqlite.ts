/** The branch table's statements for SQLite, over the package `better-sqlite3`. */

import { adapt } from "../adapters/adapt.js";
import { SCHEMAS } from "../core/embedded.js";
import { type Work, runSync } from "../core/work.js";
import type { SqliteDatabase } from "../db/driver.js";
import { type Reason, xidBytes, xidText } from "../rpc/api.js";
import type { BranchId, Stamp } from "./calls.js";
import { type Key, type Listed, readListed } from "./listing.js";
import type { Row } from "./rules.js";
import {
  EndOfAttempt, FORMAT, IN_PROGRESS, type LockedBranch, MARK_RUNNING, PURGE_BATCH, RUNNING, type Store, checkFormat, migrate, readRow,
  reasonOf, valuesOf, xidPrefix,
} from "./store.js";

const SCHEMA = SCHEMAS["verdict_branch_sqlite.sql"]!;
/** SQLite's extended result codes, in the order of their numbers. `better-sqlite3` reports only the names. */
const CONSTRAINTS = [
  "CHECK", "COMMITHOOK", "FOREIGNKEY", "FUNCTION", "NOTNULL", "PRIMARYKEY", "TRIGGER", "UNIQUE", "VTAB", "ROWID", "PINNED",
  "DATATYPE",
];
/** After these errors SQLite may have rolled back by itself. */
const ROLLS_BACK = /^SQLITE_(FULL|IOERR|BUSY|NOMEM|INTERRUPT|CONSTRAINT|CORRUPT|NOTADB)/;

export class SqliteStore implements Store {
  /** After a failed write it is not known what is durable. */
  #failure: unknown;

  constructor(private readonly db: SqliteDatabase) {
    const format = () => this.#all("SELECT format FROM verdict_stamp WHERE id = 1")[0]?.format;
    // Before anything is written: a table of a newer format stays as it is.
    if (this.#all("SELECT 1 FROM sqlite_master WHERE name = 'verdict_stamp'").length > 0) checkFormat(format() ?? FORMAT);
    const [journal] = this.#all("PRAGMA journal_mode = WAL");
    if (journal?.journal_mode !== "wal") {
      throw new Error(`journal_mode is ${journal?.journal_mode}, must be wal: open the branch table on a plain file`);
    }
    // The last two matter only on macOS, where a plain fsync does not reach the disk.
    db.exec("PRAGMA synchronous = FULL; PRAGMA fullfsync = ON; PRAGMA checkpoint_fullfsync = ON");
    const findResult = "SELECT 1 FROM pragma_table_info('verdict_branch') WHERE name = 'result'";
    this.#transaction(() => {
      db.exec(SCHEMA);
      runSync(migrate(adapt(db), "", format(), findResult));
    });
  }

  async transaction<T>({ xid, number }: BranchId, work: (locked: LockedBranch) => Work<T>): Promise<T> {
    const { db } = this;
    const key = [xidBytes(xid), number];
    return this.#transaction(() => {
      const [stamp] = this.#all("SELECT cluster, incarnation, horizon_ms FROM verdict_stamp WHERE id = 1");
      const [found] = this.#all(`INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms)
        VALUES (?, ?, ${IN_PROGRESS}, x'', ${RUNNING}) ON CONFLICT (xid, number) DO UPDATE SET ${MARK_RUNNING} RETURNING *`, key);
      if (!stamp) throw new Error("the row of verdict_stamp is missing: restore it");
      // The savepoint is gone if the service ends the transaction.
      db.exec("SAVEPOINT verdict_branch");
      let isIntact: boolean | undefined;
      const release = () => (isIntact ??= this.#releaseSavepoint());
      const save = (row: Row, keepUntilMs: number) => {
        if (!release()) throw new Error("a function of the service has ended the local transaction: it must not");
        const [state, payload, reason = null, sourceCode = null, retryable] = valuesOf(row);
        // SQLite has no booleans.
        const isRetryable = retryable === undefined ? null : Number(retryable);
        const values = [...key, state, payload, reason, sourceCode, isRetryable, keepUntilMs, row.result ?? null];
        db.prepare("INSERT OR REPLACE INTO verdict_branch VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)").run(...values);
      };
      const fence = {
        ...(stamp.cluster !== null && { cluster: stamp.cluster as Buffer }),
        incarnation: Number(stamp.incarnation),
        term: 0,
        horizonMs: Number(stamp.horizon_ms),
      };
      try {
        return runSync(work({ db, fence, row: found && readRow(found), save }));
      } catch (error) {
        if (!(error instanceof EndOfAttempt) && !mayHaveRolledBack(error) && !release()) this.#block(key);
        throw error;
      }
    });
  }

  /** False if it is gone. */
  #releaseSavepoint(): boolean {
    try {
      this.db.exec("RELEASE verdict_branch");
      return true;
    } catch (error) {
      if (String(error).includes("no such savepoint")) return false;
      throw error;
    }
  }

  /** The service's ROLLBACK has removed the mark, and its later statements have committed by themselves. */
  #block(key: unknown[]): void {
    if (this.db.inTransaction) this.db.exec("ROLLBACK");
    this.db.prepare(`INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms)
      VALUES (?, ?, ${IN_PROGRESS}, x'', ${RUNNING}) ON CONFLICT (xid, number) DO UPDATE SET keep_until_ms = ${RUNNING}`).run(...key);
  }

  async saveStamp({ cluster, incarnation }: Stamp): Promise<void> {
    const save = `UPDATE verdict_stamp SET cluster = ?, incarnation = ?
      WHERE id = 1 AND (cluster IS NULL OR cluster = ?) AND incarnation <= ?`;
    this.db.prepare(save).run(cluster, incarnation, cluster, incarnation);
  }

  async purge(horizonMs: number): Promise<number> {
    return this.#transaction(() => {
      this.db.prepare("UPDATE verdict_stamp SET horizon_ms = ? WHERE id = 1 AND horizon_ms < ?").run(horizonMs, horizonMs);
      const deleted = this.db.prepare(`DELETE FROM verdict_branch WHERE (xid, number) IN (SELECT xid, number FROM verdict_branch
        WHERE xid < ? AND state <> 0 AND keep_until_ms < ? ORDER BY xid, number LIMIT ${PURGE_BATCH})`);
      return Number(deleted.run(xidPrefix(horizonMs), horizonMs).changes);
    });
  }

  async inDoubt(limit: number): Promise<BranchId[]> {
    const rows = this.#all("SELECT xid, number FROM verdict_branch WHERE state = 0 ORDER BY xid, number LIMIT ?", [limit]);
    return rows.map((row) => ({ xid: xidText(row.xid as Buffer), number: Number(row.number) }));
  }

  async records({ xid, number }: Key, limit: number): Promise<Listed[]> {
    const page = "SELECT xid, number, state FROM verdict_branch WHERE (xid, number) > (?, ?) ORDER BY xid, number LIMIT ?";
    return this.#all(page, [xid, number, limit]).map(readListed);
  }

  async horizonMs(): Promise<number> {
    return Number(this.#all("SELECT horizon_ms FROM verdict_stamp WHERE id = 1")[0]?.horizon_ms);
  }

  /** There is only one transaction at a time. */
  isConflict(): boolean {
    return false;
  }

  refusalOf(error: unknown): Reason | undefined {
    const constraint = /^SQLITE_CONSTRAINT(?:_(\w+))?$/.exec(codeOf(error));
    if (!constraint) return undefined;
    return reasonOf((error as Error).message, String(19 + 256 * (CONSTRAINTS.indexOf(constraint[1] ?? "") + 1)), false);
  }

  #all(sql: string, values: unknown[] = []): Record<string, unknown>[] {
    return this.db.prepare(sql).all(...values) as Record<string, unknown>[];
  }

  #transaction<T>(work: () => T): T {
    if (this.#failure) throw new Error("the database had an error that may have lost data: restart", { cause: this.#failure });
    this.db.exec("BEGIN IMMEDIATE");
    try {
      const value = work();
      this.db.exec("COMMIT");
      return value;
    } catch (error) {
      if (/^SQLITE_(IOERR|CORRUPT|NOTADB)/.test(codeOf(error))) this.#failure = error;
      throw error;
    } finally {
      if (this.db.inTransaction) this.db.exec("ROLLBACK");
    }
  }
}

/** Libraries wrap the driver's error. */
function mayHaveRolledBack(error: unknown): boolean {
  return [error, (error as Error | undefined)?.cause].some((each) => ROLLS_BACK.test(codeOf(each)));
}

function codeOf(error: unknown): string {
  return String((error as { code?: unknown } | undefined)?.code);
}
