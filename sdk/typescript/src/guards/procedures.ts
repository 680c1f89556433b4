/**
 * Notices a ROLLBACK in a stored procedure of MariaDB or MySQL.
 *
 * The server refuses it in a branch, but the procedure's handler can swallow that error, and the work would then commit. The
 * session's counter includes refused statements. It is slow to read, so branches read it only where calls occur. They do that at
 * their start: right before a call, it would reset the ROW_COUNT() that the procedure reads.
 */

import { CommandTap, identityOf } from "../adapters/drivers/mysql2.js";
import { type Driver, type MysqlConnection, mysqlDriver } from "../db/driver.js";
import { findCall, sqlOf } from "./statements.js";

const PROCEDURE_ROLLBACK = "a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead";
export const UNCOUNTED_CALL = "cannot tell whether this first call has run ROLLBACK: run the transaction again";
/**
 * The text is NULL for a user who may only call the procedure. A listed procedure can call one that is not listed, and with
 * sql_mode ORACLE it needs no CALL for that.
 */
const FIND_PROCEDURE = `SELECT 1 FROM information_schema.routines
  WHERE routine_type <> 'FUNCTION' AND routine_schema NOT IN ('sys', 'mysql')
  AND (routine_definition IS NULL OR UPPER(routine_definition) REGEXP 'ROLLBACK|CALL|EXECUTE' OR sql_mode LIKE '%ORACLE%') LIMIT 1`;

/** The methods of `mysql2` and `mariadb` that take SQL. */
const SENDERS = new Set<string | symbol>(["query", "execute", "prepare", "batch", "queryStream"]);
/** The members that lead to statements which a proxy does not see. */
const BYPASSES = new Set<string | symbol>(["connection", "importFile"]);

/** The connections behind a proxy that have prepared a call. A later branch can run that statement unseen. */
const withPreparedCall = new WeakSet<object>();

/** Shared by the branches of a resource. */
export interface CallHistory {
  /** The database has a suspect procedure, or a branch has had a call. */
  expectsCalls: boolean;
}

export async function hasSuspectProcedure(db: Driver): Promise<boolean> {
  return (await db.run(FIND_PROCEDURE, [])).rows.length > 0;
}

export class ProcedureWatch<Connection extends MysqlConnection> {
  /** The connection for the application. */
  readonly connection: Connection;
  readonly #tap: CommandTap | undefined;
  #rollbacksBefore: Promise<number> | undefined;
  #hasCalls = false;
  /** The text of a call can roll back without a procedure. */
  #hasSuspectText = false;
  #isStopped = false;

  constructor(private readonly raw: Connection, private readonly history: CallHistory) {
    this.#tap = CommandTap.of(raw);
    if (this.#tap) {
      this.connection = raw;
      this.#tap.onStatement = (statement) => this.#observe(statement);
    } else {
      this.connection = new Proxy(raw, { get: (_raw, name) => this.#member(name) });
      if (withPreparedCall.has(identityOf(raw))) this.#noticeCall(true);
    }
    this.start();
  }

  get hasCalls(): boolean {
    return this.#hasCalls;
  }

  /** Later statements are not the application's work in this branch. */
  stop(): void {
    if (this.#tap && !this.#isStopped) this.#tap.onStatement = undefined;
    this.#isStopped = true;
  }

  /** Call it at the start of the branch. Earlier rollbacks do not count. */
  start(): void {
    if (!this.history.expectsCalls) return;
    this.#rollbacksBefore = this.#countRollbacks();
    // `findFault` throws the error.
    this.#rollbacksBefore.catch(() => undefined);
  }

  /** Why the branch must not commit, if so. */
  async findFault(): Promise<string | undefined> {
    const [before, now] = await Promise.all([this.#rollbacksBefore, this.#countRollbacks()]);
    if (before !== undefined) return now > before ? PROCEDURE_ROLLBACK : undefined;
    return now > 0 && (this.#hasSuspectText || (await hasSuspectProcedure(mysqlDriver(this.raw)))) ? UNCOUNTED_CALL : undefined;
  }

  #observe(statement: unknown): void {
    const call = findCall(sqlOf(statement));
    if (call) this.#noticeCall(call.mayRollBack);
  }

  #noticeCall(mayRollBack: boolean): void {
    this.#hasCalls = this.history.expectsCalls = true;
    this.#hasSuspectText ||= mayRollBack;
  }

  async #countRollbacks(): Promise<number> {
    const { rows } = await mysqlDriver(this.raw).run("SHOW SESSION STATUS LIKE 'Com_rollback'", []);
    return Number(rows[0]?.Value);
  }

  #member(name: string | symbol): unknown {
    const member: unknown = Reflect.get(this.raw, name);
    if (member && BYPASSES.has(name) && !this.#isStopped) this.#noticeCall(true);
    if (typeof member !== "function" || name === "constructor") return member;
    return (...values: unknown[]) => {
      if (SENDERS.has(name)) this.#observe(values[0]);
      if (name === "prepare" && findCall(sqlOf(values[0]))) withPreparedCall.add(identityOf(this.raw));
      return member.apply(this.raw, values);
    };
  }
}
