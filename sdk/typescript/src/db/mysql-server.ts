/** The settings, errors and schemas of MariaDB and MySQL servers. */

import { SCHEMAS } from "../core/embedded.js";
import { messageOf } from "../core/report.js";
import type { Driver } from "./driver.js";

export const DUPLICATE_COLUMN = 1060;
export const DUPLICATE_ENTRY = 1062;
export const LOCK_WAIT_TIMEOUT = 1205;
export const DEADLOCK = 1213;
export const XAER_RMFAIL = 1399;
/** For a table, and for a column. */
export const ACCESS_DENIED = [1142, 1143];
const NO_SUCH_TABLE = 1146;

/** With `completion_type`, the plain statements would begin the next transaction, or close the connection. */
export const [COMMIT, ROLLBACK] = ["COMMIT AND NO CHAIN NO RELEASE", "ROLLBACK AND NO CHAIN NO RELEASE"];

/** An error that the server has reported, as `mysql2` represents it. */
export interface MysqlError extends Error {
  errno: number;
  sqlState: string;
}

export function isMysqlError(error: unknown): error is MysqlError {
  return error instanceof Error && Boolean((error as MysqlError).sqlState);
}

export function hasErrno(error: unknown, ...numbers: number[]): boolean {
  return numbers.includes(Number((error as MysqlError | undefined)?.errno));
}

export function sourceCodeOf({ errno, sqlState }: MysqlError): string {
  return `${errno} (${sqlState})`;
}

const IMPLICIT_COMMIT = "A branch cannot run a statement that commits or ends its transaction, such as DDL, TRUNCATE or LOCK TABLES, "
  + "not even in a procedure. Run it outside the transaction, or use DELETE instead of TRUNCATE";

/** Adds the cause and the remedy to the driver's error, which names only a state of XA. */
export function explainImplicitCommit(error: unknown): void {
  if (!isMysqlError(error) || error.errno !== XAER_RMFAIL) return;
  // Prisma reports `sqlMessage`.
  for (const field of ["stack", "message", "sqlMessage"]) {
    const text: unknown = Reflect.get(error, field);
    if (typeof text === "string") Reflect.set(error, field, text.replace(/\bACTIVE state/, `$&. ${IMPLICIT_COMMIT}`));
  }
}

type Settings = Record<string, string | undefined>;

const SETTINGS = `SHOW GLOBAL VARIABLES WHERE Variable_name IN ('version', 'read_only', 'innodb_read_only', 'wsrep_on',
  'innodb_force_recovery', 'innodb_flush_log_at_trx_commit', 'log_bin', 'sync_binlog')`;

/** Describes the first setting with which the server can lose a vote. */
export function findUnsafeSetting(settings: Settings, usesXa: boolean): string | undefined {
  const { version = "" } = settings;
  const [major = 0, minor = 0] = version.split(/[.-]/).map(Number);
  const isRecent = version.includes("MariaDB") ? major * 100 + minor >= 1005 : major >= 8;
  const checks: [name: string, isSafe: (value: string) => boolean, advice: string][] = [
    ["version", () => isRecent, "MariaDB 10.5, MySQL 8.0 or newer is needed"],
    ["read_only", (value) => ["", "OFF"].includes(value), "name the server that takes writes"],
    ["innodb_read_only", (value) => ["", "OFF"].includes(value), "name the server that takes writes"],
    ["wsrep_on", (value) => !usesXa || value !== "ON", "Galera does not replicate prepared branches"],
    ["innodb_force_recovery", (value) => ["", "0"].includes(value), "set it to 0 and restart the server"],
    ["innodb_flush_log_at_trx_commit", (value) => ["1", "3"].includes(value), "a crash would lose votes, set it to 1"],
    ["sync_binlog", (value) => settings.log_bin !== "ON" || value === "1", "a replica could miss votes, set it to 1"],
  ];
  const [name, , advice] = checks.find(([setting, isSafe]) => !isSafe(settings[setting] ?? "")) ?? [];
  return name && `${name} is ${settings[name] ?? "missing"}: ${advice}`;
}

/** Throws if a setting is unsafe. Returns the quoted name of the database, because a session's default may change later. */
export async function checkServer(db: Driver, owner: string, usesXa: boolean): Promise<string> {
  const { rows } = await db.run(SETTINGS, []);
  const unsafe = findUnsafeSetting(Object.fromEntries(rows.map((row) => [row.Variable_name, String(row.Value)])), usesXa);
  if (unsafe) throw new Error(`${owner}: ${unsafe}`);
  const name = (await db.run("SELECT DATABASE() AS name", [])).rows[0]?.name;
  if (!name) throw new Error(`${owner}: the pool's URL names no database: add it as its path`);
  return `\`${String(name).replaceAll("`", "``")}\``;
}

/** The rows of a query. Undefined if a table is missing. */
export async function probe(db: Driver, sql: string): Promise<Record<string, unknown>[] | undefined> {
  try {
    return (await db.run(sql, [])).rows;
  } catch (error) {
    if (hasErrno(error, NO_SUCH_TABLE)) return undefined;
    throw error;
  }
}

export async function isEmptyDatabase(db: Driver): Promise<boolean> {
  return (await db.run("SELECT 1 FROM information_schema.tables WHERE table_schema = DATABASE() LIMIT 1", [])).rows.length === 0;
}

/** Runs a schema file of this package. By default, `mysql2` sends one statement at a time. */
export async function createTables(db: Driver, file: string): Promise<void> {
  const schema = SCHEMAS[file]!.replace(/^\s*--.*\n/gm, "");
  try {
    for (const statement of schema.split(";")) if (statement.trim()) await db.run(statement, []);
  } catch (error) {
    throw new Error(`cannot create tables: ${messageOf(error)}. Have an administrator run:\n${schema}`, { cause: error });
  }
}
