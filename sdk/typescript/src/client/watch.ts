/**
 * Watching transactions. A watch survives the loss of nodes.
 *
 *     node 2 ── 17 18 ✗        the stream breaks, or nothing arrives
 *     node 3 ───── 18 21 22 ─▶ the watch resumes after the last complete index, and drops repeated events
 */

import { setTimeout as sleep } from "node:timers/promises";
import type * as grpc from "@grpc/grpc-js";
import {
  type Decision, type Outcome, type Reason, type Settlement, type TransactionStatus, errorDetail, method, readDecision, xidBytes,
  xidText,
} from "../rpc/api.js";
import { type Caller, Refused, Unknown, classify, failureText, isRetry, pauseMs, within } from "../rpc/call.js";

/** A node sends at least a mark every second. */
const EVENT_TIMEOUT_MS = 2000;
const MAX_EXTRA_MS = 6000;

/** Which events to watch: those that match all filters that are set. */
export interface WatchQuery {
  /** The log index after which to start, for example `lastIndex` of an earlier watch. Default: start with new events. */
  after?: number;
  /** Only this transaction. */
  xid?: string;
  /** Only transactions with a branch at this resource, and of their branches only those there. */
  resource?: string;
  /** Only decisions with this outcome. */
  outcome?: Outcome;
}

/** An event of a watch. */
export type WatchEvent = Transition | Gap | Mark;

/** What has changed in a transaction. See `Transition.Step` in verdict.proto. */
export type Step = "BEGUN" | "VOTING" | "DELEGATED" | "REFUSED" | "DECIDED" | "SETTLED" | "PROMISE_BROKEN" | "ENDED";

/** A change of a transaction. */
export interface Transition {
  kind: "transition";
  /** The index in the cluster's log. Several transitions may have the same one. */
  index: number;
  /** The number of the transition among those with the same index, from 1. Filtered ones are counted, too. */
  number: number;
  /** When it happened, in milliseconds since the epoch. */
  atMs: number;
  xid: string;
  step: Step;
  saga: boolean;
  /** Those of the transaction's branches known at that time. For a change of one branch, only its resource. */
  resources: string[];
  /** The number of the branch, with `DELEGATED`, `REFUSED`, `SETTLED` and `PROMISE_BROKEN`. */
  branch?: number;
  /** The outcome, with `DECIDED`. */
  decision?: Decision;
  /** How the branch ended, with `SETTLED`. */
  settlement?: Settlement;
}

/** The events from index `first` to `last` are no longer available. Some of those at `first` may have been delivered. */
export interface Gap {
  kind: "gap";
  first: number;
  last: number;
}

/** All events up to this index were delivered. Without `after`, the first event is a mark. */
export interface Mark {
  kind: "mark";
  index: number;
}

interface Message {
  index: number;
  number: number;
  more: boolean;
  transition?: {
    step: Step; xid: Buffer; atMs: number; resources: string[]; branch: number; outcome: TransactionStatus["outcome"];
    reason: Reason | null; settlement: Settlement | "SETTLEMENT_UNSPECIFIED"; saga: boolean;
  };
  gap?: { first: number };
  mark?: object;
}

/**
 * Events of transactions, in the order of the log. `for await` does not end by itself, and gets no transition twice.
 *
 * It throws `Unknown` if no node was reachable until the client's deadline, and `Refused` with `OVERLOADED` if none can take
 * another watch. Then, and after a `break`, another `for await` over the same watch goes on where it was.
 */
export class Watch implements AsyncIterable<WatchEvent> {
  readonly #caller: Caller;
  readonly #filter: object;
  /** All events up to this index were delivered, */
  #index: number | undefined;
  /** and of the next index, all transitions up to this number. */
  #number = 0;
  #node: string;
  /** Failures since the last new event. */
  #failures = 0;
  /** When the first attempt failed since a node last sent anything. */
  #failingSince: number | undefined;

  /** @internal */
  constructor(caller: Caller, { after, xid, resource, outcome }: WatchQuery) {
    this.#caller = caller;
    this.#node = caller.nodeAfter(undefined);
    this.#index = after;
    this.#filter = { xid: xid && xidBytes(xid), resource, outcome };
  }

