/** Messages that are sent if, and only if, a local transaction commits. */

import { runWith } from "../adapters/adapt.js";
import type { Work } from "../core/work.js";
import { State } from "../db/branch-state.js";
import { type Adapter, type AnyDatabase, type Returned, execute, isSqlite } from "../db/driver.js";
import { readStatus, xidBytes } from "../rpc/api.js";
import { hasOutcome } from "../rpc/call.js";
import type { Cluster } from "../rpc/cluster.js";
import { Existing } from "../transaction/existing.js";
import { DEFAULT_TIME_LIMIT_MS, Saga } from "./saga.js";

const INSERT = "INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms) SELECT ?, 1, ?, ?, ?";
const NO_TRANSACTION = "the connection has no transaction: record the message in the one that does the work";

/**
 * After the statements `before`, the condition holds only in a transaction. The database has to check that itself: if the INSERT
 * waited for a reply, a `record` that is not awaited could run after the ROLLBACK.
 */
const IN_TRANSACTION = {
  postgres: {
    before: ["SELECT set_config('verdict.message', 'on', true)"], condition: "WHERE current_setting('verdict.message', true) = 'on'",
  },
  // In autocommit the RELEASE fails, and ROW_COUNT() is -1 after an error.
  mysql: { before: ["SAVEPOINT verdict_message", "RELEASE SAVEPOINT verdict_message"], condition: "FROM DUAL WHERE ROW_COUNT() = 0" },
  sqlite: { before: [], condition: "" },
};

/** Call `prepare`, then `record` in the local transaction, and `send` after its commit or rollback. */
export class SagaMessage {
  readonly #saga: Saga;
  readonly #timeLimitMs: number;
  #recordBy = 0;
  #isPrepared = false;

  /** @internal */
  constructor(client: Cluster, key: string, sender: string, timeLimitMs = 0) {
    this.#timeLimitMs = timeLimitMs || DEFAULT_TIME_LIMIT_MS;
    this.#saga = new Saga(client, key, { timeLimitMs: this.#timeLimitMs }, true);
    this.#saga.pivot(sender, Buffer.alloc(0));
  }

  /** The id of the message's saga. */
  get xid(): string {
    return this.#saga.xid;
  }

  /** Adds a receiver. The payload is its step, which is repeated until it is done. */
  to(resource: string, payload: unknown): this {
    if (this.#recordBy) throw new Error("add all receivers before prepare()");
    this.#saga.retriable(resource, payload, { after: [] });
    return this;
  }

  /** Registers the message. Throws `Existing` if another one has the key: then do not repeat the work. */
  async prepare(): Promise<void> {
    this.#recordBy ||= Date.now() + this.#timeLimitMs;
    const found = readStatus(await this.#saga.send("SUBMITTED", 0));
    if (found.xid !== this.xid) throw new Existing(found);
    this.#isPrepared = true;
  }

  /** Makes the open transaction of `db` decide the message. Its database has the sender's branch table. After an error, roll back. */
  record<Database extends AnyDatabase>(db: Database): Returned<Database, void> {
    if (!this.#isPrepared) throw new Error("the message is not prepared, so it would never be sent: await prepare() first");
    if (isSqlite(db) && !db.inTransaction) throw new Error(NO_TRANSACTION);
    return runWith(db, "refuse", (adapter) => this.#insert(adapter));
  }

  *#insert(db: Adapter): Work<void> {
    const xid = xidBytes(this.xid);
    const { before, condition } = IN_TRANSACTION[db.dialect];
    void Promise.allSettled(before.map(async (sql) => db.run(sql, [])));
    const { changed } = yield* execute(db, `${INSERT} ${condition}`, xid, State.Committed, Buffer.alloc(0), xid.readUIntBE(0, 6));
    if (changed === 0) throw new Error(NO_TRANSACTION);
    // The row that bars a late record is not kept for ever.
    if (Date.now() > this.#recordBy) throw new Error("the time limit of the message has passed: roll back");
  }

  /**
   * Returns whether the local transaction has committed, without waiting for the receivers. Without this call, or after `Unknown`,
   * the cluster finds that out at the time limit.
   */
  async send(): Promise<boolean> {
    return this.#isPrepared && (await this.#saga.send("DECISION", 0, hasOutcome)).outcome === "COMMITTED";
  }
}
