/** Statements that PostgreSQL plans once for each session. They are prepared in SQL, so that several fit into one message. */

import { createHash } from "node:crypto";
import { processIdOf } from "../adapters/drivers/pg.js";
import { type PoolConnection, isServerError } from "../db/postgres-types.js";

/** Each returns SQL that runs the statement with these literals for `$1`, `$2` … */
export type Statements<Name extends string> = Record<Name, (...literals: (string | number)[]) => string>;

const NO_SUCH_STATEMENT = "26000";

export function isLostStatement(error: unknown): boolean {
  return isServerError(error) && error.code === NO_SUCH_STATEMENT && error.message.includes("verdict_");
}

export function byteaLiteral(bytes: Uint8Array | undefined): string {
  return bytes ? `E'\\\\x${Buffer.from(bytes).toString("hex")}'` : "NULL";
}

export class PreparedStatements<Name extends string> {
  readonly #texts = new Map<string, string>();
  readonly #plain = {} as Statements<Name>;
  readonly #prepared = {} as Statements<Name>;
  #sessions: WeakMap<object, Statements<Name>> | undefined = new WeakMap();

  constructor(texts: Record<Name, string>) {
    for (const [key, text] of Object.entries(texts) as [Name, string][]) {
      const name = `verdict_${createHash("sha256").update(text).digest("hex").slice(0, 24)}`;
      this.#texts.set(name, text);
      this.#plain[key] = (...literals) => text.replace(/"[^"]*"|\$(\d+)/g, (token, at?: string) => (at ? String(literals[+at - 1]) : token));
      this.#prepared[key] = (...literals) => `EXECUTE ${name}${literals.length > 0 ? `(${literals.join(", ")})` : ""}`;
    }
  }

  /** Call it outside a transaction. */
  async on(connection: PoolConnection): Promise<Statements<Name>> {
    const processId = processIdOf(connection);
    if (!this.#sessions || !processId) return this.#plain;
    const statements = this.#sessions.get(connection) ?? (await this.#prepare(connection, processId));
    this.#sessions?.set(connection, statements);
    return statements;
  }

  /** For a pool whose sessions lose their statements, as with DISCARD ALL. */
  disable(): void {
    this.#sessions = undefined;
  }

  async #prepare(connection: PoolConnection, processId: number): Promise<Statements<Name>> {
    const { rows } = await connection.query("SELECT pg_backend_pid()::text AS id, string_agg(name, ' ') AS names FROM pg_prepared_statements");
    // A pooler has ids of its own, and may use another session for the next transaction.
    if (rows[0].id !== String(processId)) return this.#plain;
    const missing = [...this.#texts].filter(([name]) => !rows[0].names?.includes(name));
    if (missing.length > 0) await connection.query(missing.map(([name, text]) => `PREPARE ${name} AS ${text}`).join("; "));
    return this.#prepared;
  }
}
