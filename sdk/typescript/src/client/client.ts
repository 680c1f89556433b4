/** The client of a cluster. */

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { checkOptions, isPlainObject } from "../core/options.js";
import { checkText, diagnostic } from "../core/report.js";
import { DatabaseCheck } from "../db/database-check.js";
import { checkIsolationLevel } from "../guards/modes.js";
import {
  type Decision, type Message, type Status, type TransactionStatus, markedXid, newXid, readDecision, readStatus, xidBytes, xidRandom,
} from "../rpc/api.js";
import { Caller, type ConnectionOptions, Refused, hasOutcome } from "../rpc/call.js";
import type { OwnXid } from "../rpc/dating.js";
import { Hold } from "../rpc/holds.js";
import { SagaMessage } from "../saga/message.js";
import { SagaHandle, type SagaStatus } from "../saga/saga-handle.js";
import { Saga, type SagaOptions } from "../saga/saga.js";
import { currentTransaction, runInScope } from "../services/context.js";
import { findTransaction } from "../services/incoming.js";
import { Aborted } from "../transaction/aborted.js";
import { Transaction, type TransactionOptions } from "../transaction/transaction.js";
import { Watch, type WatchQuery } from "./watch.js";

/** A session, as one instance of a program has opened it. */
export interface Session {
  name: string;
  epoch: number;
}

export interface AtomicOptions extends TransactionOptions {
  /** At most one transaction commits for this key, as with `beginOnce`. Otherwise `atomic` throws `Existing`. */
  key?: string;
  /** The cluster aborts the transaction if no commit is requested within this time. */
  timeoutMs?: number;
}

export interface RetryOptions extends AtomicOptions {
  /** How often the function runs at most. Default: 10. */
  attempts?: number;
  /** Limits all attempts together. Each gets the smaller of `timeoutMs` and the time that is left, and none begins afterwards. */
  totalTimeoutMs?: number;
}

const TRANSACTION_OPTIONS = ["voteTimeoutMs", "session", "independent", "isolationLevel"];
const ATOMIC_OPTIONS = [...TRANSACTION_OPTIONS, "key", "timeoutMs"];
const DEFAULT_ATTEMPTS = 10;
const FIRST_PAUSE_MS = 10;
const MAX_PAUSE_MS = 1000;

/** Such a transaction would commit even if the one around it aborts. */
function requireIndependence({ independent }: TransactionOptions): void {
  if (independent || !currentTransaction()) return;
  throw new Error("this call cannot join the current transaction: use atomic to join it, or pass { independent: true }");
}

/** Which open transactions to list. All that is set must match. */
export interface ListFilter {
  /** Only those with a branch in doubt. */
  inDoubt?: boolean;
  olderThanMs?: number;
  sagas?: boolean;
  /** Only those whose outcome some branch has not acknowledged a minute after the decision. */
  stuck?: boolean;
}

/**
 * A client of a cluster. Make one for the whole program.
 *
 * Each call is repeated, at another node if necessary, until it has an answer or its deadline has passed.
 */
export class Client {
  /** @internal */
  readonly caller: Caller;
  /** @internal */
  readonly databases: DatabaseCheck;
  #clusterId?: string;
  readonly #background = new Set<Promise<unknown>>();

  constructor(options: ConnectionOptions = {}) {
    this.caller = new Caller(options);
    this.databases = new DatabaseCheck(this.caller);
  }

  /** Makes a transaction. Nothing is sent before the first call that needs the cluster. */
  transaction(options: TransactionOptions = {}): Transaction {
    checkOptions(options, TRANSACTION_OPTIONS);
    requireIndependence(options);
    return this.#newTransaction(options);
  }

