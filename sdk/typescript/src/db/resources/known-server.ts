/**
 * What lets a branch in PostgreSQL send its checks and its PREPARE in one message.
 *
 * The message assumes what the checks usually find: the transaction is the branch's own, has written, has its login role, and
 * runs on the server of the last branch. Otherwise a statement fails before PREPARE. The branch then returns to a savepoint, and
 * takes two messages.
 */

import { type ServerError, isServerError } from "../postgres-types.js";
import { IS_LOGIN_ROLE } from "./deferred-triggers.js";

export const STARTED_AT = "to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US+00')";
export const UNDO = "ROLLBACK TO SAVEPOINT verdict_checks";
/** The name of a setting that does not exist, and so a part of the error. */
const WRONG_ASSUMPTION = "harmless: verdict checks this branch again";
const UNDEFINED_OBJECT = "42704";
const NO_ACTIVE_TRANSACTION = "25P01";

/** No value changes while a server takes writes. */
export interface KnownServer {
  startedAt: string;
  system: string;
  timeline: string;
  /** Undefined if the server shows no position in its log. */
  startedMs: string | undefined;
}

/** Statements whose only value, `evidence`, is the payload of the branch. They fail unless the assumptions hold. */
export function selectEvidence({ startedAt, system, timeline, startedMs }: KnownServer): string {
  const position = startedMs ? `, '+', pg_current_wal_insert_lsn() - '0/0', '-${startedMs}'` : "";
  return "SAVEPOINT verdict_checks; SELECT CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL "
    + `AND pg_postmaster_start_time() = '${startedAt}' AND current_setting('verdict.branch', true) = 'open' `
    + `AND ${IS_LOGIN_ROLE} THEN concat(pg_current_xact_id(), '@${system}/${timeline}'${position}) `
    + `ELSE current_setting('${WRONG_ASSUMPTION}') END AS evidence`;
}

export function isWrongAssumption(error: unknown): boolean {
  return isServerError(error) && error.code === UNDEFINED_OBJECT && error.message.includes(WRONG_ASSUMPTION);
}

/** Whether the savepoint was refused, because the application has ended the transaction. */
export function isOutsideOfTransaction(error: unknown): boolean {
  return isServerError(error) && error.code === NO_ACTIVE_TRANSACTION;
}

/** A statement before PREPARE can fail with the same SQLSTATE. `pg` shows only where in the server an error was raised. */
export function isRaisedByPrepare({ code, routine = "", where }: ServerError & { routine?: string; where?: string }): boolean {
  const isFromTrigger = where !== undefined || code.startsWith("23");
  return isFromTrigger ? !where?.includes("inline_code_block") : /PreCommit|Prepar/.test(routine);
}
