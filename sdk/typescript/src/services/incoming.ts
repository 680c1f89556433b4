/** A request that works in its caller's transaction, for each transport. */

import type { Client } from "../client/client.js";
import { NeededCalls, WatchedPromise } from "../core/awaited.js";
import { messageOf } from "../core/report.js";
import { Transaction } from "../transaction/transaction.js";
import { Calls } from "./calls.js";
import {
  type HeaderSource, InvalidContext, TransactionContext, type TransactionScope, currentTransaction, ownedBy, readHeader,
} from "./context.js";
import { CALLER, type Votes } from "./votes.js";

const MAX_TIMER_MS = 2 ** 31 - 1;
const NO_CALLER = `the request lacks ${CALLER}, so nobody would commit its work: call with the SDK's interceptor, such as transactionFetch`;
const TOO_LATE = "the request has ended, so its transaction accepts no more work: await it before the reply, or use an independent one";

/** What a caller that reads the votes says of itself. */
interface CallerHeader {
  cluster: string;
  leftMs: number;
}

const requests = new WeakMap<TransactionScope, IncomingCall>();

/** The transaction that the running code works in. Throws in a request that cannot join. */
export function findTransaction(client: Client): Transaction | undefined {
  const scope = currentTransaction();
  return scope instanceof Transaction ? scope : scope && requests.get(scope)?.join(client);
}

export function requestOf(scope: TransactionScope): IncomingCall | undefined {
  return requests.get(scope);
}

export class IncomingCall {
  readonly calls = new Calls();
  readonly #enlists = new NeededCalls();
  readonly #deadline: number;
  #transaction: Transaction | undefined;
  #timer: NodeJS.Timeout | undefined;
  #votes: Promise<Votes> | undefined;
  #hasEnlisted = false;

  private constructor(
    readonly context: TransactionContext,
    private readonly caller: CallerHeader | undefined,
    /** If the middleware has none, that of the first work. */
    public client: Client | undefined,
  ) {
    this.#deadline = performance.now() + (caller?.leftMs ?? Infinity);
    requests.set(ownedBy({ add: (name, enlist, by) => this.#addEnlist(name, enlist, by) }, context), this);
  }

  /** Undefined if the request belongs to no transaction. Throws `InvalidContext`. */
  static read(headers: HeaderSource, client: Client | undefined): IncomingCall | undefined {
    const [context, text] = [TransactionContext.extract(headers), readHeader(headers, CALLER)];
    if (text === undefined) return context && new IncomingCall(context, undefined, client);
    if (!context) throw new InvalidContext("verdict-xid is missing");
    const [, cluster, leftMs] = /^([0-9a-f]{32}) ([1-9]\d{0,12})$/.exec(text) ?? [];
    if (!cluster) throw new InvalidContext(`${CALLER} is not a cluster's id and a timeout`);
    return new IncomingCall(context, { cluster, leftMs: Number(leftMs) }, client);
  }

  get hasWork(): boolean {
    return this.#hasEnlisted || !this.calls.isEmpty || Boolean(this.#transaction?.hasBranches);
  }

  get #leftMs(): number {
    return Math.max(1, Math.floor(this.#deadline - performance.now()));
  }

  /** Whether the handler may run. Otherwise reply with `finish`. */
  async admit(): Promise<boolean> {
    if (this.client) await this.checkCluster(this.client).catch(() => undefined);
    return !this.calls.failure;
  }

  /** The caller's cluster would not find work that belongs to another one. */
  async checkCluster(client: Client): Promise<void> {
    try {
      const cluster = this.caller?.cluster;
      if (cluster && cluster !== (await client.clusterId())) throw new Error(`the service uses another cluster than ${cluster}`);
    } catch (error) {
      this.calls.fail({ text: messageOf(error) });
      throw error;
    }
  }

  /** The header for the service's own calls. */
  callerHeader(): string | undefined {
    return this.caller && `${this.caller.cluster} ${this.#leftMs}`;
  }

  join(client: Client): Transaction {
    this.client ??= client;
    if (this.#transaction) return this.#transaction;
    if (this.#votes) throw new Error(TOO_LATE);
    if (!this.caller) {
      this.calls.fail({ text: NO_CALLER });
      throw new Error(NO_CALLER);
    }
    const transaction = new Transaction(this.client, this.context.xid, {}, undefined, this);
    const expire = () => {
      const text = "the caller's timeout has passed";
      this.calls.fail({ text });
      // The cluster ends the statements of an aborted transaction.
      transaction.rollback(text).catch(() => undefined);
    };
    this.#timer = setTimeout(expire, Math.min(this.#leftMs, MAX_TIMER_MS)).unref();
    return (this.#transaction = transaction);
  }

  #addEnlist(name: string, enlist: () => Promise<void>, client: Client): WatchedPromise<void> {
    if (this.#votes) return WatchedPromise.of(Promise.reject(new Error(TOO_LATE)));
    this.client ??= client;
    this.#hasEnlisted = true;
    return this.#enlists.add(name, WatchedPromise.of(this.checkCluster(client).then(enlist)));
  }

  /** Rolls back unless the work has ended, because nobody waits for the reply. */
  abandon(): void {
    if (this.#votes) return;
    // The caller aborts now. A cancel by the cluster must not hit a connection's next user.
    this.#transaction?.dropConnections();
    void this.finish("the caller has closed the connection");
  }

  /** Prepares the work, or rolls it back for the reason `refusal` or an earlier one. Never throws. */
  finish(refusal?: string): Promise<Votes> {
    return (this.#votes ??= this.#finish(refusal).catch((error: unknown) => ({ kind: "refused", text: messageOf(error) })));
  }

  async #finish(refusal: string | undefined): Promise<Votes> {
    const { calls } = this;
    clearTimeout(this.#timer);
    // A caller that reads no votes may ignore the error, and commit. After a mere error status it may repeat its call.
    const unheard = this.caller ? undefined : calls.close();
    if (unheard) await this.client?.rollback(this.context.xid, unheard.text);
    if (refusal) calls.fail(this.#transaction?.explainRefusal(refusal) ?? { text: refusal });
    this.#enlists.markOverdue();
    if (this.#enlists.isRunning) await this.#enlists.waitForAll();
    if (this.#enlists.fault) calls.fail({ text: this.#enlists.fault });
    const own = (await this.#transaction?.prepareForCaller()) ?? [];
    const failure = calls.close();
    if (!failure) return { kind: "prepared", branches: [...own, ...calls.prepared], receipts: calls.receipts };
    const isConflict = this.#transaction?.isConflict(failure) ?? Boolean(failure.isConflict);
    // If this gets lost, the sweep rolls the branches back.
    if (this.client) await calls.abort(this.client.caller, this.context.xid, failure.text, isConflict).catch(() => undefined);
    const damaged = (this.#transaction?.ends ?? calls.ends).find(({ local }) => local?.damage);
    if (damaged) return { kind: "mixed", text: `in ${damaged.resource} ${damaged.local?.damage}` };
    if (this.#transaction?.mayBePartlyCommitted) return { kind: "mixed", text: failure.text };
    return { kind: isConflict ? "conflict" : "refused", text: failure.text };
  }
}
