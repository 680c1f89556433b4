/** Keeps the response of a called service until its work is prepared. The votes go into a header, so nothing can be sent before. */

import type { ServerResponse } from "node:http";

const SENDING = ["writeHead", "flushHeaders", "write", "end"] as const;
/** Frameworks read these to find out whether they may still send an error. */
const FLAGS = ["headersSent", "writableEnded"] as const;

type Sending = (typeof SENDING)[number];
type Send = (...values: unknown[]) => unknown;

/** What is sent in the end. */
export interface Release {
  headers: Record<string, string>;
  /** Takes the place of the application's response. */
  replacement?: { status: number; text: string };
}

export class HeldResponse {
  readonly #senders = new Map<Sending, Send>();
  readonly #writes: unknown[][] = [];
  #head: unknown[] | undefined;
  /** Set by the first call that would have sent it. */
  #status: number | undefined;
  #state: "open" | "ended" | "released" = "open";

  /** `finish` is called when the application ends the response, and must not throw. */
  constructor(private readonly response: ServerResponse, private readonly finish: (status: number) => Promise<Release>) {
    for (const method of SENDING) {
      this.#senders.set(method, (response[method] as Send).bind(response));
      Object.assign(response, { [method]: (...values: unknown[]) => this.#send(method, values) });
    }
    Object.defineProperties(response, {
      headersSent: { configurable: true, get: () => this.#status !== undefined },
      writableEnded: { configurable: true, get: () => this.#state === "ended" },
    });
  }

  #send(method: Sending, values: unknown[]): unknown {
    if (this.#state === "released") return this.#senders.get(method)!(...values);
    if (this.#state === "open") this.#hold(method, values);
    return method === "write" ? true : this.response;
  }

  #hold(method: Sending, values: unknown[]): void {
    if (method === "writeHead" && this.#status === undefined) [this.#head, this.response.statusCode] = [values, Number(values[0])];
    this.#status ??= this.response.statusCode;
    if (method === "write") {
      // A writer may wait for its callback, and then use the buffer again.
      if (typeof values.at(-1) === "function") process.nextTick(values.pop() as () => void);
      this.#writes.push(values.map((value) => (value instanceof Uint8Array ? Buffer.from(value) : value)));
    }
    if (method !== "end") return;
    this.#state = "ended";
    // Such as an invalid status, which would have been thrown at the handler.
    this.#release(this.#status, values).catch((error: unknown) => this.response.destroy(error as Error));
  }

  async #release(status: number, last: unknown[]): Promise<void> {
    const { response } = this;
    const { headers, replacement } = await this.finish(status);
    this.#state = "released";
    for (const flag of FLAGS) Reflect.deleteProperty(response, flag);
    if (replacement) for (const name of response.getHeaderNames()) response.removeHeader(name);
    for (const [name, value] of Object.entries(headers)) response.setHeader(name, value);
    if (replacement) {
      response.statusCode = replacement.status;
      response.setHeader("content-type", "text/plain; charset=utf-8").setHeader("content-length", Buffer.byteLength(replacement.text));
      this.#senders.get("end")!(replacement.text, last.find((value) => typeof value === "function"));
      return;
    }
    response.statusCode = status;
    if (this.#head) this.#senders.get("writeHead")!(...this.#head);
    for (const values of this.#writes) this.#senders.get("write")!(...values);
    this.#senders.get("end")!(...last);
  }
}
