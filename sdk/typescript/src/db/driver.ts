/** One interface for all database libraries, and its implementations for the drivers. */

import { hasMethod, kindOf } from "../core/shapes.js";
import { type Work, wait } from "../core/work.js";
import type { Queryable } from "./postgres-types.js";

export type SqlValue = string | number | bigint | Buffer | null;

export interface SqlResult {
  /** The columns by name. An integer may be a string or a `bigint`, and must not be rounded. */
  rows: Record<string, unknown>[];
  /** The number of rows that an INSERT, UPDATE or DELETE has matched. */
  changed: number;
}

/** A connection in a transaction. Implement it to use the outbox and the inbox with another library. */
export interface Driver {
  readonly dialect: "postgres" | "mysql";
  /**
   * Runs one statement, after those of earlier calls, which may not have ended yet. Parameters are `$1`, `$2` … for PostgreSQL
   * and `?` for MySQL, whose errors need their `errno`.
   */
  run(sql: string, values: SqlValue[]): Promise<SqlResult>;
}

/** A connection of `mysql2`, with promises or with callbacks. */
export interface MysqlConnection {
  query(options: { sql: string }): unknown;
  execute(options: { sql: string }): unknown;
}

/** A statement of `SqliteDatabase`. */
export interface SqliteStatement {
  run(...values: unknown[]): { changes: number | bigint };
  all(...values: unknown[]): unknown[];
  safeIntegers?(enabled: boolean): unknown;
}

/** A connection of the package `better-sqlite3`. */
export interface SqliteDatabase {
  readonly inTransaction: boolean;
  prepare(sql: string): SqliteStatement;
  exec(sql: string): unknown;
}

/** A transaction of Knex. */
export interface KnexTransaction {
  client: { driverName: string; acquireConnection(): Promise<unknown>; releaseConnection(connection: unknown): unknown };
  isCompleted?(): boolean;
}

/** A transaction of Drizzle, or its database over a single connection. */
export interface DrizzleTransaction {
  $with: unknown;
  execute: unknown;
}

/** A transaction of Sequelize or Prisma. TypeORM's `EntityManager` and `QueryRunner` have the type of a `Queryable`. */
export type OrmTransaction = { afterCommit: unknown } | { getQueryInterface: unknown } | { $executeRaw: unknown };

/** What the outbox and the inbox work with asynchronously. */
export type AsyncDatabase = Queryable | MysqlConnection | KnexTransaction | DrizzleTransaction | OrmTransaction | Driver;
export type AnyDatabase = AsyncDatabase | SqliteDatabase;
/** The value itself with SQLite, otherwise a promise. */
export type Returned<Database, Value> = Database extends SqliteDatabase ? Value : Promise<Value>;

/** A `Driver`, or its synchronous counterpart for SQLite. */
export interface Adapter {
  readonly dialect: Driver["dialect"] | "sqlite";
  run(sql: string, values: SqlValue[]): SqlResult | Promise<SqlResult>;
  /** It takes no round trip, and is false also if the library does not tell. */
  isSurelyInTransaction?(): boolean;
}

export const SUPPORTED = "pass a connection of pg, mysql2 or better-sqlite3, a transaction of Knex, Drizzle, TypeORM, Sequelize or Prisma, "
  + "or a Driver";

export function isSqlite(db: unknown): db is SqliteDatabase {
  return hasMethod(db, "prepare") && hasMethod(db, "exec") && !hasMethod(db, "query") && !hasMethod(db, "each");
}

/** A connection of the package `mariadb`, which Sequelize and Prisma use. It has promises, and returns rows without their fields. */
export function isMariadbConnector(db: unknown): boolean {
  return hasMethod(db, "batch");
}

/** Runs a statement that has `?` for its parameters, in any dialect. */
export function* execute(db: Adapter, sql: string, ...values: SqlValue[]): Work<SqlResult> {
  return yield* wait(db.run(db.dialect === "postgres" ? fillIn(sql, (index) => `$${index + 1}`) : sql, values));
}

/** The form with promises of a connection or a pool of `mysql2`. */
export function withPromises<T>(value: T): T {
  return hasMethod(value, "promise") ? (value as { promise(): T }).promise() : value;
}

/** Replaces each `?` outside quoted names. */
function fillIn(sql: string, parameter: (index: number) => string): string {
  let index = 0;
  return sql.replace(/`[^`]*`|"[^"]*"|\?/g, (token) => (token === "?" ? parameter(index++) : token));
}

export function postgresDriver(db: Queryable): Driver & Adapter {
  return {
    dialect: "postgres",
    // Older versions of pg lack the method.
    isSurelyInTransaction: () => (db as { getTransactionStatus?(): unknown }).getTransactionStatus?.() === "T",
    async run(sql, values) {
      const result = await db.query(sql, values.map((value) => (typeof value === "bigint" ? String(value) : value)));
      if (!Array.isArray(result?.rows)) throw new TypeError(`query() of ${kindOf(db)} returns no rows: ${SUPPORTED}`);
      return { rows: result.rows, changed: result.rowCount ?? result.rows.length };
    },
  };
}

/** They replace the application's options, which would change the shape of rows or round integers. */
const MYSQL_OPTIONS = {
  rowsAsArray: false, nestTables: false, namedPlaceholders: false, supportBigNumbers: true, bigNumberStrings: true,
  metaAsArray: false, typeCast: (_field: unknown, read: () => unknown) => read(),
};

export function mysqlDriver(db: MysqlConnection): Driver {
  return {
    dialect: "mysql",
    async run(sql, values) {
      const options = { ...MYSQL_OPTIONS, sql: fillIn(sql, (index) => mysqlLiteral(values[index] ?? null)) };
      const reply = await db.query(options);
      const [result] = (isMariadbConnector(db) ? [reply] : reply) as [SqlResult["rows"] | { affectedRows: number }];
      return Array.isArray(result) ? { rows: result, changed: 0 } : { rows: [], changed: Number(result.affectedRows) };
    },
  };
}

/** Hexadecimal literals mean the same in each session. The escapes of `mysql2` are wrong with NO_BACKSLASH_ESCAPES. */
function mysqlLiteral(value: SqlValue): string {
  if (value === null) return "NULL";
  if (typeof value === "number" || typeof value === "bigint") return String(BigInt(value));
  return `${typeof value === "string" ? "_utf8mb4 " : ""}X'${Buffer.from(value).toString("hex")}'`;
}

export function sqliteAdapter(db: SqliteDatabase): Adapter {
  return {
    dialect: "sqlite",
    isSurelyInTransaction: () => db.inTransaction,
    run(sql, values) {
      const statement = db.prepare(sql);
      if (!/^SELECT|RETURNING/.test(sql)) return { rows: [], changed: Number(statement.run(...values).changes) };
      statement.safeIntegers?.(true);
      const rows = statement.all(...values) as SqlResult["rows"];
      return { rows, changed: rows.length };
    },
  };
}
