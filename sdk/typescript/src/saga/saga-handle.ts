/** Handles of sagas that the cluster has accepted: any process can follow, signal and cancel them. */

import { setTimeout as sleep } from "node:timers/promises";
import { diagnostic } from "../core/report.js";
import {
  type Decision, type Message, type Reason, type Settlement, type Status, type TransactionStatus, jsonBytes, readResult, readStatus,
  xidBytes, xidText,
} from "../rpc/api.js";
import { Unknown } from "../rpc/call.js";
import type { Cluster } from "../rpc/cluster.js";
import { warnIfUnread } from "../transaction/aborted.js";

export interface WaitOptions {
  /** Wait for the outcome, or until all is done or undone. Default: "END". */
  until?: "DECISION" | "END";
  /** If this time passes first, `wait` returns the status of a decided saga, and throws `Unknown` otherwise. Default: no limit. */
  timeoutMs?: number;
}

/** A call of a step with all its attempts, or the wait for a signal or timer. Times are since the epoch. */
export interface CallDetails {
  startedMs: number;
  /** Missing without a reply. */
  endedMs?: number;
  attempts: number;
  lastError: string;
}

/** What the cluster knows about a step. */
export interface StepDetails {
  number: number;
  resource: string;
  kind: "STEP" | "PIVOT" | "RETRIABLE";
  /** As in `Status.results`. After the end of the saga, long inputs and results are cut, and stay bytes. */
  input: unknown;
  result: unknown;
  rawInput: Buffer;
  rawResult: Buffer;
  /** The length before any cut. */
  inputBytes: number;
  resultBytes: number;
  /** Missing if the step's turn has not come. */
  run?: CallDetails;
  undo?: CallDetails;
  confirm?: CallDetails;
  /** Whether the step has taken effect, as far as the cluster knows. */
  done: boolean;
  refusal?: Reason;
  /** Missing until the step has ended. */
  settlement?: Settlement;
  byHand: boolean;
}

interface WireStep extends Pick<StepDetails, "number" | "resource" | "kind" | "inputBytes" | "resultBytes" | "done" | "byHand"> {
  input: Buffer;
  result: Buffer;
  run: Required<CallDetails> | null;
  settle: Required<CallDetails> | null;
  refusal: Reason | null;
  settlement: Settlement | "SETTLEMENT_UNSPECIFIED";
}

/** @internal */
export interface SagaStatus {
  transaction: TransactionStatus;
  steps: WireStep[];
}

// `wait` asks again after a tenth of the time that it has waited, within these bounds.
const SHORTEST_PAUSE_MS = 10;
const LONGEST_PAUSE_MS = 1000;

/** A saga in the cluster, from `saga.start` or `client.findSaga`. Each call can be repeated after `Unknown`. */
export class SagaHandle {
  readonly xid: string;
  readonly #client: Cluster;
  #known: TransactionStatus;

  /** @internal */
  constructor(client: Cluster, known: TransactionStatus) {
    this.xid = xidText(known.xid);
    this.#client = client;
    this.#known = known;
  }

  /** Looks the saga up. */
  async status(): Promise<Status> {
    // The end is final, and the cluster keeps a key longer than the xid.
    if (this.#known.state !== "ENDED") this.#known = (await this.#call("Find", {})).transaction;
    return readStatus(this.#known);
  }

  /** Returns what `saga.run` does. */
  async wait({ until = "END", timeoutMs = Infinity }: WaitOptions = {}): Promise<Status> {
    if (until !== "DECISION" && until !== "END") throw new TypeError(`until must be "DECISION" or "END", not ${String(until)}`);
    const started = performance.now();
    for (;;) {
      const status = await this.status();
      const waitedMs = performance.now() - started;
      const leftMs = timeoutMs - waitedMs;
      if (status.decision && (status.state === "ENDED" || until === "DECISION" || leftMs <= 0)) {
        warnIfUnread(this.xid, status.decision);
        return status;
      }
      if (leftMs <= 0) throw new Unknown(`saga ${this.xid} has no outcome after ${timeoutMs} ms, and goes on`);
      await sleep(Math.min(Math.max(waitedMs / 10, SHORTEST_PAUSE_MS), LONGEST_PAUSE_MS, leftMs));
    }
  }

  /** Aborts the saga, unless it has committed. Returns the outcome. */
  cancel(reason = ""): Promise<Decision> {
    return this.#client.rollback(this.xid, reason);
  }

  /** Approves a step at a signal. `step` is needed if there are several. The status shows an earlier abort. */
  async approve({ step, result }: { step?: number; result?: unknown } = {}): Promise<Status> {
    const bytes = result === undefined ? undefined : jsonBytes(result);
    return readStatus((await this.#call("Signal", { step, vote: "PREPARED", result: bytes })).transaction);
  }

  /** Rejects a step at a signal, which aborts the saga. The status shows if it is too late for that. */
  async reject({ step, reason = "" }: { step?: number; reason?: string } = {}): Promise<Status> {
    return readStatus((await this.#call("Signal", { step, vote: "REFUSED", reason: diagnostic(reason) })).transaction);
  }

  /** The steps in their order. Empty if the saga has ended and the leader's history lacks it. */
  async details(): Promise<StepDetails[]> {
    const { transaction, steps } = await this.#call("Find", { details: true });
    return steps.map((step) => readStep(step, transaction.outcome === "COMMITTED"));
  }

  #call(name: string, request: Message): Promise<SagaStatus> {
    return this.#client.caller.call(`Sagas/${name}`, { ...request, xid: xidBytes(this.xid) });
  }
}

function readStep({ input, result, run, settle, refusal, settlement, ...rest }: WireStep, hasCommitted: boolean): StepDetails {
  return {
    ...rest,
    input: input.length < rest.inputBytes ? input : readResult(input),
    result: result.length < rest.resultBytes ? result : readResult(result),
    rawInput: input,
    rawResult: result,
    ...(run && { run: readCall(run) }),
    ...(settle && { [hasCommitted ? "confirm" : "undo"]: readCall(settle) }),
    ...(refusal && { refusal }),
    ...(settlement !== "SETTLEMENT_UNSPECIFIED" && { settlement }),
  };
}

function readCall({ endedMs, ...rest }: Required<CallDetails>): CallDetails {
  return { ...rest, ...(endedMs > 0 && { endedMs }) };
}