  /** The last log index whose events were all delivered. To resume later, pass it as `after`. */
  get lastIndex(): number | undefined {
    return this.#index;
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<WatchEvent, void, void> {
    for (;;) {
      let stream: grpc.ClientReadableStream<Message> | undefined;
      try {
        stream = await this.#open();
        const messages = stream[Symbol.asyncIterator]();
        const late = () => {
          throw new Error(`the node sent nothing for ${EVENT_TIMEOUT_MS} ms`);
        };
        for (;;) {
          const { value, done } = await within(this.#readTimeoutMs(), messages.next(), late);
          if (done) throw new Error("the node ended the stream");
          this.#caller.refreshMembers(this.#node);
          const event = this.#accept(value);
          if (event) yield event;
        }
      } catch (error) {
        await this.#moveOn(error as grpc.ServiceError);
      } finally {
        stream?.cancel();
      }
    }
  }

  /** Grows while one node after the other fails: the cluster may be merely slow. */
  #readTimeoutMs(): number {
    const waited = this.#failingSince === undefined ? 0 : performance.now() - this.#failingSince;
    return EVENT_TIMEOUT_MS + Math.max(0, Math.min(waited, this.#caller.deadlineMs - waited, MAX_EXTRA_MS));
  }

  async #open(): Promise<grpc.ClientReadableStream<Message>> {
    const connection = await this.#caller.connection(this.#node);
    const { path, requestSerialize, responseDeserialize } = method<Message>("Transactions/Watch");
    const request = { filter: this.#filter, afterIndex: this.#index };
    const metadata = this.#caller.metadata();
    const stream = connection.makeServerStreamRequest(path, requestSerialize, responseDeserialize, request, metadata);
    stream.on("metadata", (headers: grpc.Metadata) => this.#caller.learn(headers));
    // The iterator reports errors while it waits. The one after `cancel` has no other listener.
    return stream.on("error", () => undefined);
  }

  /** Selects the next node after a pause. Throws if no node was reachable until the deadline, or if the query is refused. */
  async #moveOn(error: grpc.ServiceError): Promise<void> {
    const next = classify(error.code, errorDetail(error)?.code ?? 0);
    const text = failureText(error);
    if (!isRetry(next)) throw new Refused(next, text);
    const node = this.#node;
    this.#caller.learnFromError(error);
    this.#node = this.#caller.nodeAfter(node);
    const pause = pauseMs(this.#failures++, 0);
    this.#failingSince ??= performance.now();
    const waited = performance.now() - this.#failingSince;
    if (waited + pause >= this.#caller.deadlineMs) {
      this.#failingSince = undefined;
      if (next === "RETRY_LATER") throw new Refused("OVERLOADED", text);
      throw new Unknown(`no node was reachable for ${Math.round(waited)} ms; last error: ${node}: ${text}`);
    }
    await sleep(pause);
  }

  /** Records an event as delivered. Returns undefined if it was delivered before, or if this version does not know it. */
  #accept({ index, number, more, transition, gap, mark }: Message): WatchEvent | undefined {
    this.#failingSince = undefined;
    const seen = this.#index ?? 0;
    if (this.#index !== undefined && index <= seen) return undefined;
    let event: WatchEvent | undefined;
    if (mark) event = { kind: "mark", index };
    else if (gap) event = { kind: "gap", first: Math.max(gap.first, seen + 1), last: index };
    else if (transition && (index > seen + 1 || number > this.#number)) event = readTransition(index, number, transition);
    if (event || !more) [this.#index, this.#number] = more ? [index - 1, number] : [index, 0];
    if (event) this.#failures = 0;
    return event;
  }
}

function readTransition(index: number, number: number, message: NonNullable<Message["transition"]>): Transition {
  const { step, atMs, saga, resources, branch, outcome, settlement } = message;
  return {
    kind: "transition", index, number, atMs, xid: xidText(message.xid), step, saga, resources,
    ...(branch && { branch }),
    ...(outcome !== "OUTCOME_UNSPECIFIED" && { decision: readDecision(message) }),
    ...(settlement !== "SETTLEMENT_UNSPECIFIED" && { settlement }),
  };
}
