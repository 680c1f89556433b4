/**
 * The connection that the application gets within a transaction that this package ends.
 *
 * Libraries send BEGIN and COMMIT for their own transactions. That COMMIT would make the work durable before the outcome is
 * known. So such a transaction becomes a savepoint. A savepoint has no isolation level, so a transaction that is the first
 * thing in a branch passes its options to the branch, and its rollback begins the branch anew.
 */

import { setImmediate } from "node:timers/promises";
import { CommandTap } from "../adapters/drivers/mysql2.js";
import { failPgStream, hasChangedRows } from "../adapters/drivers/pg.js";
import { type Awaitable, NeededCalls } from "../core/awaited.js";
import { messageOf } from "../core/report.js";
import { hasMethod } from "../core/shapes.js";
import { DEADLOCK, explainImplicitCommit, hasErrno } from "../db/mysql-server.js";
import { currentBlock } from "./blocks.js";
import { Borrowers, type Statement } from "./borrowers.js";
import {
  type IsolationLevel, type Modes, SET_LEVEL_EARLIER, TOO_LATE, explainLateModes, includesModes, mayInherit, readModes, writeModes,
} from "./modes.js";
import { type Dialect, type Reading, readSql, sqlOf } from "./statements.js";

export type DriverConnection = Record<string, unknown> & { query(...values: unknown[]): unknown };

type Methods = Record<string | symbol, (...values: unknown[]) => unknown>;

/**
 * Rolls a branch back, and begins it again after these statements. All of that is queued before the function returns. The
 * result is the driver's for a statement without rows.
 */
export type Restart = (settings: string[]) => Promise<unknown>;

/** A library's transaction that is open. */
interface Nested {
  borrower: object;
  outer: Nested | undefined;
  /** From 1. */
  depth: number;
  isFirst: boolean;
  mayStayOpen: boolean;
  hasModes: boolean;
  lastError?: string;
}

/** Takes no snapshot, and fails in a transaction that has failed. */
const POSTGRES_NO_OP = "SET LOCAL verdict.nested = 'first'";
const MYSQL_NO_OP = "DO 0";
/** Knex sends it once, on the first connection that it takes from a pool of `pg`. */
const KNEX_VERSION_QUERY = "select version();";
/** Methods of `mysql2` that stand for a statement. */
const STATEMENTS = new Map([["beginTransaction", "BEGIN"], ["commit", "COMMIT"], ["rollback", "ROLLBACK"]]);
const OWNERS_METHODS = ["release", "end", "destroy", "close", "reset", "changeUser"];

const MAX_ERRORS = 16;

const guards = new WeakMap<object, Guard<object>>();

/** In MariaDB and MySQL, a savepoint replaces an earlier one with its name. */
const savepointAt = (depth: number) => `SAVEPOINT verdict_nested${depth > 1 ? depth : ""}`;

/** Unlike SET SESSION TRANSACTION. */
const isForNextTransaction = (setting: string) => setting.startsWith("set transaction");

/** The guard whose `connection` this is. */
export function guardOf(connection: unknown): Guard<object> | undefined {
  return guards.get(connection as object);
}

export class Guard<Connection extends object> {
  /** Has the type and the methods of the driver's connection. */
  readonly connection: Connection;
  /** Calls of this package with several statements, which can also fail between them. */
  readonly calls = new NeededCalls();
  /** The error behind a `veto`. It may have a code of the database. */
  cause: unknown;
  /** The error of the last statement that has failed. */
  lastError: unknown;
  /** The first errors of statements. Later ones are often their effects. */
  readonly errors: unknown[] = [];
  /** Whether PostgreSQL has reported changed rows since the transaction began. */
  hasWritten = false;
  readonly #raw: Methods;
  readonly #dialect: Dialect;
  readonly #tap: CommandTap | undefined;
  readonly #running = new Set<Promise<unknown>>();
  readonly #checks = new Map<Awaitable, string>();
  readonly #borrowers: Borrowers;
  #isOpen = true;
  #isFinishing = false;
  #wasLent = false;
  /** Whether a statement was sent through `connection`. */
  #wasUsedDirectly = false;
  /** Whether a restart would lose nothing. */
  #isEmpty: boolean;
  /** The innermost one. */
  #nested: Nested | undefined;
  /** The SET TRANSACTION statements that a restart has to repeat. */
  #settings: string[] = [];
  /** What the branch has in place of the session's defaults. */
  #modes: Modes = {};
  /** By borrower, what its SET TRANSACTION has asked for its next transaction. */
  readonly #announced = new WeakMap<object, Modes>();
  /** Whether `#modes` are those of a library's transaction that has committed. A further one may expect the defaults. */
  #hasInheritedModes = false;
  /** Whether a statement has changed the session's defaults, which a further transaction would expect. */
  #hasNewDefaults = false;
  #restarting: Promise<unknown> | undefined;
  #fault: string | undefined;

