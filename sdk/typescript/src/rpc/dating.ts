/** After a restore, xids from before some time are frozen. Nodes then tell clients which time to give new ones. */

import * as grpc from "@grpc/grpc-js";
import { type TransactionStatus, bornMs, errorDetail, method, xidBytes } from "./api.js";

export const XID_DATE = "verdict-xid-date";
const NOT_RUN = { code: "FROZEN", text: "the cluster was restored from a backup, and this work has not run: run it again", retryable: true };
/** What this package and gRPC say about a call that they have not sent. */
const UNSENT = /^(no connection$|No connection established|Name resolution failed)/;
const ASK_TIMEOUT_MS = 3000;

export function wasUnsent({ code, details = "" }: Partial<grpc.ServiceError>): boolean {
  return code === grpc.status.UNAVAILABLE && UNSENT.test(details);
}

function readOffer(metadata: grpc.Metadata | undefined): { frozenBeforeMs: number; dateMs: number } | null {
  // 14 digits fit into the 48 bits of an xid, also if it is postdated.
  const found = /^(\d{1,14}),(\d{1,14})$/.exec(metadata?.get(XID_DATE).join(",") ?? "");
  return found && { frozenBeforeMs: Number(found[1]), dateMs: Number(found[2]) };
}

/** The time for the new xids of one client. */
export class XidClock {
  /** Until a node has replied, or was asked in vain. */
  mustAsk = true;
  #asking?: Promise<void>;
  #latest?: { dateMs: number; receivedAt: number };

  learn(metadata: grpc.Metadata): void {
    const offer = readOffer(metadata);
    if (offer) this.#latest = { dateMs: offer.dateMs, receivedAt: performance.now() };
    if (offer || metadata.get("verdict-members").length > 0) this.mustAsk = false;
  }

  get hasOffer(): boolean {
    return this.#latest !== undefined;
  }

  /** Asks all nodes once, and waits for the first reply. Never throws. */
  ask(nodes: string[], connect: (node: string) => grpc.Client, metadata: grpc.Metadata, deadlineMs: number): Promise<void> {
    const { path, requestSerialize, responseDeserialize } = method("Operator/ClusterStatus");
    const options = { deadline: Date.now() + Math.min(deadlineMs, ASK_TIMEOUT_MS) };
    const calls: grpc.ClientUnaryCall[] = [];
    const send = (node: string) => new Promise<void>((resolve, reject) => {
      const reply = (error: Error | null) => (error ? reject(error) : resolve());
      const call = connect(node).makeUnaryRequest(path, requestSerialize, responseDeserialize, {}, metadata.clone(), options, reply);
      calls.push(call.on("metadata", (headers) => this.learn(headers)));
    });
    return (this.#asking ??= Promise.any(nodes.map(send)).catch(() => undefined).then(() => {
      this.mustAsk = false;
      for (const call of calls) call.cancel();
    }));
  }

  nowMs(): number {
    if (!this.#latest) return Date.now();
    // At half speed, so that the own clock catches up.
    return Math.max(Date.now(), this.#latest.dateMs + Math.floor((performance.now() - this.#latest.receivedAt) / 2));
  }
}

/** An xid that this client has made. If it is frozen and the lost cluster cannot have got it, nothing has run. */
export class OwnXid {
  /**
   * The reply to all further calls. They must not be sent, because their branches are rolled back.
   * @internal
   */
  abort?: TransactionStatus;
  /** Whether the application drives a branch, which it may prepare without the cluster. */
  hasLocalWork = false;
  #attempts = 0;
  readonly #madeAt = performance.now();

  constructor(readonly xid: string) {}

  /** Whether no node, called service or branch can have work under this xid. */
  get isUnused(): boolean {
    return this.#attempts === 0 && !this.hasLocalWork;
  }

  /** Whether a node may have got the xid before the latest attempt. */
  get wasSentBefore(): boolean {
    return this.#attempts > 1;
  }

  /** Returns whether it may be sent. */
  beginAttempt(): boolean {
    this.#attempts += 1;
    return !this.abort;
  }

  recordFailure({ code, details = "", metadata }: Partial<grpc.ServiceError>): void {
    if (code !== grpc.status.UNAVAILABLE) return;
    if (UNSENT.test(details)) this.#attempts -= 1;
    const offer = readOffer(metadata);
    // The date has advanced at half speed since the lost cluster stopped.
    const isNew = offer && (performance.now() - this.#madeAt) / 2 < offer.dateMs - offer.frozenBeforeMs;
    const isFrozen = errorDetail({ metadata })?.frozen && offer && bornMs(this.xid) < offer.frozenBeforeMs;
    if (isFrozen && (isNew || this.#attempts === 1)) {
      const empty = method<TransactionStatus>("Transactions/Get").responseDeserialize(Buffer.alloc(0));
      this.abort = { ...empty, xid: xidBytes(this.xid), state: "DECIDED", outcome: "ABORTED", reason: { ...NOT_RUN, sourceCode: "" } };
    }
  }
}
