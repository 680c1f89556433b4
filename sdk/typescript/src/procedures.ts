/**
 * Notices a ROLLBACK in a stored procedure of MariaDB or MySQL.
 *
 * The server refuses it in a branch, but the procedure's handler can swallow that error, and the work would then commit. The
 * session's counter includes refused statements. It is slow to read, so only a branch that calls a procedure does.
 */

import { type MysqlConnection, hasMethod, mysqlDriver } from "./driver.js";
import { findCall, sqlOf } from "./statements.js";

const PROCEDURE_ROLLBACK = "a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead";
const UNCOUNTED_CALL = "a procedure may have run ROLLBACK, which cannot be checked for a call with ROW_COUNT() or FOUND_ROWS(): "
  + "read that function in a statement of its own";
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

/** The connection with callbacks beneath one of `mysql2/promise`. */
interface Core {
  addCommand(command: { sql?: string; statement?: { query?: string } }): unknown;
}

/** Has each connection whose `addCommand` is wrapped, with the watch of its open branch. */
const watches = new WeakMap<Core, ProcedureWatch<MysqlConnection> | undefined>();
/** The connections behind a proxy that have prepared a call. A later branch can run that statement unseen. */
const withPreparedCall = new WeakSet<object>();

/** A pool of `mariadb` wraps the same connection anew each time. */
const identityOf = (connection: object) => (connection as { info?: object }).info ?? connection;

export class ProcedureWatch<Connection extends MysqlConnection> {
  /** The connection for the application. */
  readonly connection: Connection;
  readonly #core: Core | undefined;
  #rollbacksBefore: Promise<number> | undefined;
  /** A call was sent without that count, which would have changed its arguments. */
  #hasUncountedCall = false;
  /** The text of such a call can roll back without a procedure. */
  #hasUncountedRollback = false;
  #isStopped = false;

  constructor(private readonly raw: Connection) {
    const core = (raw as { connection?: Core }).connection;
    if (core && hasMethod(core, "addCommand")) {
      [this.connection, this.#core] = [raw, core];
      this.#watchCommands(core);
    } else {
      this.connection = new Proxy(raw, { get: (_raw, name) => this.#member(name) });
      if (withPreparedCall.has(identityOf(raw))) this.#start();
    }
  }

  get hasCalls(): boolean {
    return this.#rollbacksBefore !== undefined || this.#hasUncountedCall;
  }

  /** Later statements are not the application's work in this branch. */
  stop(): void {
    if (this.#core && !this.#isStopped) watches.set(this.#core, undefined);
    this.#isStopped = true;
  }

  /** Earlier rollbacks no longer count. */
  restart(): void {
    [this.#hasUncountedCall, this.#hasUncountedRollback] = [false, false];
    this.#start();
  }

  /** Why the branch must not commit, if so. */
  async findFault(): Promise<string | undefined> {
    const [before, now] = await Promise.all([this.#rollbacksBefore, this.#countRollbacks()]);
    if (before !== undefined && now > before) return PROCEDURE_ROLLBACK;
    if (!this.#hasUncountedCall || now === 0) return undefined;
    if (this.#hasUncountedRollback) return UNCOUNTED_CALL;
    const { rows } = await mysqlDriver(this.raw).run(FIND_PROCEDURE, []);
    return rows.length > 0 ? UNCOUNTED_CALL : undefined;
  }

  /** All statements of `mysql2` pass here: also streams, and those from a handle that is older than the branch. */
  #watchCommands(core: Core): void {
    if (!watches.has(core)) {
      const add = core.addCommand.bind(core);
      core.addCommand = (command) => {
        const watch = watches.get(core);
        if (watch) watch.#observe(command.statement?.query ?? command);
        return add(command);
      };
    }
    watches.set(core, this);
  }

  /** Runs before the statement is queued. The driver keeps the order, so nothing has to wait. */
  #observe(statement: unknown): void {
    const call = this.#rollbacksBefore ? undefined : findCall(sqlOf(statement));
    if (call?.readsCount) {
      this.#hasUncountedCall = true;
      this.#hasUncountedRollback ||= call.mayRollBack;
    } else if (call) {
      this.#start();
    }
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
    if (member && BYPASSES.has(name) && !this.#rollbacksBefore && !this.#isStopped) this.#start();
    if (typeof member !== "function" || name === "constructor") return member;
    return (...values: unknown[]) => {
      if (SENDERS.has(name)) this.#observe(values[0]);
      if (name === "prepare" && findCall(sqlOf(values[0]))) withPreparedCall.add(identityOf(this.raw));
      return member.apply(this.raw, values);
    };
  }
}
