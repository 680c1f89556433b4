/** Classifies the error with which the work of a transaction has failed. */

import { MYSQL_CLOSED } from "../db/lease.js";
import type { Decision } from "../rpc/api.js";
import { Unknown } from "../rpc/call.js";
import { HeuristicOutcome } from "./doubtful-ends.js";
import { HOOK_FAILED } from "./hooks.js";

type Fields = Record<string, unknown>;

/** Where JavaScript, TypeORM, Sequelize and Prisma keep the error that they wrap. */
const WRAPPED = ["cause", "driverError", "original", "meta", "driverAdapterError"];
/** A getter could make a new cause each time. */
const MAX_CAUSES = 10_000;
const POSTGRES_CONFLICTS = ["40001", "40P01", "55P03"];
/** With their SQLSTATEs, which Prisma drops. */
const MYSQL_CONFLICTS = new Map([["1213", "40001"], ["1205", "HY000"], ["1020", "HY000"], ["3572", "HY000"]]);
const CANCELLED = ["57014", "1317"];
const LOST_CODE = /^(57P0[12]|25P03|08...|ECONNRESET|EPIPE|PROTOCOL_CONNECTION_LOST|ConnectionClosed)$/;
/** These errors of `pg` and `mysql2` have no code. */
const LOST_TEXT = /Connection terminated|is not queryable$|in closed state$/;
/** With tenants, the cluster may hide the reason of a rollback. */
const HIDDEN_REASON = "the transaction was aborted before it had a branch";

/** The error and all that it wraps. None if it is about another transaction that may have committed. */
function causesOf(error: unknown): Fields[] {
  const causes = new Set<Fields>();
  const add = (value: unknown) => value && typeof value === "object" && causes.size < MAX_CAUSES && causes.add(value as Fields);
  add(error);
  for (const cause of causes) {
    if (cause.code === HOOK_FAILED || cause instanceof Unknown || cause instanceof HeuristicOutcome) return [];
    for (const field of WRAPPED) add(cause[field]);
    // An `AggregateError` of JavaScript or Sequelize.
    if (Array.isArray(cause.errors)) cause.errors.forEach(add);
  }
  return [...causes];
}

/** PostgreSQL's SQLSTATE, or MySQL's number. An application's own error may have a `code` too. */
function databaseCode({ originalCode, severity, code, sqlState, errno }: Fields): string {
  return String(originalCode ?? (sqlState ? errno : severity ? code : ""));
}

/** The source code of a serialization failure, a deadlock within one database, or a lock timeout. */
export function findConflict(error: unknown): string | undefined {
  for (const cause of causesOf(error)) {
    const code = databaseCode(cause);
    if (POSTGRES_CONFLICTS.includes(code)) return code;
    if (MYSQL_CONFLICTS.has(code)) return `${code} (${cause.sqlState ?? MYSQL_CONFLICTS.get(code)})`;
  }
  return undefined;
}

/** Whether a statement was cancelled or a connection was lost. The cluster ends an aborted transaction in these ways. */
export function isInterruption(error: unknown): boolean {
  const matches = (pattern: RegExp, ...values: unknown[]) => values.some((value) => typeof value === "string" && pattern.test(value));
  return causesOf(error).some((cause) => {
    const code = databaseCode(cause);
    return CANCELLED.includes(code) || MYSQL_CLOSED.includes(Number(code)) || matches(LOST_TEXT, cause.message)
      || matches(LOST_CODE, code, cause.code, cause.sqlState, cause.state, cause.kind);
  });
}

/** Changes only the text, because the caller may compare the error or read the driver's fields. */
export function explainNoRetry(error: unknown, reason: string): void {
  if (!(error instanceof Error)) return;
  const message = `${error.message} (not retried: ${reason})`;
  Reflect.set(error, "stack", error.stack?.replace(error.message, () => message));
  Reflect.set(error, "message", message);
}

/** An operator's cancel has the same code, and another text. The cluster keeps only the start of a long one. */
export function isOwnRollback({ code, reason }: Decision, sent: string): boolean {
  const own = sent || "the client rolled back";
  return code === "ROLLBACK" && (reason === HIDDEN_REASON || own.startsWith(reason));
}
