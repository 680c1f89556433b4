/** A busy client sends its calls through one stream to each node. That costs much less than a gRPC call each. */

import * as grpc from "@grpc/grpc-js";
import { type Message, method } from "./api.js";

const METHODS = new Map([
  ["Transactions/Begin", "BEGIN"], ["Transactions/Enlist", "ENLIST"], ["Transactions/Commit", "COMMIT"],
  ["Transactions/RunSaga", "RUN_SAGA"], ["Branches/ReportSettled", "REPORT_SETTLED"],
]);
const OPEN_AFTER_CALLS = 32;
/** Short, because an open stream keeps the process alive. */
const IDLE_MS = 200;
/** How long a report waits for another call to share its frame. */
const REPORT_DELAY_MS = 10;
const REQUEST_BYTES = 8 << 10;
const FRAME_CALLS = 32;
const OPEN_CALLS = 1024;

/** Gets what the callback of a single call would. */
type OnReply = (error: grpc.ServiceError | null, reply?: Buffer) => void;

export interface ReplyFrame {
  replies: { id: number; code: number; body: Buffer; message: string }[];
  leaderAddress: string;
  members: string;
}

function failure(code: grpc.status, details: string, encoded?: Buffer): grpc.ServiceError {
  const metadata = new grpc.Metadata();
  if (encoded?.length) metadata.set("grpc-status-details-bin", encoded);
  return Object.assign(new Error(details), { code, details, metadata });
}

class CallStream {
  /** A proxy may hold a stream back, so calls wait for none that has not answered. */
  state: "opening" | "open" | "retired" = "opening";
  readonly #stream: grpc.ClientDuplexStream<Message, ReplyFrame>;
  readonly #open = new Map<number, OnReply>();
  readonly #idle = setTimeout(() => {
    if (this.#open.size > 0) return;
    this.state = "retired";
    this.#stream.cancel();
  }, IDLE_MS).unref();
  #unsent: object[] = [];
  #flushSoon: NodeJS.Immediate | undefined;
  #flushLater: NodeJS.Timeout | undefined;
  #lastId = 0;

  constructor(connection: grpc.Client, metadata: grpc.Metadata, onFrame: (frame: ReplyFrame) => void) {
    const { path, requestSerialize, responseDeserialize } = method<ReplyFrame>("Multiplexer/Exchange");
    this.#stream = connection.makeBidiStreamRequest(path, requestSerialize, responseDeserialize, metadata);
    this.#stream.on("data", (frame: ReplyFrame) => {
      if (this.state === "opening") this.state = "open";
      onFrame(frame);
      for (const { id, code, body, message } of frame.replies) this.#open.get(id)?.(code ? failure(code, message, body) : null, body);
    });
    this.#stream.on("error", (error: grpc.ServiceError) => this.#fail(error.details));
    this.#stream.on("end", () => this.#fail("the node has closed it"));
  }

  send(name: string, request: Buffer, timeoutMs: number, onReply: OnReply): { cancel(): void } | undefined {
    if (this.state !== "open" || this.#open.size >= OPEN_CALLS) return undefined;
    const id = ++this.#lastId;
    const giveUp = (code: grpc.status, text: string) => {
      // The stream may be stuck, so the repeat takes another way.
      this.state = "retired";
      this.#open.get(id)?.(failure(code, text));
      this.#flush([id]);
    };
    const delayMs = Math.min(Math.max(timeoutMs, 1), 2 ** 31 - 1);
    const timer = setTimeout(() => giveUp(grpc.status.DEADLINE_EXCEEDED, "Deadline exceeded"), delayMs);
    this.#open.set(id, (error, reply) => {
      clearTimeout(timer);
      this.#open.delete(id);
      if (this.#open.size === 0) this.#idle.refresh();
      onReply(error, reply);
    });
    const count = this.#unsent.push({ id, method: name, request });
    if (name === "REPORT_SETTLED") this.#flushLater ??= setTimeout(() => this.#flush(), REPORT_DELAY_MS);
    else this.#flushSoon ??= setImmediate(() => this.#flush());
    if (count === FRAME_CALLS) this.#flush();
    return { cancel: () => giveUp(grpc.status.CANCELLED, "Cancelled on client") };
  }

  #flush(cancelled: number[] = []): void {
    clearTimeout(this.#flushLater);
    clearImmediate(this.#flushSoon);
    this.#flushLater = this.#flushSoon = undefined;
    if (this.#unsent.length + cancelled.length > 0) this.#stream.write({ calls: this.#unsent.splice(0), cancelled });
  }

  /** Whatever the stream's own status says, its calls may have taken effect. */
  #fail(why: string): void {
    [this.state, this.#unsent] = ["retired", []];
    for (const onReply of this.#open.values()) onReply(failure(grpc.status.UNAVAILABLE, `the stream of calls has ended: ${why}`));
  }
}

export class Multiplexer {
  readonly #streams = new Map<string, CallStream>();
  /** Single calls without a pause between them. */
  #singles = 0;
  #lastSingleAt = 0;
  #isClosed = false;

  constructor(
    private readonly metadata: () => grpc.Metadata,
    private readonly onFrame: (node: string, frame: ReplyFrame) => void,
  ) {}

  /** Counts a single call at a node that offers the stream. */
  recordSingle(node: string, path: string, connection: grpc.Client): void {
    if (this.#isClosed || !METHODS.has(path) || (this.#streams.get(node)?.state ?? "retired") !== "retired") return;
    const now = performance.now();
    [this.#singles, this.#lastSingleAt] = [now - this.#lastSingleAt < IDLE_MS ? this.#singles + 1 : 1, now];
    if (this.#singles < OPEN_AFTER_CALLS) return;
    this.#singles = 0;
    this.#streams.set(node, new CallStream(connection, this.metadata(), (frame) => this.onFrame(node, frame)));
  }

  /** Returns undefined if the call has to be made by itself. */
  send(node: string, path: string, request: Buffer, timeoutMs: number, onReply: OnReply): { cancel(): void } | undefined {
    const name = METHODS.get(path);
    return name && request.length <= REQUEST_BYTES ? this.#streams.get(node)?.send(name, request, timeoutMs, onReply) : undefined;
  }

  /** Open calls still get their replies. */
  close(): void {
    this.#isClosed = true;
    this.#streams.clear();
  }
}
