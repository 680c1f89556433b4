/**
 * Notices a ROLLBACK in a stored procedure of MariaDB or MySQL.
 *
 * The server refuses it in a branch, but the procedure's handler can swallow that error, and the work would then commit. The
 * session's counter includes refused statements. It is slow to read, so only a branch that calls a procedure does.
 */

import { type MysqlConnection, mysqlDriver } from "./driver.js";
import { mayCallProcedure, sqlOf } from "./statements.js";

export const PROCEDURE_ROLLBACK = "a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead";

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

  constructor(private readonly raw: Connection) {
    this.connection = new Proxy(raw, { get: (_raw, name) => (name === WATCH ? this : this.#member(name)) });
  }

  get hasCalls(): boolean {
    return this.#rollbacksBefore !== undefined;
  }

  /** Call it before the statement is sent. The driver keeps the order, so nothing has to wait. */
  observe(statement: unknown): void {
    if (!this.hasCalls && mayCallProcedure(sqlOf(statement))) this.start();
  }

  /** Earlier rollbacks no longer count. */
  start(): void {
    this.#rollbacksBefore = this.#countRollbacks();
    // `hasRolledBack` throws the error.
    this.#rollbacksBefore.catch(() => undefined);
  }

  async hasRolledBack(): Promise<boolean> {
    if (!this.#rollbacksBefore) return false;
    const [before, now] = await Promise.all([this.#rollbacksBefore, this.#countRollbacks()]);
    return now > before;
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
