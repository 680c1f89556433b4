/** Sagas: steps that take effect at once, in an order. If one fails, those before it are undone. */

import { type Message, type Status, type TransactionStatus, jsonBytes, readDecision, readStatus, sagaXid, xidBytes } from "../rpc/api.js";
import { Refused, Unknown, Unreachable, hasOutcome } from "../rpc/call.js";
import type { Cluster } from "../rpc/cluster.js";
import { OwnXid } from "../rpc/dating.js";
import type { Work } from "../rpc/pacing.js";
import { Aborted, warnIfUnread } from "../transaction/aborted.js";
import { SagaHandle } from "./saga-handle.js";

/** Options of a saga. */
export interface SagaOptions {
  /** The saga is aborted if its steps are not done within this time. Default: 60,000 ms. */
  timeLimitMs?: number;
  /** Undo all steps side by side, not the last one first: so a service that is down does not delay the others. */
  undoAtOnce?: boolean;
  /** The key stays taken after an abort too, so a repeat gets that outcome and does not run the saga again. */
  keepAborted?: boolean;
}

/** Options of a saga's step. */
export interface StepOptions {
  /**
   * The numbers of the steps that have to be done before this one. Default: the step that was added before it. Steps without
   * an order between them run side by side.
   */
  after?: number[];
  /** The saga is aborted if the step is not done this long after the steps before it. */
  giveUpAfterMs?: number;
  /** The pause after the first error. It doubles with each attempt. */
  firstPauseMs?: number;
  longestPauseMs?: number;
  /**
   * Puts values of earlier results into the payload of a web step: `{ charge: "1/id" }` sets `charge` to the `id` of step 1.
   * With it, even if it is empty, the payload is not searched for `$result`.
   */
  references?: Record<string, string>;
}

type StepKind = "STEP" | "PIVOT" | "RETRIABLE";

export const DEFAULT_TIME_LIMIT_MS = 60_000;

/** A saga. Add its steps in their order, then run it. Payloads that are not bytes are sent as JSON. */
export class Saga {
  readonly #steps: Message[] = [];
  readonly #references: Message[] = [];
  readonly #work: Work;
  /** The xid that `start` returned. If that saga aborts, its key is free, and a repeat by key would start a new saga. */
  #holder?: string;
  /** Whether the application has the xid. Without a key, it may then be the only way to find the saga. */
  #isXidKnown = false;

  /** @internal */
  constructor(
    private readonly client: Cluster,
    private readonly key: string,
    private readonly options: SagaOptions,
    private readonly senderCommits = false,
  ) {
    if (options.keepAborted && !key) throw new Refused("INVALID", "keepAborted needs a key: it keeps the key of an aborted saga taken");
    this.#work = { hasBegun: false, own: this.#makeXid() };
  }

  #makeXid(): OwnXid {
    return new OwnXid(sagaXid(this.client.caller.xidClock.nowMs(), this.options.timeLimitMs ?? 0));
  }

  /** The id of the saga's transaction, unless another saga has its key. */
  get xid(): string {
    this.#isXidKnown = true;
    return this.#work.own.xid;
  }

  /** Adds a step that can be undone. Returns its number. */
  step(resource: string, payload: unknown, options: StepOptions = {}): number {
    return this.#add("STEP", resource, payload, options);
  }

  /** Adds the step that cannot be undone. It runs after all others and decides the saga. Returns its number. */
  pivot(resource: string, payload: unknown, options: Pick<StepOptions, "references"> = {}): number {
    return this.#add("PIVOT", resource, payload, { references: options.references });
  }

  /** Adds a step that runs after the saga has committed, and is repeated until it is done. Returns its number. */
  retriable(resource: string, payload: unknown, options: StepOptions = {}): number {
    return this.#add("RETRIABLE", resource, payload, options);
  }

  #add(kind: StepKind, resource: string, payload: unknown, options: StepOptions): number {
    const last = this.#steps.length;
    const { after = last > 0 ? [last] : [], firstPauseMs, longestPauseMs, giveUpAfterMs, references } = options;
    const retry = { firstPauseMs, longestPauseMs, giveUpAfterMs };
    const step = this.#steps.push({ number: last + 1, resource, payload: jsonBytes(payload), kind, after, retry });
    if (references) this.#references.push({ step, values: Object.keys(references).sort().map((to) => ({ to, source: references[to] })) });
    return step;
  }

  /** @internal */
  async send(replyWhen: string, withinMs: number, isAnswer?: typeof hasOutcome): Promise<TransactionStatus> {
    const { own } = this.#work;
    let reply = await this.#submit(replyWhen, withinMs, isAnswer);
    if (reply === own.abort && (this.key || !this.#isXidKnown || this.#work.own !== own)) {
      if (this.#work.own === own) this.#work.own = this.#makeXid();
      reply = await this.#submit(replyWhen, withinMs, isAnswer);
    }
    if (reply === this.#work.own.abort && replyWhen === "SUBMITTED") throw new Aborted(this.#work.own.xid, readDecision(reply));
    return reply;
  }

  async #submit(replyWhen: string, withinMs: number, isAnswer?: typeof hasOutcome): Promise<TransactionStatus> {
    const { timeLimitMs = DEFAULT_TIME_LIMIT_MS, undoAtOnce, keepAborted } = this.options;
    const xid = xidBytes(this.#holder ?? this.#work.own.xid);
    const saga = { xid, steps: this.#steps, key: this.key, timeLimitMs, undoAtOnce, senderCommits: this.senderCommits, replyWhen };
    const resources = this.#steps.map(({ resource }) => resource as string);
    if (this.#references.length > 0) {
      const web = { saga, keepAborted, references: this.#references };
      return this.client.caller.start(this.#work, resources, "WebSteps/RunSaga", web, withinMs, isAnswer);
    }
    const [path, request] = keepAborted ? ["Sagas/Run", { saga, keepAborted }] : ["Transactions/RunSaga", saga];
    return this.client.caller.start(this.#work, resources, path, request, withinMs, isAnswer);
  }

  /** Returns as soon as the cluster has accepted the saga. */
  async start(): Promise<SagaHandle> {
    const reply = await this.send("SUBMITTED", 0);
    const handle = new SagaHandle(this.client, reply);
    if (reply.state !== "ENDED") this.#holder = handle.xid;
    return handle;
  }

  /**
   * Runs the saga to its end, and returns its status with the outcome and the results of its steps. The cluster runs it: it
   * goes on if this process dies. Can be repeated after `Unknown`. If an undo or a retriable step outlasts the time limit and
   * the deadline, it returns the outcome in the state DECIDED.
   */
  async run(): Promise<Status> {
    const { timeLimitMs = DEFAULT_TIME_LIMIT_MS } = this.options;
    const reply = await this.send("END", timeLimitMs, hasOutcome).catch((error: unknown) => {
      if (!(error instanceof Unknown) || error instanceof Unreachable) throw error;
      return this.send("DECISION", 0, hasOutcome);
    });
    const status = readStatus(reply);
    warnIfUnread(status.xid, status.decision!);
    return status;
  }

  /** Like `run`, but throws `Aborted` unless the saga commits. */
  async runOrThrow(): Promise<Status> {
    const status = await this.run();
    if (!status.decision!.committed) throw new Aborted(status.xid, status.decision!);
    return status;
  }
}
