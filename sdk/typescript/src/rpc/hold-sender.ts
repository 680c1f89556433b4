/** Sends the holds of one client. It uses only modules of Node, because grpc-js would delay the start of the thread. */

import { type LookupAddress, promises as dns } from "node:dns";
import { type ClientHttp2Session, connect, constants } from "node:http2";
import type { LookupFunction } from "node:net";
import { type Slot, slotsOf } from "./hold-table.js";
import { Redials } from "./redials.js";

/** The time before the first hold, and between two. */
const HOLD_EVERY_MS = 400;
const CALL_TIMEOUT_MS = 1000;
const XIDS_PER_CALL = 4096;
/** A connection without a reply for this long is closed. An idle one could break unnoticed, and swallow the next holds. */
const QUIET_MS = 3000;
/** The tag and the length of an xid in a HoldRequest. */
const XID_FIELD = Buffer.from([0x0a, 16]);
const PAUSE_TAG = 0x08;
const FRAME_HEADER_BYTES = 5;

export interface Credentials {
  token?: string;
  tls?: { ca?: string; cert?: string; key?: string; servername: string };
}

export interface Targets {
  nodes: string[];
  pages: SharedArrayBuffer[];
}

interface Connection {
  session: ClientHttp2Session;
  heardAt: number;
  /** Whether it has had no reply since its last hold. */
  isUnanswered?: boolean;
  /** Until when an overloaded node wants no holds. */
  pauseEnd: number;
}

/** Undefined unless the address is `host:port`. */
export function hostOf(node: string): string | undefined {
  return /^([\w.-]+|\[[\da-f:.]+\]):\d+$/i.exec(node)?.[1]?.replace(/[[\]]/g, "");
}

/** Reads `pause_ms` of a HoldResponse: a varint, which has seven bits in each byte. */
function readPause(reply: Buffer): number {
  if (reply[0] !== PAUSE_TAG) return 0;
  const last = reply.findIndex((byte, at) => at > 0 && byte < 0x80);
  return reply.subarray(1, last + 1).reduceRight((sum, byte) => sum * 0x80 + (byte & 0x7f), 0);
}

export class HoldSender {
  readonly #connections = new Map<string, Connection>();
  /** A lookup waits for Node's thread pool, which the application may fill. So a connection uses the previous result. */
  readonly #addresses = new Map<string, LookupAddress[]>();
  readonly #redials = new Redials();
  #nodes: string[] = [];
  /** From replies to holds. The client may not have made a call yet. */
  #members: string[] = [];
  #slots: Slot[] = [];
  #timer?: NodeJS.Timeout;

  constructor(private readonly credentials: Credentials) {}

  update({ nodes, pages }: Targets): void {
    this.#nodes = nodes;
    this.#slots = pages.flatMap(slotsOf);
    for (const host of nodes.map(hostOf)) if (host) this.#resolve(host).catch(() => undefined);
    if (!this.#timer) this.#tick();
  }

  close(): void {
    clearTimeout(this.#timer);
    for (const { session } of this.#connections.values()) session.destroy();
    this.#connections.clear();
  }

  #tick(): void {
    for (const [node, { session, heardAt, pauseEnd }] of this.#connections) {
      if (!session.closed && !session.destroyed && performance.now() - Math.max(heardAt, pauseEnd) < QUIET_MS) continue;
      session.destroy();
      this.#connections.delete(node);
    }
    const held = this.#slots.map((slot) => slot.read()).filter((entry) => entry !== undefined);
    const dueInMs = HOLD_EVERY_MS - held.reduce((oldest, { ageMs }) => Math.max(oldest, ageMs), 0);
    this.#timer = setTimeout(() => this.#tick(), dueInMs > 0 ? Math.ceil(dueInMs) : HOLD_EVERY_MS).unref();
    const unanswered = this.#nodes.filter((node) => this.#connections.get(node)?.isUnanswered);
    while (dueInMs <= 0 && held.length > 0) {
      const fields = held.splice(0, XIDS_PER_CALL).flatMap(({ xid }) => [XID_FIELD, xid]);
      const frame = Buffer.concat([Buffer.alloc(FRAME_HEADER_BYTES), ...fields]);
      frame.writeUInt32BE(frame.length - FRAME_HEADER_BYTES, 1);
      // All members get it: a silent leader would swallow it, and the next one would abort the transactions.
      for (const node of new Set([...this.#nodes, ...this.#members])) this.#send(node, frame);
      for (const node of unanswered) this.#redial(node, frame);
    }
  }

  #redial(node: string, frame: Buffer): void {
    // Before the first reply, only the first address is tried: it is a configured one.
    if (this.#members.length > 0 ? this.#members.includes(node) : node !== this.#nodes[0]) return;
    const [old, since] = [this.#connections.get(node), performance.now()];
    if (!old || since < old.pauseEnd) return;
    const isSilent = () => this.#connections.get(node) === old && old.heardAt < since;
    void this.#redials.run(node, isSilent, async () => {
      const fresh = this.#connect(node);
      await this.#call(fresh, frame);
      if (fresh.isUnanswered || !isSilent()) return fresh.session.destroy();
      this.#connections.set(node, fresh);
      old.session.destroy();
    });
  }

  #send(node: string, frame: Buffer): void {
    try {
      const connection = this.#connections.get(node) ?? this.#connect(node);
      this.#connections.set(node, connection);
      if (performance.now() >= connection.pauseEnd) void this.#call(connection, frame);
    } catch {
      // The other nodes still get theirs.
    }
  }

  /** Never rejects. */
  #call(connection: Connection, frame: Buffer): Promise<void> {
    const [{ token }, sentAt] = [this.credentials, performance.now()];
    connection.isUnanswered = true;
    return new Promise<void>((resolve) => {
      const call = connection.session.request({
        ":method": "POST", ":path": "/verdict.v1.Holds/Hold", "content-type": "application/grpc", te: "trailers",
        "grpc-timeout": `${CALL_TIMEOUT_MS}m`, ...(token && { authorization: `Bearer ${token}` }),
      });
      call.on("error", () => undefined).on("response", ({ "verdict-members": members }) => {
        [connection.heardAt, connection.isUnanswered] = [performance.now(), false];
        if (members) this.#members = String(members).split(",");
      });
      const parts: Buffer[] = [];
      call.on("data", (part: Buffer) => parts.push(part)).on("end", () => {
        const pauseMs = readPause(Buffer.concat(parts).subarray(FRAME_HEADER_BYTES));
        if (pauseMs > 0) connection.pauseEnd = sentAt + pauseMs;
      }).on("close", resolve).end(frame);
      setTimeout(() => {
        call.close(constants.NGHTTP2_CANCEL);
        resolve();
      }, CALL_TIMEOUT_MS).unref();
    }).catch(() => undefined);
  }

  #connect(node: string): Connection {
    const { tls } = this.credentials;
    const lookup: LookupFunction = (host, _options, done) => {
      const [known, fresh] = [this.#addresses.get(host), this.#resolve(host)];
      Promise.race(known ? [known, fresh] : [fresh]).then((all) => done(null, all), (error: Error) => done(error, []));
    };
    const options = { ...tls, lookup, autoSelectFamily: true };
    const session = connect(`${tls ? "https" : "http"}://${node}`, options).on("error", () => undefined);
    session.unref();
    return { session, heardAt: performance.now(), pauseEnd: 0 };
  }

  async #resolve(host: string): Promise<LookupAddress[]> {
    const addresses = await dns.lookup(host, { all: true });
    this.#addresses.set(host, addresses);
    return addresses;
  }
}
