/** Delays the response of a called service until it has enlisted. Otherwise its caller could commit without that branch. */

import type { ServerResponse } from "node:http";
import { NeededCalls, type WatchedPromise } from "../core/awaited.js";
import { warn } from "../core/report.js";
import { hasMethod } from "../core/shapes.js";

/** A caller may commit as soon as it has the status, so each method that sends it waits. */
const SENDING = ["flushHeaders", "write", "end"] as const;

type Sending = (typeof SENDING)[number];
type Send = (...values: unknown[]) => unknown;

export class HeldResponse {
  readonly #enlists = new NeededCalls();
  /** The response's own methods. Empty until the first enlist. */
  readonly #senders = new Map<Sending, Send>();
  readonly #held: [Sending, unknown[]][] = [];
  #state: "open" | "ended" | "failed" = "open";

  private constructor(private readonly response: ServerResponse) {}

  /** Undefined unless the framework passes a response of Node. */
  static of(response: unknown): HeldResponse | undefined {
    return hasMethod(response, "end") && hasMethod(response, "getHeaderNames") ? new HeldResponse(response as ServerResponse) : undefined;
  }

  add(name: string, enlist: WatchedPromise<void>): void {
    // It is too late to tell the caller, so an error stays with the application.
    if (this.response.writableEnded) return;
    void this.#enlists.add(name, enlist);
    if (this.#senders.size > 0) return;
    for (const method of SENDING.filter((each) => hasMethod(this.response, each))) {
      this.#senders.set(method, (this.response[method] as Send).bind(this.response));
      Object.assign(this.response, { [method]: (...values: unknown[]) => this.#send(method, values) });
    }
  }

  #send(method: Sending, values: unknown[]): unknown {
    const isFree = this.#held.length === 0 && !this.#enlists.isRunning && this.#enlists.fault === undefined;
    if (isFree && this.#state !== "failed") return this.#senders.get(method)!(...values);
    if (this.#state === "open") {
      if (method === "end") {
        this.#state = "ended";
        this.#enlists.markOverdue();
      }
      if (this.#held.push([method, values]) === 1) void this.#release();
    }
    // A stream that is piped into the response waits for "drain".
    return method === "end" ? this.response : false;
  }

  async #release(): Promise<void> {
    await this.#enlists.waitForAll();
    const [held, { fault }] = [this.#held.splice(0), this.#enlists];
    try {
      if (fault !== undefined) return this.#fail(fault);
      for (const [method, values] of held) this.#senders.get(method)!(...values);
      if (this.#state === "open" && !this.response.writableNeedDrain) this.response.emit("drain");
    } catch (error) {
      // Such as an invalid status, which would have been thrown at the handler.
      this.response.destroy(error as Error);
    }
  }

  #fail(fault: string): void {
    const { response } = this;
    this.#state = "failed";
    warn("VERDICT_NOT_ENLISTED", `replaced a response with an error: ${fault}`);
    if (response.headersSent) return void response.destroy();
    for (const name of response.getHeaderNames()) response.removeHeader(name);
    response.statusCode = 500;
    this.#senders.get("end")!();
  }
}
