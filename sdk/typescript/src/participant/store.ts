/** What a branch table needs of a database. */

import { diagnostic, messageOf } from "../core/report.js";
import type { Work } from "../core/work.js";
import { State } from "../db/branch-state.js";
import { type Adapter, execute } from "../db/driver.js";
import { DUPLICATE_COLUMN, hasErrno } from "../db/mysql-server.js";
import type { Reason } from "../rpc/api.js";
import type { BranchId, Stamp } from "./calls.js";
import type { Key, Listed } from "./listing.js";
import type { Fence, Row } from "./rules.js";

/** The value of `verdict_stamp.format` that this package reads and writes. */
export const FORMAT = 2;
/** The number of records that one call of `Store.purge` deletes at most. */
export const PURGE_BATCH = 256;
/** The value of `state` while the first transaction of a branch runs. */
export const IN_PROGRESS = 5;
/**
 * The value of `keep_until_ms` while a call runs. The call overwrites it or rolls back, so it becomes durable only if the
 * service commits by itself. The next lock then turns it into `BLOCKED`, which is never committed.
 */
export const RUNNING = 9_000_000_000_000_000;
const BLOCKED = RUNNING + 1;
/** The assignment with which a call locks a row that exists. */
export const MARK_RUNNING = `keep_until_ms = CASE verdict_branch.keep_until_ms WHEN ${RUNNING} THEN ${BLOCKED} ELSE ${RUNNING} END`;

/** Ends an attempt with a rollback, although nothing has failed. */
export class EndOfAttempt extends Error {}

/** A branch that is locked until the local transaction ends. */
export interface LockedBranch {
  /** What the functions of the service get. */
  db: unknown;
  /** What is recorded about the cluster, without a term. */
  fence: Fence;
  row: Row | undefined;
  /** Records the branch. This or the commit throws if the service has ended the local transaction. */
  save(row: Row, keepUntilMs: number): unknown;
}

/** The tables `verdict_branch` and `verdict_stamp` of a database. */
export interface Store {
  /** Runs `work` in a local transaction that locks the branch. It must save the branch, or throw, which rolls back. */
  transaction<T>(branch: BranchId, work: (locked: LockedBranch) => Work<T>): Promise<T>;
  /** Makes the cluster and the incarnation of a message durable, after all transactions that have read the older ones. */
  saveStamp(stamp: Stamp): Promise<void>;
  /** Deletes records of finished branches behind the horizon, and returns how many. Makes the horizon durable first. */
  purge(horizonMs: number): Promise<number>;
  /** The prepared branches. */
  inDoubt(limit: number): Promise<BranchId[]>;
  /** The records after a key, in the order of their keys. */
  records(after: Key, limit: number): Promise<Listed[]>;
  /** The durable horizon. */
  horizonMs(): Promise<number>;
  /** Whether the database has aborted the transaction because of another one, so that the same may succeed now. */
  isConflict(error: unknown): boolean;
  /** The reason with which an error of the database refuses a branch. Undefined if it says nothing about the branch. */
  refusalOf(error: unknown): Reason | undefined;
}

export function reasonOf(text: string, sourceCode: string, retryable: boolean): Reason {
  return { code: "REFUSED", text: diagnostic(text), sourceCode: diagnostic(sourceCode), retryable };
}

/** Reads a locked row of `verdict_branch`. Undefined if the branch is unknown. */
export function readRow(columns: Record<string, unknown>): Row | undefined {
  if (Number(columns.keep_until_ms) === BLOCKED) {
    throw new Error("the branch is blocked, because its handler ended the transaction: see docs/branch-tables.md#blocked-branches");
  }
  const { payload, result, reason, source_code: sourceCode, retryable } = columns;
  const state = Number(columns.state);
  if (state === IN_PROGRESS) return undefined;
  if (!(state in State)) throw new Error("a row of verdict_branch is damaged: restore it");
  return {
    state,
    payload: payload as Buffer,
    result: (result as Buffer | null) ?? Buffer.alloc(0),
    ...(reason !== null && { reason: reasonOf(String(reason), String(sourceCode ?? ""), Boolean(retryable)) }),
    ...(state === State.Prepared && sourceCode !== null && { owner: String(sourceCode) }),
  };
}

/** The values of the columns state, payload, reason, source_code and retryable. A prepared branch has no refusal, and its owner as the code. */
export function valuesOf({ state, payload, reason, owner }: Row): unknown[] {
  const text = reason && (reason.text ?? "").replaceAll("\0", "\ufffd");
  return [state, payload ?? Buffer.alloc(0), text, reason ? (reason.sourceCode ?? "") : owner, reason && (reason.retryable ?? false)];
}

/** The first bytes of the xid of a transaction that begins at this time. Xids sort by it. */
export function xidPrefix(timeMs: number): Buffer {
  const prefix = Buffer.alloc(6);
  prefix.writeUIntBE(timeMs, 0, 6);
  return prefix;
}

/** Throws unless this package can use or migrate a table of this format. */
export function checkFormat(format: unknown): void {
  if (format === undefined) throw new Error("the row of verdict_stamp is missing: restore it");
  if (![1, FORMAT].includes(Number(format))) {
    throw new Error(`the branch table has format ${format}, this program needs ${FORMAT}: update verdict-client`);
  }
}

/**
 * Brings a table of format 1 to format 2. The format is set last, so an interrupted migration runs again. `prefix` qualifies
 * the tables' names. The query `findResult` returns a row if the column `result` exists.
 */
export function* migrate(db: Adapter, prefix: string, format: unknown, findResult: string): Work<void> {
  checkFormat(format);
  if (Number(format) === FORMAT) return;
  const statements = [`UPDATE ${prefix}verdict_stamp SET format = 2 WHERE format = 1`];
  if ((yield* execute(db, findResult)).rows.length === 0) {
    statements.unshift(`ALTER TABLE ${prefix}verdict_branch ADD COLUMN result ${db.dialect === "postgres" ? "bytea" : "BLOB"}`);
  }
  for (const [index, statement] of statements.entries()) {
    try {
      yield* execute(db, statement);
    } catch (error) {
      // In MySQL each statement commits, and another process may migrate at the same time.
      if (hasErrno(error, DUPLICATE_COLUMN)) continue;
      const sql = statements.slice(db.dialect === "mysql" ? index : 0).join(";\n");
      const text = `cannot migrate the branch table from format 1: ${messageOf(error)}. Have its owner run:\n${sql};`;
      throw new Error(text, { cause: error });
    }
  }
}
