/** Notices a rollback that a table without transactions has ignored. The server reports that only with a warning. */

import type { Driver } from "../driver.js";

export const KEPT_WRITES = "the rollback did not undo its changes to a table without transactions, such as MyISAM or Aria. "
  + "Convert the tables that `verdict resource check` lists to InnoDB";
const INCOMPLETE_ROLLBACK = 1196;
/** A temporary table causes the same warning. This has a row if no other table can be the cause. It fails in MySQL. */
const ONLY_TEMPORARY = `SELECT 1 FROM information_schema.SESSION_STATUS WHERE VARIABLE_NAME = 'COM_CREATE_TEMPORARY_TABLE'
  AND VARIABLE_VALUE > 0 AND NOT EXISTS (SELECT 1 FROM information_schema.TABLES
  JOIN information_schema.ENGINES USING (ENGINE) WHERE TRANSACTIONS = 'NO' AND TABLE_TYPE <> 'TEMPORARY'
  AND TABLE_SCHEMA NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema'))`;

/** Whether the last statement has that warning. */
export function hasRollbackWarning(db: Driver): Promise<boolean> {
  return db.run("SHOW WARNINGS", []).then(({ rows }) => rows.some((row) => Number(row.Code) === INCOMPLETE_ROLLBACK), () => false);
}

export function isOnlyTemporary(db: Driver): Promise<boolean> {
  return db.run(ONLY_TEMPORARY, []).then(({ rows }) => rows.length > 0, () => false);
}
