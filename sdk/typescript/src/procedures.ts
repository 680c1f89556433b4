/**
 * Notices a ROLLBACK in a stored procedure of MariaDB or MySQL.
 *
 * The server refuses it in a branch, but the procedure's handler can swallow that error, and the work would then commit. The
 * session's counter includes refused statements. It is slow to read, so only a branch that calls a procedure does.
 */

import { type MysqlConnection, mysqlDriver } from "./driver.js";
import { findCall, sqlOf } from "./statements.js";

const PROCEDURE_ROLLBACK = "a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead";
const UNCOUNTED_CALL = "a procedure may have run ROLLBACK, which cannot be checked for a call with ROW_COUNT() or FOUND_ROWS(): "
  + "read that function in a statement of its own";
/** The text is NULL for a user who may only call the procedure. */
const FIND_PROCEDURE = `SELECT 1 FROM information_schema.routines
  WHERE routine_type = 'PROCEDURE' AND routine_schema NOT IN ('sys', 'mysql')
  AND (routine_definition IS NULL OR UPPER(routine_definition) LIKE '%ROLLBACK%') LIMIT 1`;

/** The methods of `mysql2` and `mariadb` that take SQL. */
const SENDERS = new Set<string | symbol>(["query", "execute", "prepare", "batch", "queryStream"]);
const WATCH = Symbol("procedure watch");

/** The watch beneath a session's connection. */
export function procedureWatchOf(connection: object): ProcedureWatch<MysqlConnection> | undefined {
  return Reflect.get(connection, WATCH);
}

export class ProcedureWatch<Connection extends MysqlConnection> {
  /** Passes each statement to `observe`. */
  readonly connection: Connection;
  #rollbacksBefore: Promise<number> | undefined;
  /** A call was sent without that count, which would have changed its arguments. */
  #hasUncountedCall = false;

  constructor(private readonly raw: Connection) {
    this.connection = new Proxy(raw, { get: (_raw, name) => (name === WATCH ? this : this.#member(name)) });
  }

  get hasCalls(): boolean {
    return this.#rollbacksBefore !== undefined || this.#hasUncountedCall;
  }

  /** Call it before the statement is sent. The driver keeps the order, so nothing has to wait. */
  observe(statement: unknown): void {
    const call = this.#rollbacksBefore ? undefined : findCall(sqlOf(statement));
    if (call?.readsCount) this.#hasUncountedCall = true;
    else if (call) this.#start();
  }

  /** Earlier rollbacks no longer count. */
  restart(): void {
    this.#hasUncountedCall = false;
    this.#start();
  }

  /** Why the branch must not commit, if so. */
  async findFault(): Promise<string | undefined> {
    const [before, now] = await Promise.all([this.#rollbacksBefore, this.#countRollbacks()]);
    if (before !== undefined && now > before) return PROCEDURE_ROLLBACK;
    if (!this.#hasUncountedCall || now === 0) return undefined;
    const { rows } = await mysqlDriver(this.raw).run(FIND_PROCEDURE, []);
    return rows.length > 0 ? UNCOUNTED_CALL : undefined;
  }

  #start(): void {
    this.#rollbacksBefore = this.#countRollbacks();
    // `findFault` throws the error.
    this.#rollbacksBefore.catch(() => undefined);
  }

  async #countRollbacks(): Promise<number> {
    const { rows } = await mysqlDriver(this.raw).run("SHOW SESSION STATUS LIKE 'Com_rollback'", []);
    return Number(rows[0]?.Value);
  }

  #member(name: string | symbol): unknown {
    const member: unknown = Reflect.get(this.raw, name);
    if (typeof member !== "function" || name === "constructor") return member;
    return (...values: unknown[]) => {
      if (SENDERS.has(name)) this.observe(values[0]);
      return member.apply(this.raw, values);
    };
  }
}
