/** A payment provider that keeps a book by idempotency key, and the functions of a step that calls it. */

import { once } from "node:events";
import { type IncomingMessage, type ServerResponse, createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";
import { isDeepStrictEqual } from "node:util";
import { type ExternalHandler, Refusal } from "verdict-client";

export interface Charge {
  cents: number;
  /** The length of a text in the reply. */
  note?: number;
}

export class Provider {
  /** "lose": the reply. "delay": one request waits for `arrive`, then the provider is down. */
  fault?: "lose" | "down" | "delay";
  arrive?: () => void;
  readonly requests: string[] = [];
  readonly book: number[] = [];
  readonly answers = new Map<string, { body: Charge; status: number }>();
  readonly #server = createServer((request, response) => void this.#serve(request, response));

  async listen(): Promise<string> {
    await once(this.#server.listen(0, "127.0.0.1"), "listening");
    return `http://127.0.0.1:${(this.#server.address() as AddressInfo).port}`;
  }

  stop(): void {
    this.#server.close().closeAllConnections();
  }

  async #serve(request: IncomingMessage, response: ServerResponse): Promise<unknown> {
    const [key, body] = [String(request.headers["idempotency-key"]), (await json(request)) as Charge];
    const { fault } = this;
    this.requests.push(key);
    if (fault === "delay") return Object.assign(this, { fault: "down", arrive: () => this.#answer(key, body) });
    const status = fault === "down" ? 503 : this.#answer(key, body);
    if (fault === "lose") return response.destroy();
    return response.writeHead(status).end(JSON.stringify({ id: key, note: "x".repeat(body.note ?? 0) }));
  }

  #answer(key: string, body: Charge & { charge?: string }): number {
    if (body.cents < 0 && !this.answers.has(body.charge ?? "")) return 409;
    const first = this.answers.get(key);
    if (first) return isDeepStrictEqual(first.body, body) ? first.status : 409;
    const status = body.cents > 1000 ? 402 : 200;
    this.answers.set(key, { body, status });
    if (status === 200) this.book.push(body.cents);
    return status;
  }
}

export function payments(url: string, timeoutMs = 500): ExternalHandler<Charge, { id: string }> {
  const post = async (key: string, body: object) => {
    const signal = AbortSignal.timeout(timeoutMs);
    const reply = await fetch(url, { method: "POST", headers: { "Idempotency-Key": key }, body: JSON.stringify(body), signal });
    const answer = (await reply.json()) as { id: string };
    if (reply.status === 402) throw new Refusal("the card was declined", "DECLINED");
    if (!reply.ok) throw new Error(`status ${reply.status}`);
    return answer;
  };
  return {
    call: ({ key, input, results }) => post(key, { ...input, earlier: [...results] }),
    undo: ({ input }, undoKey, { id }) => post(undoKey, { cents: -input.cents, charge: id }),
  };
}
