/** The inbox: what a consumer has applied, written in the transaction of the effect. */

import { types } from "node:util";
import { type PoolRule, runWith } from "../adapters/adapt.js";
import { type Work, waitForHandler } from "../core/work.js";
import { type AnyDatabase, type AsyncDatabase, type Returned, type SqliteDatabase, isSqlite } from "../db/driver.js";
import { checkTransaction } from "../db/open-transaction.js";
import type { Event } from "./events.js";
import { type Applied, applyEvent, applyParked, recordState } from "./inbox-order.js";
import { InboxTables, ORDERS, type Order } from "./inbox-tables.js";
import { requireAwait } from "./inbox-watch.js";

const DANGER = "a failure would lose the event";

/** For how long an event can come again. An inbox remembers events for the sum. */
export interface InboxWindow {
  /** The longest time between the first and the last attempt to deliver an event. */
  retriesMs: number;
  /** The longest time in which the consumer or the broker is down. */
  outageMs: number;
  /** The greatest age at which dead letters are published again. */
  redriveMs: number;
  /** The greatest age from which events are read again on purpose. */
  replayMs: number;
}

/** An inbox does not see how a transaction ends: an event that is rolled back and comes again counts as applied twice. */
export interface InboxCounts {
  /** Events that a handler has accepted, or that were new to `once`, `newer`, `newerEvent` or `beginEffect`. */
  applied: number;
  /** Events that were known already, or outdated by a later version. */
  repeated: number;
}

/** How far an effect outside the database has got. `interrupted`: a consumer has begun it, and died or is still at work. */
export type Effect = "new" | "interrupted" | "finished";

/** Applies an event in `db`. Throws `Refusal` to have its changes undone and the event parked. */
export type EventHandler<Database> = (db: Database, event: Event) => unknown;

/**
 * What a consumer has applied, in the database that it changes. Acknowledge a message after the commit, whatever a method has
 * returned. Roll back if one throws. A check that is not awaited fails the commit. With SQLite all methods are synchronous.
 */
export class Inbox {
  private readonly windowUs: bigint | undefined;
  private readonly counted: InboxCounts = { applied: 0, repeated: 0 };
  readonly #permitted = new Set<string>();

  /** `consumer` is the consumer's name: each has an inbox of its own. `clean` needs the `window`. */
  constructor(
    private readonly consumer: string,
    window?: InboxWindow,
  ) {
    if (window === undefined) return;
    this.windowUs = 0n;
    for (const name of ["retriesMs", "outageMs", "redriveMs", "replayMs"] as const) {
      if (!(window[name] >= 0)) throw new RangeError(`the window needs ${name}, 0 or more`);
      this.windowUs += exactInteger(name, window[name]) * 1000n;
    }
  }

