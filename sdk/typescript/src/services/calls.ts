/** The calls that a transaction or a request has made to services, and what these have prepared. */

import { setTimeout as sleep } from "node:timers/promises";
import { diagnostic } from "../core/report.js";
import {
  type Decision, type Settlement, type Status, type TransactionStatus, readDecision, readStatus, xidBytes,
} from "../rpc/api.js";
import { type Caller, Refused, hasOutcome, within } from "../rpc/call.js";
import type { PreparedBranch, Votes } from "./votes.js";

const SETTLE_LIMIT_MS = 3000;
/** The leader ends the listed branches before it replies, so an abort gets as long as a commit does by default. */
const ABORT_REPLY_MS = 10_000;
const MAX_PAUSE_MS = 100;
/** The start of a reason, which the cluster does not cut off. */
const KEPT_REASON = 60;

/** Why a transaction can no longer commit. */
export interface Failure {
  text: string;
  /** Whether the same work may succeed in a new transaction. */
  isConflict?: boolean;
  /** Whether a call has failed. The application's later errors are taken for its effects. */
  isOfCall?: boolean;
  cause?: unknown;
}

export interface Call {
  /** Names the service in errors. */
  readonly target: string;
  /** The same for calls with one method, URL and body. Missing if the body cannot be compared. */
  identity?: string;
}

/** A branch of a called service, or the service itself if a part of its work may be committed. */
interface CalledEnd {
  number: number;
  resource: string;
  local: { damage?: string };
  settlement?: Settlement;
}

export class Calls {
  readonly prepared: PreparedBranch[] = [];
  readonly receipts: string[] = [];
  readonly ends: CalledEnd[] = [];
  /** The first one. */
  failure: Failure | undefined;
  isEmpty = true;
  isClosed = false;
  /** Each with the calls that had failed to connect when it began. */
  readonly #running = new Map<Call, Call[]>();
  readonly #unsent = new Map<Call, Failure>();

  fail(failure: Failure): void {
    this.failure ??= failure;
  }

  begin(call: Call): void {
    this.isEmpty = false;
    this.#running.set(call, [...this.#unsent.keys()]);
  }

  /** Keeps the branches also of a call that does not count, so that the abort frees their locks. */
  record(call: Call, votes: Votes): void {
    if (votes.kind === "mixed") this.ends.push({ number: 0, resource: call.target, local: { damage: votes.text } });
    if (votes.kind !== "prepared" || this.isClosed) return;
    this.prepared.push(...votes.branches);
    this.receipts.push(...votes.receipts);
    this.ends.push(...votes.branches.map(({ number, resource }) => ({ number, resource, local: {} })));
  }

  /** Without a failure the call counts, and stands in for equal ones that could not connect. */
  end(call: Call, failure?: Failure): void {
    const earlier = this.#running.get(call) ?? [];
    this.#running.delete(call);
    if (failure) return this.fail(failure);
    for (const unsent of earlier) if (call.identity && unsent.identity === call.identity) this.#unsent.delete(unsent);
  }

  endUnsent(call: Call, failure: Failure): void {
    this.#running.delete(call);
    this.#unsent.set(call, failure);
  }

  /** Accepts no more calls. Returns why the transaction must not commit, if there is a reason. */
  close(): Failure | undefined {
    this.isClosed = true;
    for (const failure of this.#unsent.values()) this.fail(failure);
    for (const { target } of this.#running.keys()) this.fail({ text: `the call to ${target} was still running at the end: await it` });
    return this.failure;
  }

  /** Returns why a receipt is not committed, if one is not. */
  async commitReceipts(caller: Caller): Promise<string | undefined> {
    const commit = (xid: string) => caller.call<TransactionStatus>("Transactions/Commit", { xid: xidBytes(xid) }, 0, hasOutcome);
    try {
      const aborted = (await Promise.all(this.receipts.map(commit))).map(readDecision).find(({ committed }) => !committed);
      return aborted && `the receipt of a called service was aborted: ${aborted.reason}`;
    } catch (error) {
      return `the receipt of a called service is not committed: ${diagnostic(error)}`;
    }
  }

  /** Aborts with a list of the branches, which a Rollback would leave to the sweep. Undefined if a Rollback is needed. */
  async abort(caller: Caller, xid: string, reason: string, retryable: boolean): Promise<Decision | undefined> {
    if (this.prepared.length === 0) return undefined;
    const text = diagnostic(reason) || "the client rolled back";
    const [first, ...others] = this.prepared;
    const branches = [{ ...first, vote: "REFUSED", mayBePrepared: true, reason: { code: "ROLLBACK", text, retryable } }, ...others];
    let reply: TransactionStatus;
    try {
      reply = await caller.call<TransactionStatus>("Transactions/Commit", { xid: xidBytes(xid), branches }, ABORT_REPLY_MS, hasOutcome);
    } catch (error) {
      if (error instanceof Refused) return undefined;
      throw error;
    }
    await this.waitForSettlements(caller, readStatus(reply));
    const decision = readDecision(reply);
    return decision.reason.includes(text.slice(0, KEPT_REASON)) ? { ...decision, code: "ROLLBACK", reason: text } : decision;
  }

  /** The caller's next statement expects the services' rows. After the limit, the cluster keeps trying. */
  async waitForSettlements(caller: Caller, reply: Status): Promise<void> {
    const by = performance.now() + SETTLE_LIMIT_MS;
    const get = () => caller.call<TransactionStatus>("Transactions/Get", { xid: xidBytes(reply.xid) }).then(readStatus, () => undefined);
    let status: Status | undefined = reply;
    for (let pauseMs = 2; status && this.#recordSettlements(status) && performance.now() < by; pauseMs *= 2) {
      await sleep(Math.min(pauseMs, MAX_PAUSE_MS));
      status = await within(by - performance.now(), get(), () => undefined);
    }
  }

  /** Returns whether a listed branch has not ended. */
  #recordSettlements(status: Status): boolean {
    let isOpen = false;
    for (const end of this.ends) {
      const listed = status.branches.find(({ number }) => number === end.number);
      end.settlement ??= listed?.settlement;
      if (listed && !end.settlement) isOpen = true;
    }
    return isOpen;
  }
}
