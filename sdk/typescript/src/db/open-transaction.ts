/**
 * Whether a connection is in a transaction. Outside of one, a row would stay after the work that it belongs to has failed.
 *
 * A write that waited for the answer could run after the caller's ROLLBACK. So it is queued at once, with a condition.
 */

import { type Work, wait } from "../core/work.js";
import type { Adapter } from "./driver.js";
import { hasErrno } from "./mysql-server.js";

const NO_SUCH_SAVEPOINT = 1305;
const IS_MARKED = "current_setting('verdict.open', true) = 'on'";

export interface TransactionCheck {
  /** Holds in the very next statement, if that runs in a transaction. Missing if the answer is known. */
  condition?: string;
  /** Throws outside of a transaction. */
  require(): Work<void>;
}

/** `danger` is what would happen without a transaction. */
export function checkTransaction(db: Adapter, danger: string): TransactionCheck {
  const refusal = () => new Error(`the connection has no open transaction, so ${danger}: run BEGIN on it first, and COMMIT after the work`);
  if (db.isSurelyInTransaction?.()) return { *require() {} };
  if (db.dialect === "sqlite") throw refusal();
  const isPostgres = db.dialect === "postgres";
  const statements = isPostgres
    ? ["SELECT set_config('verdict.open', 'on', true)", `SELECT 1 WHERE ${IS_MARKED}`]
    : ["SAVEPOINT verdict_open", "RELEASE SAVEPOINT verdict_open"];
  const replies = Promise.allSettled(statements.map(async (sql) => db.run(sql, [])));
  return {
    // In autocommit the RELEASE fails, and ROW_COUNT() is -1 after an error.
    condition: isPostgres ? IS_MARKED : "ROW_COUNT() = 0",
    *require() {
      const last = (yield* wait(replies)).at(-1)!;
      if (last.status === "rejected") throw hasErrno(last.reason, NO_SUCH_SAVEPOINT) ? refusal() : last.reason;
      if (isPostgres && last.value.rows.length === 0) throw refusal();
    },
  };
}