  /** Records that the transaction of `db` applies an event. False if one has done so before: then skip the event. */
  once(db: AsyncDatabase, event: Event): Promise<boolean>;
  once(db: SqliteDatabase, event: Event): boolean;
  once(db: AnyDatabase, event: Event): Promise<boolean> | boolean {
    return this.#check("once", db, "refuse", function* (tables, counts) {
      const transaction = checkTransaction(tables.db, DANGER);
      const isNew = yield* tables.remember(event, true, transaction.condition);
      yield* transaction.require();
      counts[isNew ? "applied" : "repeated"] += 1;
      return isNew;
    });
  }

  /** False if this version of the key, or a later one, was applied. Only `newerEvent` notices a producer that went back. */
  newer<Database extends AnyDatabase>(db: Database, key: string, version: number | bigint): Returned<Database, boolean> {
    return this.#check("newer", db, "refuse", function* (tables, counts) {
      const exact = exactInteger("the version", version);
      yield* checkTransaction(tables.db, DANGER).require();
      yield* tables.lockKey(key, exact - 1n);
      return yield* count(counts, tables.raiseVersion(key, exact));
    });
  }

  /**
   * For events that hold the whole state. False if a later state or this one was applied: then skip it. The higher version is
   * the later state, and an event without one has version 0. If a producer went back, it is the event that was written later.
   */
  newerEvent<Database extends AnyDatabase>(db: Database, event: Event): Returned<Database, boolean> {
    return this.#check("newerEvent", db, "refuse", function* (tables, counts) {
      yield* checkTransaction(tables.db, DANGER).require();
      return yield* count(counts, recordState(tables, event));
    });
  }

  /** Applies an event with `handler`, once and in this order. The handler also gets parked events that waited for this one. */
  apply<Database extends AnyDatabase>(
    db: Database, event: Event, order: Order, handler: EventHandler<Database>,
  ): Returned<Database, Applied> {
    return this.#check("apply", db, "refuse", function* (tables, counts) {
      if (!ORDERS.includes(order)) throw new TypeError(`the order must be one of ${ORDERS.join(", ")}`);
      checkHandler(db, handler);
      yield* checkTransaction(tables.db, DANGER).require();
      const applied = yield* applyEvent(tables, event, order, countingHandler(counts, db, handler));
      if (applied === "before") counts.repeated += 1;
      return applied;
    });
  }

  /**
   * Applies the events that `verdict inbox redrive` or `skip` has released, and those that they held back. Returns their
   * number. Call it from time to time, in a transaction of its own.
   */
  applyReleased<Database extends AnyDatabase>(db: Database, handler: EventHandler<Database>): Returned<Database, number> {
    return this.#check("applyReleased", db, "refuse", function* (tables, counts) {
      checkHandler(db, handler);
      yield* checkTransaction(tables.db, DANGER).require();
      const handle = countingHandler(counts, db, handler);
      let applied = 0;
      for (const key of yield* tables.releasedKeys()) {
        applied += yield* applyParked(tables, key, yield* tables.lockKey(key), handle);
      }
      return applied;
    });
  }

  /** Records that an effect outside the database begins, such as a payment. Commit before you cause it. */
  beginEffect<Database extends AnyDatabase>(db: Database, event: Event): Returned<Database, Effect> {
    return this.#check("beginEffect", db, "accept", function* (tables, counts): Work<Effect> {
      if (yield* count(counts, tables.remember(event, false))) return "new";
      return (yield* tables.isFinished(event)) ? "finished" : "interrupted";
    });
  }

  /** Records that an effect outside the database is known to have happened. */
  finishEffect<Database extends AnyDatabase>(db: Database, event: Event): Returned<Database, void> {
    return this.#run(db, "accept", (tables) => tables.finish(event));
  }

  /** The position up to which the consumer has applied a log, such as an offset in Kafka. 0 at first. */
  position<Database extends AnyDatabase>(db: Database, log: string): Returned<Database, bigint> {
    return this.#run(db, "accept", (tables) => tables.position(log));
  }

  /** Moves the position of a log. False if another consumer has moved it: then roll back, and read on from the new one. */
  advance<Database extends AnyDatabase>(
    db: Database, log: string, from: number | bigint, to: number | bigint,
  ): Returned<Database, boolean> {
    return this.#check("advance", db, "refuse", function* (tables) {
      const [start, end] = [exactInteger("from", from), exactInteger("to", to)];
      yield* checkTransaction(tables.db, DANGER).require();
      return yield* tables.advance(log, start, end);
    });
  }

  /**
   * Forgets events that were written longer than the window before the newest applied one, and returns their number. So a
   * consumer that was down forgets nothing before it has caught up. Call it from time to time.
   */
  clean<Database extends AnyDatabase>(db: Database): Returned<Database, number> {
    const { windowUs } = this;
    if (windowUs === undefined) throw new TypeError("clean needs a window: pass it as the second argument of new Inbox");
    return this.#run(db, "accept", (tables) => tables.clean(windowUs));
  }

  /** What this object has counted, also in transactions that were rolled back. */
  counts(): InboxCounts {
    return { ...this.counted };
  }

  /** The counts in Prometheus's text format. Those of one consumer are added up. */
  static metrics(inboxes: readonly Inbox[]): string {
    let text = "";
    for (const name of ["applied", "repeated"] as const) {
      const sums = new Map<string, number>();
      for (const { consumer, counted } of inboxes) sums.set(consumer, (sums.get(consumer) ?? 0) + counted[name]);
      text += `# TYPE verdict_inbox_${name}_total counter\n`;
      for (const [consumer, sum] of sums) {
        const label = consumer.replace(/["\\]/g, "\\$&").replaceAll("\n", "\\n");
        text += `verdict_inbox_${name}_total{consumer="${label}"} ${sum}\n`;
      }
    }
    return text;
  }

  /** Runs a method whose result decides what the transaction may do. */
  #check<Database, T>(
    name: string, db: Database, pools: PoolRule, work: (tables: InboxTables, counts: InboxCounts) => Work<T>,
  ): Returned<Database, T> {
    const result = this.#run(db, pools, work);
    return (result instanceof Promise ? requireAwait(db, name, result) : result) as Returned<Database, T>;
  }

  #run<Database, T>(
    db: Database, pools: PoolRule, work: (tables: InboxTables, counts: InboxCounts) => Work<T>,
  ): Returned<Database, T> {
    return runWith(db, pools, (adapter) => work(new InboxTables(adapter, this.consumer, this.#permitted), this.counted));
  }
}

function* count(counts: InboxCounts, check: Work<boolean>): Work<boolean> {
  const isNew = yield* check;
  counts[isNew ? "applied" : "repeated"] += 1;
  return isNew;
}

function countingHandler<Database>(counts: InboxCounts, db: Database, handler: EventHandler<Database>) {
  return function* (event: Event): Work<void> {
    yield* waitForHandler(handler(db, event));
    counts.applied += 1;
  };
}

function exactInteger(what: string, value: number | bigint): bigint {
  if (typeof value === "bigint" ? BigInt.asIntN(64, value) === value : Number.isSafeInteger(value)) return BigInt(value);
  throw new RangeError(`${what} is ${value}: expected a safe integer, or a bigint of 64 bits`);
}

function checkHandler(db: unknown, handler: unknown): void {
  if (isSqlite(db) && types.isAsyncFunction(handler)) throw new TypeError("with SQLite, the handler must be synchronous");
}