  /** `owner` begins each error message. Without `restart`, the transaction has work of its owner in it. */
  constructor(
    raw: Connection,
    private readonly owner: string,
    private readonly restart?: Restart,
    /** The driver's own connection, if `raw` is a proxy. */
    unwrapped: object = raw,
  ) {
    this.#raw = raw as Methods;
    this.#borrowers = new Borrowers(owner, (fault) => this.veto(fault));
    this.#dialect = hasMethod(raw, "escapeId") ? "mysql" : "postgres";
    this.#tap = CommandTap.of(unwrapped);
    this.#isEmpty = restart !== undefined;
    this.connection = new Proxy(raw, { get: (_raw, name) => this.#member(name) });
    guards.set(this.connection, this);
  }

  /** The connection for one who has asked a pool for it, and will release it. `onRelease` may be called more than once. */
  lend(onRelease: () => void): Connection {
    this.#wasLent = true;
    const borrower = {};
    const listeners: [event: unknown, listener: unknown][] = [];
    const release = () => {
      // The connection goes back to the real pool later, and must not collect them.
      for (const [event, listener] of listeners.splice(0)) this.#raw.removeListener!(event, listener);
      onRelease();
    };
    const listen = (method: string) => (event: unknown, listener: unknown) => {
      this.#raw[method]!(event, listener);
      listeners.push([event, listener]);
      return lent;
    };
    const own: Record<string | symbol, unknown> = { release, end: release, destroy: release, on: listen("on"), once: listen("once") };
    const lent = new Proxy(this.#raw, {
      get: (_raw, name) => {
        if (Object.hasOwn(own, name)) return own[name];
        return typeof name === "symbol" && /dispose/i.test(String(name)) ? release : this.#member(name, borrower);
      },
      // Libraries mark their connections. The pool's next user must not inherit that.
      set: (_raw, name, value) => Reflect.set(own, name, value),
    }) as Connection;
    guards.set(lent, this);
    return lent;
  }

  /** The transaction must not commit, for the reason `fault`, unless the call is awaited before. */
  requireAwait(call: Awaitable, fault: string): void {
    this.#checks.set(call, fault);
  }

  /** The transaction must not commit. */
  veto(fault: string, cause?: unknown): void {
    if (this.#fault === undefined) [this.#fault, this.cause] = [fault, cause];
  }

  /** Like `veto`, and frees the locks at once. Does nothing after the branch has begun to prepare. */
  async abandon(fault: string): Promise<void> {
    if (!this.#isOpen || this.#isFinishing) return;
    this.veto(fault);
    this.#isOpen = false;
    await Promise.allSettled([this.#restartWith([])]);
  }

  /** Makes the transaction that a library has just begun the branch itself, so that its COMMIT is refused. */
  adopt(): void {
    [this.#nested, this.#isEmpty] = [undefined, false];
    this.#borrowers.passTurn(this);
  }

  /** Sets the level of the whole branch, which must be empty. */
  async setLevel(level: IsolationLevel): Promise<void> {
    await this.#track("query", [`START TRANSACTION ISOLATION LEVEL ${level}`], this);
    this.adopt();
  }

  /** Checks a statement whose result is a stream. The caller sends it. */
  admitStream(statement: unknown): void {
    this.#checkOpen();
    if (readSql(sqlOf(statement), this.#dialect).control) this.#refuseControl();
    this.#isEmpty = false;
  }

  /** Throws for a library's method that would end the branch. */
  refuseEnd(method: string): never {
    this.#checkOpen();
    this.#fail(`${method} was called in a branch: the application must not end the transaction`);
  }

  /** Accepts no more statements. Returns why the transaction must not commit, if there is a reason. */
  close(): string | undefined {
    this.#isOpen = false;
    const isUnfinished = this.#nested && !this.#nested.mayStayOpen;
    const unawaited = [...this.#checks].filter(([call]) => !call.isAwaited);
    for (const [call] of unawaited) call.ignoreUnhandled();
    const fault = this.#fault ?? unawaited[0]?.[1] ?? this.calls.fault;
    const advice = this.#nested?.lastError ? `its last statement has failed: ${this.#nested.lastError}` : "await its end";
    return fault ?? (isUnfinished ? `a nested transaction is still open: ${advice}` : undefined);
  }

  /** Like `close`, after the statements that the application has not awaited. Otherwise a part of its work would commit. */
  async finish(): Promise<string | undefined> {
    this.#isFinishing = true;
    this.calls.markOverdue();
    // The transaction has waited one turn of the event loop for its borrowers. A second turn would only delay the commit.
    const hasWaited = this.#wasLent && !this.#wasUsedDirectly;
    if (hasWaited && !this.#isBusy) return this.close();
    do {
      await Promise.allSettled([...this.#running, this.calls.waitForAll()]);
      // Lets the caller send its next statement, as `Outbox.add` does, and a library its first.
      await setImmediate();
    } while (this.#isBusy);
    return this.close();
  }

  get #isBusy(): boolean {
    return this.#running.size > 0 || this.calls.isRunning;
  }

  #member(name: string | symbol, borrower: object = this): unknown {
    const member = this.#raw[name];
    // Both lead to statements that do not pass through here.
    if (this.#dialect === "mysql" && (name === "connection" || name === "prepare")) this.#isEmpty = false;
    if (typeof member !== "function" || name === "constructor") return member;
    if (name === "query" || name === "execute" || name === "batch") return (...values: unknown[]) => this.#call(name, values, borrower);
    const statement = STATEMENTS.get(String(name));
    if (statement) return (...values: unknown[]) => this.#call("query", [statement, ...values], borrower);
    return (...values: unknown[]) => {
      // The symbols are those of `await using`.
      if (OWNERS_METHODS.includes(String(name)) || (typeof name === "symbol" && /dispose/i.test(String(name)))) {
        throw new Error(`${this.owner}: do not call ${String(name)}: the end of the transaction releases the connection`);
      }
      if (name === "queryStream" || name === "importFile") this.admitStream(values[0]);
      return member.apply(this.#raw, values);
    };
  }

  /** Knex passes a callback, other callers expect a promise. */
  #call(method: string, values: unknown[], borrower: object): unknown {
    // A cursor or a stream of `pg`.
    if (hasMethod(values[0], "submit")) {
      try {
        this.admitStream(values[0]);
      } catch (error) {
        return failPgStream(values[0], error);
      }
      return this.#raw[method]!(...values);
    }
    const callback = values.at(-1);
    if (typeof callback !== "function") {
      const send = () => this.#track(method, values, borrower);
      return this.#dialect === "mysql" && method === "query" ? CommandTap.withStream(this.#tap, send) : send();
    }
    void this.#track(method, values.slice(0, -1), borrower).then(
      (result) => callback(null, ...(this.#dialect === "mysql" ? (result as unknown[]) : [result])),
      (error: unknown) => callback(error),
    );
    return undefined;
  }

  async #track(method: string, values: unknown[], borrower: object): Promise<unknown> {
    const reading = readSql(sqlOf(values[0]), this.#dialect);
    this.#wasUsedDirectly ||= borrower === this;
    // The branch itself may begin within a block, and must not count as that block's transaction.
    const statement = { borrower, control: reading.control, block: borrower === this ? undefined : currentBlock() };
    const running = this.#run(method, values, reading, statement);
    this.#borrowers.watch(statement, running);
    this.#running.add(running);
    try {
      const result = await running;
      this.hasWritten ||= hasChangedRows(result);
      return result;
    } catch (error) {
      explainImplicitCommit(error);
      explainLateModes(error, sqlOf(values[0]));
      this.lastError = error;
      if (this.errors.length < MAX_ERRORS) this.errors.push(error);
      if (this.#isFinishing) this.#fault ??= `a statement that was not awaited has failed: ${messageOf(error)}`;
      if (this.#nested) this.#nested.lastError = messageOf(error);
      throw error;
    } finally {
      this.#running.delete(running);
    }
  }

  async #run(method: string, values: unknown[], reading: Reading, statement: Statement): Promise<unknown> {
    const { borrower } = statement;
    const turn = this.#borrowers.findTurn(statement);
    if (turn) await turn;
    // If the restart fails, a statement that was queued behind it would commit by itself.
    while (this.#restarting) await this.#restarting;
    this.#checkOpen();
    if (reading.control === "unsupported") this.#refuseControl();
    const setting = reading.setTransaction && this.#setTransaction(reading.setTransaction, borrower);
    if (setting) return setting;
    this.#borrowers.admit(statement);
    if (reading.control) {
      try {
        return await (reading.control === "begin" ? this.#begin(reading, values[0], borrower) : this.#end(reading.control, borrower));
      } catch (error) {
        if (this.#findNested(borrower)) this.#borrowers.noteFailure(borrower);
        throw error;
      } finally {
        if (!this.#findNested(borrower)) this.#borrowers.passTurn(borrower);
      }
    }
    if (values[0] === KNEX_VERSION_QUERY && this.#isEmpty && !this.#nested) {
      // Its snapshot would keep the first transaction from choosing an isolation level.
      return (await Promise.all([this.#raw[method]!(...values), this.#restartWith(this.#settings)]))[0];
    }
    this.#hasNewDefaults ||= Boolean(reading.setsDefaults);
    this.#isEmpty = false;
    return this.#raw[method]!(...values);
  }

  #findNested(borrower: object): Nested | undefined {
    let nested = this.#nested;
    while (nested && nested.borrower !== borrower) nested = nested.outer;
    return nested;
  }

  /** MariaDB and MySQL refuse this statement within a transaction. Undefined if the server has to reply. */
  #setTransaction(statement: string, borrower: object): unknown {
    const canRestart = this.#isEmpty && !this.#nested;
    if (isForNextTransaction(statement)) {
      const asked = readModes(statement);
      const isHeld = includesModes(this.#modes, asked) && writeModes(asked) !== "";
      if (canRestart || isHeld) this.#announced.set(borrower, { ...this.#announced.get(borrower), ...asked });
      if (isHeld) return this.#raw.query!(MYSQL_NO_OP);
    }
    return canRestart ? this.#restartWith([...this.#settings, statement]) : undefined;
  }

  async #begin(reading: Reading, statement: unknown, borrower: object): Promise<unknown> {
    const asked = { ...this.#announced.get(borrower), ...readModes(reading.modes) };
    this.#announced.delete(borrower);
    const modes = writeModes(asked);
    const isPostgres = this.#dialect === "postgres";
    // PostgreSQL accepts a BEGIN within a transaction and applies its options, so programs may send one without a COMMIT.
    // Knex and Drizzle pass objects, not strings. On a connection of a pool, work without its COMMIT is not kept.
    const mayStayOpen = isPostgres && typeof statement === "string" && borrower === this;
    if (this.#nested?.mayStayOpen && this.#nested.hasModes) [this.#nested, this.#isEmpty] = [undefined, false];
    const outer = this.#nested;
    // With two at a time, the rollback of one would undo work of the other.
    if (outer?.borrower === borrower) this.#fail("a nested transaction is already open: await it, or nest the next one through it");
    if (this.#hasNewDefaults) this.#fail(`${TOO_LATE}: set those of the session when its pool connects`);
    if (!outer && this.#hasInheritedModes && !mayInherit(this.#modes, asked)) {
      this.#fail(`${TOO_LATE}: an earlier transaction has set them, so nest the next one through it, or ${SET_LEVEL_EARLIER}`);
    }
    const [isFirst, lacksModes] = [this.#isEmpty && !outer, !includesModes(this.#modes, asked)];
    if (lacksModes && !isFirst) return mayStayOpen ? this.#raw.query!(statement) : this.#fail(`${TOO_LATE}: ${SET_LEVEL_EARLIER}`);
    const depth = outer ? outer.depth + 1 : 1;
    this.#nested = { borrower, outer, depth, isFirst, mayStayOpen, hasModes: Boolean(modes) };
    if (isPostgres && isFirst) {
      this.#modes = asked;
      // SET TRANSACTION would fail within a savepoint.
      return this.#raw.query!(modes ? `SET TRANSACTION ${modes}` : POSTGRES_NO_OP);
    }
    const restarted = lacksModes && this.#restartWith([...this.#settings, `set transaction ${modes}`]);
    return (await Promise.all([restarted, this.#raw.query!(savepointAt(depth))]))[1];
  }

  async #end(control: "commit" | "rollback", borrower: object): Promise<unknown> {
    const [nested, isPostgres] = [this.#findNested(borrower), this.#dialect === "postgres"];
    if (!nested) {
      if (control === "commit") this.#fail("COMMIT without a plain BEGIN: the application must not end the transaction");
      this.#fault ??= "the application rolled the transaction back itself";
      // A real ROLLBACK would let later statements commit one by one. PostgreSQL accepts an empty one after an error too.
      return this.#raw.query!(isPostgres ? ";" : "SELECT 1");
    }
    if (this.#isFinishing && control === "rollback") this.#fault ??= "a nested transaction that was not awaited has rolled back";
    if (nested.isFirst && control === "rollback") {
      [this.#nested, this.#isEmpty] = [undefined, true];
      return this.#restartWith([]);
    }
    const savepoint = savepointAt(nested.depth);
    const statements = [...(control === "rollback" ? [`ROLLBACK TO ${savepoint}`] : []), `RELEASE ${savepoint}`];
    if (nested.isFirst) this.#hasInheritedModes = writeModes(this.#modes) !== "";
    let result: unknown;
    this.#isEmpty = false;
    for (const sql of nested.isFirst && isPostgres ? [POSTGRES_NO_OP] : statements) {
      this.#checkOpen();
      try {
        result = await this.#raw.query!(sql);
      } catch (error) {
        // A deadlock has removed the savepoint. Drizzle throws the error of its rollback in place of the statement's.
        throw hasErrno(this.lastError, DEADLOCK) ? this.lastError : error;
      }
    }
    this.#nested = nested.outer;
    return result;
  }

  #restartWith(settings: string[]): Promise<unknown> {
    [this.#settings, this.hasWritten] = [settings, false];
    this.#modes = readModes(settings.filter(isForNextTransaction).join());
    const restarted = this.restart!(settings);
    this.#restarting = restarted.then(undefined, (error: unknown) => {
      this.#fault ??= `the branch could not begin anew: ${messageOf(error)}`;
      this.#isOpen = false;
    }).then(() => (this.#restarting = undefined));
    return restarted;
  }

  #refuseControl(): never {
    const advice = "a nested transaction is a savepoint: send BEGIN, COMMIT and ROLLBACK alone";
    this.#fail(`${advice}, with no options but an isolation level and an access mode. The application must not end the transaction`);
  }

  #checkOpen(): void {
    if (!this.#isOpen) throw new Error(`${this.owner}: the transaction has ended, so the session has too`);
  }

  #fail(fault: string): never {
    this.#fault ??= fault;
    throw new Error(`${this.owner}: ${fault}`);
  }
}