  #newTransaction(options: TransactionOptions): Transaction {
    checkIsolationLevel(options.isolationLevel);
    const { holds, xidClock } = this.caller;
    if (!holds.start()) return new Transaction(this, newXid(xidClock.nowMs()), options);
    const xid = markedXid(xidClock.nowMs(), xidRandom(7));
    return new Transaction(this, xid, options, new Hold(holds, xid));
  }

  /**
   * Like `run`, but returns what the function returns, and throws `Aborted` unless the transaction commits.
   *
   * Within another transaction, or a request that has joined one, the function works in that transaction. If it throws, that one
   * aborts, even if the error is caught.
   */
  async atomic<T>(work: (transaction: Transaction) => T | PromiseLike<T>, options: AtomicOptions = {}): Promise<T> {
    checkOptions(options, ATOMIC_OPTIONS);
    const { key, ...rest } = options;
    const outer = options.independent ? undefined : findTransaction(this);
    if (outer) return outer.runJoined(this, work, options);
    if (key === "") throw new Refused("INVALID", "the key is empty, so it would not prevent a second commit");
    const transaction = key !== undefined || rest.timeoutMs ? await this.beginOnce(key ?? "", rest) : this.#newTransaction(rest);
    let value!: T;
    const decision = await this.#runIn(transaction, async () => void (value = await work(transaction)));
    if (!decision.committed) throw new Aborted(transaction.id, decision);
    return value;
  }

  /**
   * Like `atomic`, but after a deadlock, a conflict in a database, a lost connection of a branch or another retryable abort, it runs
   * the function again in a new transaction. It never repeats a transaction that may have committed. The function's other effects must
   * be safe to repeat.
   */
  async retrying<T>(work: (transaction: Transaction) => T | PromiseLike<T>, options: RetryOptions = {}): Promise<T> {
    checkOptions(options, [...ATOMIC_OPTIONS, "attempts", "totalTimeoutMs"]);
    const { attempts = DEFAULT_ATTEMPTS, totalTimeoutMs = Infinity, ...ofAttempt } = options;
    if (!(attempts >= 1) || Math.floor(attempts) !== attempts) {
      throw new RangeError(`attempts must be a whole number of at least 1, not ${attempts}`);
    }
    if (!(totalTimeoutMs > 0)) throw new RangeError(`totalTimeoutMs must be above 0, not ${totalTimeoutMs}`);
    // Only the outermost transaction can run again.
    if (currentTransaction() && !options.independent) return this.atomic(work, ofAttempt);
    const deadline = performance.now() + totalTimeoutMs;
    for (let attempt = 1, leftMs = totalTimeoutMs; ; attempt++) {
      const timeoutMs = leftMs === Infinity ? options.timeoutMs : Math.min(options.timeoutMs || Infinity, Math.ceil(leftMs));
      let begun: Transaction | undefined;
      try {
        return await this.atomic(async (transaction) => {
          const value = await work((begun = transaction));
          // Within the commit, the error of a hook would become an abort.
          await transaction.runHooksBeforeCommit();
          return value;
        }, { ...ofAttempt, timeoutMs });
      } catch (error) {
        const mayRepeat = begun ? begun.mayRepeatAfter(error) : error instanceof Aborted && error.decision.retryable;
        const pauseMs = Math.random() * Math.min(MAX_PAUSE_MS, FIRST_PAUSE_MS * 2 ** attempt);
        if (!mayRepeat || attempt >= attempts || performance.now() + pauseMs >= deadline) throw error;
        await sleep(pauseMs);
        leftMs = deadline - performance.now();
        if (leftMs <= 0) throw error;
      }
    }
  }

  /**
   * Runs a function in a transaction, and commits it at the end. If the function throws, the transaction is rolled back, and
   * the error is thrown again. If the cluster has caused it, as in a deadlock, it becomes the cause of an `Aborted`.
   * Within the function, `currentTransaction` returns the transaction.
   */
  async run(work: (transaction: Transaction) => unknown, options: TransactionOptions = {}): Promise<Decision> {
    return this.#runIn(this.transaction(options), work);
  }

  async #runIn(transaction: Transaction, work: (transaction: Transaction) => unknown): Promise<Decision> {
    // Reading `xid` and making a call's context cannot wait for the date.
    if (transaction.needsDate) await this.caller.learnDate();
    try {
      // A query of an ORM may start only when it is awaited, which has to happen in the transaction.
      await runInScope(transaction, async () => void (await work(transaction)));
    } catch (error) {
      throw await transaction.fail(error);
    }
    return transaction.decision ?? transaction.finish();
  }

  /**
   * Begins a transaction that is the only one under this key, such as an order number. At most one transaction commits for
   * a key; after a rollback the key is free again. Throws `Existing` if another one works under the key or has committed.
   */
  async beginOnce(key: string, options: TransactionOptions & { timeoutMs?: number } = {}): Promise<Transaction> {
    checkOptions(options, [...TRANSACTION_OPTIONS, "timeoutMs"]);
    requireIndependence(options);
    const first = await this.#begin(key, options);
    const transaction = first.work.own.abort ? await this.#begin(key, options) : first;
    const { abort } = transaction.work.own;
    if (abort) throw new Aborted(transaction.id, readDecision(abort));
    return transaction;
  }

  async #begin(key: string, options: AtomicOptions): Promise<Transaction> {
    const transaction = this.#newTransaction(options);
    await transaction.begin(checkText("the key", String(key ?? "")), options.timeoutMs);
    return transaction;
  }

  /**
   * Opens a session, and makes this instance the only one that can work in it: what earlier instances had begun, but not
   * asked to commit, is aborted, and their later calls are refused with `FENCED`. Pass it to `transaction`, `run` or
   * `beginOnce`.
   */
  async openSession(name: string): Promise<Session> {
    const request = { name: checkText("the name", String(name ?? "")), instance: randomBytes(16) };
    const { epoch } = await this.caller.call<{ epoch: number }>("Sessions/Open", request);
    return { name, epoch };
  }

  /** Makes a saga. With a key it runs once: a repeated call gets the outcome of the first one. */
  saga(key = "", options: SagaOptions = {}): Saga {
    if (isPlainObject(key)) throw new TypeError("the first argument of saga is its key, and the second has the options");
    checkOptions(options, ["timeLimitMs", "undoAtOnce", "keepAborted"]);
    return new Saga(this, checkText("the key", String(key ?? "")), options);
  }

  /**
   * Makes a message that is sent, once for its key, if a local transaction commits within the time limit. `sender` is the resource
   * of a branch table in that database.
   */
  message(key: string, sender: string, options: Pick<SagaOptions, "timeLimitMs"> = {}): SagaMessage {
    return new SagaMessage(this, checkText("the key", key), sender, options.timeLimitMs);
  }

  /** Finds a saga by the key that it holds, or by its xid. Otherwise throws `Refused` with `UNKNOWN_TRANSACTION` or `EXPIRED`. */
  async findSaga(saga: string | { xid: string }): Promise<SagaHandle> {
    const request = typeof saga === "object" ? { xid: xidBytes(saga.xid) } : { key: checkText("the key", String(saga)) };
    return new SagaHandle(this, (await this.caller.call<SagaStatus>("Sagas/Find", request)).transaction);
  }

  /** Looks a transaction up. */
  async get(xid: string): Promise<Status> {
    return readStatus(await this.caller.call("Transactions/Get", { xid: xidBytes(xid) }));
  }

  /** Lists open transactions, the oldest first. */
  async *list(filter: ListFilter = {}): AsyncGenerator<Status, void, void> {
    type Page = { transactions: TransactionStatus[]; more: boolean };
    let [afterXid, more]: [Buffer | undefined, boolean] = [undefined, true];
    while (more) {
      const page: Page = await this.caller.call<Page>("Transactions/List", { ...filter, afterXid });
      yield* page.transactions.map(readStatus);
      afterXid = page.transactions.at(-1)?.xid;
      more = page.more && afterXid !== undefined;
    }
  }

  /** Watches transactions. The first event that is read connects to a node. */
  watch(query: WatchQuery = {}): Watch {
    return new Watch(this.caller, query);
  }

  /** Aborts a transaction or a saga, unless it has committed. Returns the recorded outcome. */
  rollback(xid: string, reason?: string): Promise<Decision>;
  /** @internal */
  rollback(xid: string, reason: string, own: OwnXid): Promise<Decision>;
  async rollback(xid: string, reason = "", own?: OwnXid): Promise<Decision> {
    const request = { xid: xidBytes(xid), reason: diagnostic(reason) };
    return readDecision(await this.caller.call("Transactions/Rollback", request, 0, hasOutcome, undefined, own));
  }

  /** Closes the connections, after the reports about settled branches are sent. */
  async close(): Promise<void> {
    await Promise.all(this.#background);
    this.caller.close();
  }

  /**
   * The cluster's id, as 32 hexadecimal digits. Waits until the called node has joined the cluster.
   * @internal
   */
  async clusterId(): Promise<string> {
    const hasJoined = (reply: { cluster: Buffer }) => reply.cluster.length > 0;
    this.#clusterId ??= (await this.caller.call("Operator/ClusterStatus", {}, 0, hasJoined)).cluster.toString("hex");
    return this.#clusterId;
  }

  /**
   * Registers a branch. Returns its credential.
   * @internal
   */
  async enlist(xid: string, branch: { number: number; resource: string; payload: Buffer }, own?: OwnXid): Promise<Buffer | undefined> {
    const request = { xid: xidBytes(xid), branches: [branch] };
    const reply = await this.caller.call<TransactionStatus>("Transactions/Enlist", request, 0, undefined, undefined, own);
    if (own?.abort) throw new Aborted(xid, readDecision(reply));
    return reply.credentials.find(({ number }) => number === branch.number)?.credential;
  }

  /**
   * Sends a call whose loss is harmless, without waiting for the reply.
   * @internal
   */
  send(path: string, request: Message): void {
    const done: Promise<unknown> = this.caller.call(path, request).catch(() => undefined);
    this.#background.add(done);
    void done.then(() => this.#background.delete(done));
  }
}
