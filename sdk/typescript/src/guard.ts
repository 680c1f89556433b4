/**
 * The connection that the application gets within a transaction that this package ends.
 *
 * Libraries send BEGIN and COMMIT for their own transactions. That COMMIT would make the work durable before the outcome is
 * known. So such a transaction becomes a savepoint.
 */

import { setImmediate } from "node:timers/promises";
import { hasMethod } from "./driver.js";
import { messageOf } from "./report.js";

export type Control = "begin" | "commit" | "rollback" | "unsupported";
type Methods = Record<string | symbol, (...values: unknown[]) => unknown>;

const SAVEPOINT = "SAVEPOINT verdict_nested";
const COMMENTS = /\/\*[^]*?(?:\*\/|$)|--.*/g;
const CONTROL = /^(begin|start\s+transaction|commit|end|rollback|abort|xa|prepare\s+transaction)\b(?:\s+(?:work|transaction)\b)?/i;
const BEGIN_WITH_OPTIONS = /^\s*(begin|start)\s[^;]*(;\s*)?$/i;
const VERBS: Record<string, Control> = {
  begin: "begin", start: "begin", commit: "commit", end: "commit", rollback: "rollback", abort: "rollback",
};
/** Methods of `mysql2` that stand for a statement. */
const STATEMENTS = new Map([["beginTransaction", "BEGIN"], ["commit", "COMMIT"], ["rollback", "ROLLBACK"]]);
const OWNERS_METHODS = ["release", "end", "destroy", "close", "reset", "changeUser"];

/** What a statement does to the transaction. Undefined if it leaves it open. */
export function controlOf(sql: string): Control | undefined {
  const text = sql.replace(COMMENTS, " ").trim();
  const found = CONTROL.exec(text);
  if (!found) return undefined;
  const rest = text.slice(found[0].length);
  // ROLLBACK TO SAVEPOINT, and MariaDB's compound statement.
  if (/^\s+(to|not\s+atomic)\b/i.test(rest)) return undefined;
  const verb = VERBS[found[1]!.toLowerCase().split(/\s/)[0]!];
  return verb && /^[\s;]*$/.test(rest) ? verb : "unsupported";
}

export class Guard<Connection extends object> {
  /** Has the type and the methods of the driver's connection. */
  readonly connection: Connection;
  readonly #raw: Methods;
  readonly #isMysql: boolean;
  readonly #running = new Set<Promise<unknown>>();
  #isOpen = true;
  #isFinishing = false;
  #isNested = false;
  #mayStayNested = false;
  #fault: string | undefined;

  /** `owner` begins each error message. */
  constructor(
    raw: Connection,
    private readonly owner: string,
  ) {
    this.#raw = raw as Methods;
    this.#isMysql = hasMethod(raw, "escapeId");
    this.connection = new Proxy(raw, { get: (_raw, name) => this.#member(name) });
  }

  /** Accepts no more statements. Returns why the transaction must not commit, if there is a reason. */
  close(): string | undefined {
    this.#isOpen = false;
    const isUnfinished = this.#isNested && !this.#mayStayNested;
    return this.#fault ?? (isUnfinished ? "a nested transaction is still open: await its end" : undefined);
  }

  /** Like `close`, after the statements that the application has not awaited. Otherwise a part of its work would commit. */
  async finish(): Promise<string | undefined> {
    this.#isFinishing = true;
    while (this.#running.size > 0) {
      await Promise.allSettled(this.#running);
      // Lets the caller send its next statement, as `Outbox.add` does.
      await setImmediate();
    }
    return this.close();
  }

  #member(name: string | symbol): unknown {
    const member = this.#raw[name];
    if (typeof member !== "function" || name === "constructor") return member;
    if (name === "query" || name === "execute") return (...values: unknown[]) => this.#call(name, values);
    const statement = STATEMENTS.get(String(name));
    if (statement) return (...values: unknown[]) => this.#call("query", [statement, ...values]);
    return (...values: unknown[]) => {
      // The symbols are those of `await using`.
      if (OWNERS_METHODS.includes(String(name)) || (typeof name === "symbol" && /dispose/i.test(String(name)))) {
        throw new Error(`${this.owner}: do not call ${String(name)}: the end of the transaction releases the connection`);
      }
      return member.apply(this.#raw, values);
    };
  }

  /** Knex passes a callback, other callers expect a promise. */
  #call(method: string, values: unknown[]): unknown {
    // A cursor or a stream of `pg`.
    if (hasMethod(values[0], "submit")) {
      this.#checkOpen();
      return this.#raw[method]!(...values);
    }
    const callback = values.at(-1);
    if (typeof callback !== "function") return this.#track(method, values);
    void this.#track(method, values.slice(0, -1)).then(
      (result) => callback(null, ...(this.#isMysql ? (result as unknown[]) : [result])),
      (error: unknown) => callback(error),
    );
    return undefined;
  }

  async #track(method: string, values: unknown[]): Promise<unknown> {
    const running = this.#run(method, values);
    this.#running.add(running);
    try {
      return await running;
    } catch (error) {
      if (this.#isFinishing) this.#fault ??= `a statement that was not awaited has failed: ${messageOf(error)}`;
      throw error;
    } finally {
      this.#running.delete(running);
    }
  }

  async #run(method: string, values: unknown[]): Promise<unknown> {
    this.#checkOpen();
    const statement = values[0] as string | { text?: string; sql?: string };
    const control = controlOf(typeof statement === "string" ? statement : (statement.text ?? statement.sql ?? ""));
    if (!control) return this.#raw[method]!(...values);
    // PostgreSQL accepts a BEGIN within a transaction and applies its options, so programs may send one without a COMMIT.
    // Knex and Drizzle pass objects, not strings.
    const isPlainPostgres = typeof statement === "string" && !this.#isMysql;
    if (control === "unsupported") {
      if (isPlainPostgres && !this.#isNested && BEGIN_WITH_OPTIONS.test(statement)) return this.#raw.query!(statement);
      this.#fail("a nested transaction is a savepoint: send BEGIN, COMMIT and ROLLBACK alone and without options");
    }
    if (control === "begin") {
      // With two at a time, the rollback of one would undo work of the other.
      if (this.#isNested) this.#fail("a nested transaction is already open: await it, or nest the next one through it");
      this.#isNested = true;
      this.#mayStayNested = isPlainPostgres;
      return this.#raw.query!(SAVEPOINT);
    }
    if (!this.#isNested) {
      if (control === "commit") this.#fail("COMMIT without a plain BEGIN: the application must not end the transaction");
      this.#fault ??= "the application rolled the transaction back itself";
      // A real ROLLBACK would let later statements commit one by one.
      return this.#raw.query!("SELECT 1");
    }
    const statements = [...(control === "rollback" ? [`ROLLBACK TO ${SAVEPOINT}`] : []), `RELEASE ${SAVEPOINT}`];
    let result: unknown;
    for (const sql of statements) {
      this.#checkOpen();
      result = await this.#raw.query!(sql);
    }
    this.#isNested = false;
    return result;
  }

  #checkOpen(): void {
    if (!this.#isOpen) throw new Error(`${this.owner}: the transaction has ended, so the session has too`);
  }

  #fail(fault: string): never {
    this.#fault ??= fault;
    throw new Error(`${this.owner}: ${fault}`);
  }
}
