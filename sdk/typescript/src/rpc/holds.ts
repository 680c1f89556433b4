/**
 * Tells the cluster that this application is alive, while transactions may have prepared branches and take long.
 *
 * Holds have a thread and connections of their own, so that a blocked event loop does not delay them.
 */

import { Worker } from "node:worker_threads";
import { HOLD_WORKER } from "../core/embedded.js";
import { messageOf, warnOnce } from "../core/report.js";
import { xidBytes } from "./api.js";
import { type Credentials, HoldSender, hostOf } from "./hold-sender.js";
import { type Slot, newPage, slotsOf } from "./hold-table.js";

/** How long a transaction is held after its handle was collected, if other code has its xid: the default of `timeouts.grace`. */
const LINGER_MS = 90_000;
const MAX_LINGERING = 1024;

const dropped = new FinalizationRegistry<Hold | Holds>((held) => held.drop());
let lingering = 0;

/** The transactions that one client holds. */
export class Holds {
  /** Set until the thread runs, or has failed. */
  starting?: Promise<void>;
  readonly #pages: SharedArrayBuffer[] = [];
  readonly #free: Slot[] = [];
  readonly #credentials: Credentials;
  readonly #obstacle?: string;
  #nodes: string[];
  #state: "new" | "started" | "closed" = "new";
  #worker?: Worker;
  /** Holds the transactions that were marked before the thread failed. */
  #fallback?: HoldSender;

  /** The thread also ends after `owner` was collected. */
  constructor(owner: object, nodes: string[], credentials: Credentials, usesProxy: boolean) {
    this.#nodes = nodes;
    this.#credentials = credentials;
    if (usesProxy) this.#obstacle = "they do not go through a proxy";
    else if (!nodes.every(hostOf)) this.#obstacle = "they need addresses of the form host:port";
    dropped.register(owner, this);
  }

  /** Starts the thread on the first call. Returns whether a new transaction can be held. */
  start(): boolean {
    if (this.#state === "new") {
      this.#state = "started";
      try {
        this.#worker = this.#spawn();
      } catch (error) {
        warnNoHolds(error);
      }
    }
    return this.#worker !== undefined;
  }

  /** Whether holds go on while the event loop is blocked. */
  get hasThread(): boolean {
    return this.#worker !== undefined && !this.starting;
  }

  #spawn(): Worker {
    if (this.#obstacle) throw new Error(this.#obstacle);
    // The application's preloaded modules and loaders would delay the start.
    const worker = new Worker(HOLD_WORKER, { eval: true, workerData: this.#credentials, execArgv: [], env: {}, name: "verdict-holds" });
    this.starting = new Promise((resolve) => worker.once("message", resolve).once("exit", resolve)).then(() => {
      this.starting = undefined;
    });
    worker.on("error", (error) => {
      if (this.#state === "closed") return;
      warnNoHolds(error);
      [this.#worker, this.#fallback] = [undefined, new HoldSender(this.#credentials)];
      this.#publish();
    });
    worker.unref();
    return worker;
  }

  setNodes(nodes: string[]): void {
    this.#nodes = nodes;
    this.#publish();
  }

  take(): Slot {
    if (this.#free.length === 0) {
      const page = newPage();
      this.#pages.push(page);
      this.#free.push(...slotsOf(page));
      this.#publish();
    }
    return this.#free.pop()!;
  }

  release(slot: Slot): void {
    slot.clear();
    this.#free.push(slot);
  }

  #publish(): void {
    const targets = { nodes: this.#nodes, pages: this.#pages };
    this.#worker?.postMessage(targets);
    this.#fallback?.update(targets);
  }

  drop(): void {
    void this.#worker?.terminate();
    this.#fallback?.close();
    [this.#state, this.#worker, this.#fallback] = ["closed", undefined, undefined];
  }
}

/** The hold of one transaction. */
export class Hold {
  /** Whether only the handle can commit, because it has the sessions. */
  drives = false;
  #isHandedOut = false;
  #hasKey = false;
  #hasEnded = false;
  #since?: bigint;
  #slot?: Slot;

  constructor(
    private readonly holds: Holds,
    private xid: string,
  ) {}

  replaceXid(xid: string): void {
    this.xid = xid;
    if (!this.#slot) return;
    this.holds.release(this.#slot);
    this.#slot = undefined;
    this.start();
  }

  /** Also after `end`, for a repeated commit. Branches that the cluster asks to prepare need no hold. */
  start(): void {
    if (this.#slot || !(this.drives || this.#isHandedOut)) return;
    this.#slot = this.holds.take();
    this.#slot.write(xidBytes(this.xid), (this.#since ??= process.hrtime.bigint()));
  }

  /** Other code may prepare a branch at any time. */
  handOut(handle: object): void {
    if (this.#isHandedOut || this.#hasEnded) return;
    this.#isHandedOut = true;
    dropped.register(handle, this, this);
    this.start();
  }

  /** Holds the transaction until its outcome, or until the handle is collected. */
  coverKey(handle: object): void {
    this.#hasKey = true;
    this.handOut(handle);
  }

  end(): void {
    this.#hasEnded = true;
    if (!this.#slot) return;
    if (this.#isHandedOut) dropped.unregister(this);
    this.holds.release(this.#slot);
    this.#slot = undefined;
  }

  drop(): void {
    if (this.drives || this.#hasKey || lingering >= MAX_LINGERING) return this.end();
    lingering += 1;
    setTimeout(() => {
      lingering -= 1;
      this.end();
    }, LINGER_MS).unref();
  }
}

function warnNoHolds(error: unknown): void {
  const effect = "If this program dies, its prepared branches keep their locks for the cluster's timeouts.grace";
  warnOnce("VERDICT_NO_HOLDS", `holds cannot be sent: ${messageOf(error)}. ${effect}`);
}
