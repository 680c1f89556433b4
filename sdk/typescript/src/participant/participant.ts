/**
 * Participants: services that the cluster asks to prepare, commit and roll back branches.
 *
 * The cluster calls them at an endpoint, or through a stream that they open themselves; then they need no address. In both
 * cases they ask the cluster about branches that stay prepared without an outcome.
 */

import { setTimeout as sleep } from "node:timers/promises";
import * as grpc from "@grpc/grpc-js";
import type { Client } from "../client/client.js";
import { logError, warnOnce } from "../core/report.js";
import { type Message, errorDetail, isXid, method, service, xidBytes, xidText } from "../rpc/api.js";
import { BalancerSearch } from "../rpc/balancer.js";
import { Unknown, exposedToken, pauseMs, within } from "../rpc/call.js";
import { isLocal } from "../rpc/loopback.js";
import { readPem } from "../rpc/tls.js";
import { outsideTransaction } from "../services/context.js";
import type { BranchCall, BranchId, OnePhaseCall, OnePhaseReply, PrepareCall, PrepareReply, SettleReply, Stamp } from "./calls.js";
import { replyText } from "./parking.js";
import { RunningCalls } from "./running-calls.js";

/**
 * What a participant does. `BranchTable` implements it for services with a SQL database.
 *
 * Each call can come late, twice and out of order: docs/protocol.md lists all cases. If a function throws, the call counts as
 * not answered, and the cluster repeats it.
 */
export interface Participant {
  /** Prepares the branch. PREPARED must be durable before this returns. */
  prepare(call: PrepareCall): Promise<PrepareReply>;
  commit(call: BranchCall): Promise<SettleReply>;
  /** Rolls the branch back, also if it is unknown. A `prepare` that comes later must be refused. */
  rollback(call: BranchCall): Promise<SettleReply>;
  commitOnePhase(call: OnePhaseCall): Promise<OnePhaseReply>;
  /** The branches that are prepared and have no outcome, the oldest first. */
  recover(): Promise<BranchId[]>;
}

/** The files of a participant with an endpoint in a cluster with TLS. Only nodes of the cluster may call it. */
export interface EndpointTls {
  ca: string;
  cert: string;
  key: string;
}

export interface ParticipantsOptions {
  /** Gets each error that a participant throws. Default: it is written to standard error, with its stack. */
  onError?(error: unknown, where: { resource: string; call: string; branch?: BranchId }): void;
}

/** A request on the stream: its id, and one of these calls. */
type Ask = { id: number } & { [name in Call]?: Message };

interface Down {
  welcome: { node: number; heartbeatMs: number } | null;
  asks: Ask[];
  credit: number;
}

const CALLS = ["prepare", "commit", "rollback", "commitOnePhase", "recover"] as const;
type Call = (typeof CALLS)[number];

/** The most that a node accepts. */
const CREDIT = 4096;
const FRAME_REPLIES = 256;
const FRAME_BYTES = 1_000_000;
const MAX_RECOVERED = 50_000;
const RECOVER_TIMEOUT_MS = 30_000;
const REFUSED_PAUSE_MS = 1000;
/** The time limit for opening a stream doubles each time that it passes. */
const OPEN_TIMEOUT_MS = 500;
const MAX_OPEN_TIMEOUT_MS = 4000;
/** Frequent attempts at the followers make a leader hand over that participants cannot reach. */
const MAX_ATTACH_PAUSE_MS = 400;
/** So a leader that has been silent for `SILENT_AFTER_MS` gets only this long, or twice as long as the redirect to it took. */
const SILENT_LEADER_TIMEOUT_MS = 1000;
const SILENT_AFTER_MS = 3000;
const MISSED_HEARTBEATS = 4;
const STOP_TIMEOUT_MS = 2000;
const SWEEP_INTERVAL_MS = 1000;
const INQUIRE_AFTER_MS = 3000;
const MAX_INQUIRIES = 16;

/** Serves participants to a cluster. */
export class Participants {
  readonly #stopping = new AbortController();
  readonly #running = new RunningCalls();
  #stream?: Promise<void>;
  #server?: grpc.Server;

  /** `participants` has them by the names of their resources. */
  constructor(
    private readonly client: Client,
    private readonly participants: Record<string, Participant>,
    private readonly options: ParticipantsOptions = {},
  ) {
    for (const [resource, participant] of Object.entries(participants)) void this.#inquire(resource, participant);
  }

  /**
   * Connects to the cluster, in whose configuration the address of each resource is "stream". Returns when the stream is open;
   * it is opened again whenever it breaks. Throws `Refused` if the cluster does not accept it.
   */
  attach(): Promise<void> {
    return new Promise((resolve, reject) => {
      const stopped = () => reject(new Error("the participant was stopped before the stream was open"));
      this.#stream = this.#stayAttached(resolve, reject).then(stopped);
    });
  }

  /**
   * Listens at an address such as 127.0.0.1:7501, or port 0 for any free one. Returns the port. The files for TLS are by default
   * those of the client. Beyond loopback it needs TLS, or the client's `insecure`.
   */
  async listen(address: string, tls: EndpointTls | undefined = this.#clientTls()): Promise<number> {
    if (!tls && !this.client.caller.insecure && !isLocal(address)) {
      const remedy = "give the client TLS, use attach(), or pass insecure: true to the client";
      throw new TypeError(`without TLS, any program that reaches ${address} could commit or cancel branches: ${remedy}`);
    }
    const server = new grpc.Server();
    const handler = (name: Call): grpc.handleUnaryCall<Message, Message> => async (call, reply) => {
      if (tls && !isNode(call.getAuthContext().sslPeerCertificate?.subjectaltname)) {
        return reply({ code: grpc.status.PERMISSION_DENIED, details: "only nodes of the cluster may call a participant" });
      }
      return this.#answer(name, call.request).then(
        (answer) => reply(null, answer),
        (error: unknown) => reply({ code: grpc.status.UNAVAILABLE, details: replyText(error) }),
      );
    };
    server.addService(service("Participant"), Object.fromEntries(CALLS.map((name) => [name, handler(name)])));
    this.#server = server;
    const credentials = tls ? serverCredentials(tls) : grpc.ServerCredentials.createInsecure();
    return new Promise((resolve, reject) => {
      server.bindAsync(address, credentials, (error, port) => (error ? reject(error) : resolve(port)));
    });
  }

  #clientTls(): EndpointTls | undefined {
    const { tls } = this.client.caller;
    if (!tls) return undefined;
    if (!tls.cert || !tls.key) throw new TypeError("the client's TLS has no certificate: pass listen the participant's { ca, cert, key }");
    return { ca: tls.ca, cert: tls.cert, key: tls.key };
  }

  /** Accepts no more requests, and returns when those under way are answered. */
  async stop(): Promise<void> {
    this.#stopping.abort();
    await this.#stream;
    const server = this.#server;
    if (server) {
      await within(STOP_TIMEOUT_MS, new Promise<void>((resolve) => server.tryShutdown(() => resolve())), () => undefined);
      server.forceShutdown();
    }
  }

  async #answer(name: Call, request: Message, joined?: () => void): Promise<Message> {
    const resource = request.resource as string;
    const participant = this.participants[resource];
    if (!participant) throw new Error(`this participant does not serve ${String(request.resource)}: check the addresses`);
    const late = () => {
      throw new Error(`the participant took longer than ${RECOVER_TIMEOUT_MS} ms`);
    };
    if (name === "recover") {
      const prepared = await within(RECOVER_TIMEOUT_MS, this.#reporting({ resource, call: name }, () => participant.recover()), late);
      return { prepared: prepared.slice(0, MAX_RECOVERED).map(({ xid, number }) => ({ xid: xidBytes(xid), number })) };
    }
    const { xid, number } = request.branch as { xid: Buffer; number: number };
    const branch = { xid: xidText(xid), number };
    if (!isXid(branch.xid)) throw new Error("the request names no valid transaction");
    const call = { ...request, branch } as unknown as PrepareCall & OnePhaseCall;
    return this.#run(participant, name, call, joined) as Promise<Message>;
  }

  #run(participant: Participant, name: Exclude<Call, "recover">, call: BranchCall, joined?: () => void): Promise<object> {
    const where = { resource: call.resource, call: name, branch: call.branch };
    const work = () => this.#reporting<object>(where, () => participant[name](call as PrepareCall & OnePhaseCall));
    return this.#running.run(name, call, work, joined);
  }

  /** Reports the error of a participant's function. The cluster gets only its message. */
  async #reporting<T>(where: { resource: string; call: Call; branch?: BranchId }, work: () => Promise<T>): Promise<T> {
    try {
      // gRPC calls in the context of its connection, which a transaction may have opened.
      return await outsideTransaction(work);
    } catch (error) {
      (this.options.onError ?? logError)(error, where);
      throw error;
    }
  }

  /** Keeps a stream open to the leader. */
  async #stayAttached(opened: () => void, refused: (error: Error) => void): Promise<void> {
    const { caller } = this.client;
    const { signal } = this.#stopping;
    let failures = 0;
    let wasOpen = false;
    const search = new BalancerSearch(caller.routes);
    let [openMs, leader, tookMs] = [OPEN_TIMEOUT_MS, "", 0];
    while (!signal.aborted) {
      const [picked, startedAt] = [caller.routes.pick(), performance.now()];
      // Even a suspected leader: no other node can serve the stream.
      const node = search.isDialing ? search.address : leader || picked;
      const isSilent = node === leader && !caller.routes.hasAnswered(leader, startedAt - SILENT_AFTER_MS);
      const limitMs = isSilent ? Math.min(openMs, Math.max(SILENT_LEADER_TIMEOUT_MS, 2 * tookMs)) : openMs;
      // Timers may fire a little early.
      let lateAt = startedAt + 0.9 * limitMs;
      const fresh = node === search.address ? caller.dial(node) : undefined;
      try {
        await this.#serveStream(node, fresh ?? await caller.connection(node, limitMs), limitMs, () => {
          [failures, wasOpen, openMs, lateAt] = [0, true, OPEN_TIMEOUT_MS, Infinity];
          caller.routes.recordAnswer(node);
          search.recordOpen(node);
          opened();
        });
      } catch (error) {
        if (signal.aborted) return;
        if (performance.now() >= lateAt) openMs = Math.min(2 * openMs, MAX_OPEN_TIMEOUT_MS);
        const failure = caller.recordFailure(node, error as grpc.ServiceError);
        if (failure.refusal && !wasOpen) return refused(failure.refusal);
        const named = errorDetail(error as grpc.ServiceError)?.leaderAddress ?? "";
        [leader, tookMs] = [named === node ? "" : named, performance.now() - startedAt];
        if (leader && !caller.mayCall(leader)) {
          warnOnce("VERDICT_INSECURE_LEADER", `cannot attach at the leader's address: ${exposedToken(leader)}`);
          leader = "";
        }
        if (tookMs > MAX_ATTACH_PAUSE_MS) failures = 0;
        search.recordFailure(node, failure.refusal || failure.overloaded ? "" : leader, failure.isReply);
        const least = failure.refusal ? REFUSED_PAUSE_MS : failure.pauseMs;
        // Not longer than 320 ms, to be attached again soon after an election.
        const pause = search.isDialing ? pauseMs(1, 0) : pauseMs(Math.min(failures++, 5), least);
        const most = failure.refusal || failure.overloaded ? Infinity : MAX_ATTACH_PAUSE_MS;
        await sleep(Math.min(pause, most), undefined, { signal }).catch(() => undefined);
      } finally {
        fresh?.close();
      }
    }
  }

  /** Answers the requests of a stream until the participant stops. Throws if the stream breaks. */
  async #serveStream(node: string, connection: grpc.Client, openMs: number, opened: () => void): Promise<void> {
    if (this.#stopping.signal.aborted) return;
    const { path, requestSerialize, responseDeserialize } = method<Down>("Branches/Attach");
    const metadata = this.client.caller.metadata();
    const stream = connection.makeBidiStreamRequest(path, requestSerialize, responseDeserialize, metadata);
    const { signal } = this.#stopping;
    const replies: { reply: Message; hasJoined: boolean }[] = [];
    let returned = 0;
    let [credit, running, missed, isEnding] = [0, 0, 0, false];
    let timer: NodeJS.Timeout;

    // Neither side sends more than the other has given credit for. A repeat returns its credit at once, and any other
    // request with its reply.
    const flush = () => {
      while (!isEnding && (returned > 0 || (replies.length > 0 && credit > 0))) {
        const sent = replies.splice(0, countFitting(replies.slice(0, Math.min(credit, FRAME_REPLIES))));
        credit -= sent.length;
        returned += sent.filter(({ hasJoined }) => !hasJoined).length;
        stream.write({ replies: sent.map(({ reply }) => reply), credit: signal.aborted ? 0 : returned, leaving: signal.aborted });
        returned = 0;
      }
      if (signal.aborted && !isEnding && running === 0 && replies.length === 0) {
        isEnding = true;
        stream.end();
      }
    };
    const answer = async (ask: Ask) => {
      running += 1;
      let hasJoined = false;
      const reply = await this.#reply(ask, () => {
        hasJoined = true;
        returned += 1;
      });
      replies.push({ reply, hasJoined });
      running -= 1;
      // Replies that are ready at the same time share a frame.
      setImmediate(flush);
    };
    const leave = () => {
      stream.write({ leaving: true });
      flush();
      setTimeout(() => stream.cancel(), STOP_TIMEOUT_MS).unref();
    };
    const beat = () => {
      // Beats are counted, because the time of a blocked event loop is no silence of the node.
      if (++missed > MISSED_HEARTBEATS) stream.cancel();
      else if (!isEnding) stream.write({});
    };

    await new Promise<void>((resolve, reject) => {
      timer = setTimeout(() => stream.cancel(), openMs);
      signal.addEventListener("abort", leave);
      stream.on("metadata", (headers: grpc.Metadata) => this.client.caller.learn(headers));
      stream.on("data", (frame: Down) => {
        missed = 0;
        this.client.caller.refreshMembers(node);
        if (frame.welcome) {
          clearInterval(timer);
          timer = setInterval(beat, frame.welcome.heartbeatMs || 1000);
          opened();
        }
        credit += frame.credit;
        for (const ask of frame.asks) void answer(ask);
        flush();
      });
      stream.on("error", reject);
      stream.on("end", () => {
        if (isEnding) resolve();
        else reject(Object.assign(new Error("the cluster closed the stream"), { code: grpc.status.UNAVAILABLE }));
      });
      stream.write({ hello: { resources: Object.keys(this.participants) }, credit: CREDIT });
    }).finally(() => {
      isEnding = true;
      clearInterval(timer);
      signal.removeEventListener("abort", leave);
    });
  }

  async #reply(ask: Ask, joined: () => void): Promise<Message> {
    const { id } = ask;
    try {
      const call = CALLS.find((name) => ask[name]);
      if (!call) throw new Error("this participant does not know the request: update it");
      const answer = await this.#answer(call, ask[call]!, joined);
      return { id, [call === "commit" || call === "rollback" ? "settle" : call]: answer };
    } catch (error) {
      return { id, notAnswered: { code: grpc.status.UNAVAILABLE, text: replyText(error) } };
    }
  }

  /** Asks for the outcome of each branch that stays prepared: if the leader and the client are gone, no other call comes. */
  async #inquire(resource: string, participant: Participant): Promise<void> {
    const held = new Map<string, { since: number; next: number }>();
    const { signal } = this.#stopping;
    const options = { signal, ref: false };
    while (await sleep(SWEEP_INTERVAL_MS, true, options).catch(() => false)) {
      const prepared = await this.#reporting({ resource, call: "recover" }, () => participant.recover()).catch(() => undefined);
      // The database is unreachable. The branches stay prepared.
      if (!prepared) continue;
      const now = performance.now();
      const keys = new Set(prepared.map(keyOf));
      for (const key of held.keys()) if (!keys.has(key)) held.delete(key);
      for (const key of keys) if (!held.has(key)) held.set(key, { since: now, next: now + INQUIRE_AFTER_MS });
      const due = prepared.filter((branch) => (held.get(keyOf(branch))?.next ?? 0) <= now);
      while (due.length > 0 && !signal.aborted) {
        const asked = due.splice(0, MAX_INQUIRIES).map(async (branch) => {
          const times = held.get(keyOf(branch))!;
          const retryAfterMs = await this.#settleInDoubt(resource, participant, branch, now - times.since);
          times.next = performance.now() + retryAfterMs;
        });
        const isUnreachable = (await Promise.allSettled(asked)).some(
          (result) => result.status === "rejected" && result.reason instanceof Unknown,
        );
        if (isUnreachable) break;
      }
    }
  }

  /** Returns after how many milliseconds to ask again, if the branch is still prepared then. */
  async #settleInDoubt(resource: string, participant: Participant, branch: BranchId, heldMs: number): Promise<number> {
    type Instruction = { instruction: "WAIT" | "COMMIT" | "ROLLBACK"; retryAfterMs: number; stamp: Stamp };
    const request = { branch: { xid: xidBytes(branch.xid), number: branch.number }, heldMs: Math.floor(heldMs) };
    const { instruction, retryAfterMs, stamp } = await this.client.caller.call<Instruction>("Branches/Inquire", request);
    const call = { stamp, branch, resource, payload: Buffer.alloc(0) };
    if (instruction === "COMMIT" || instruction === "ROLLBACK") {
      // An outcome that is being applied already does not hold up the other branches.
      await new Promise<void>((resolve, reject) => {
        this.#run(participant, instruction === "COMMIT" ? "commit" : "rollback", call, resolve).then(() => resolve(), reject);
      });
    }
    return retryAfterMs;
  }
}

/** How many replies fit into a frame. One that is longer than a frame goes alone. */
function countFitting(replies: { reply: Message }[]): number {
  let bytes = 0;
  const over = replies.findIndex(({ reply }) => (bytes += estimateBytes(reply)) > FRAME_BYTES);
  return over < 0 ? replies.length : Math.max(over, 1);
}

/** At least the encoded length of a value. */
function estimateBytes(value: unknown): number {
  if (typeof value === "string" || value instanceof Uint8Array) return 8 + Buffer.byteLength(value);
  if (typeof value !== "object" || value === null) return 12;
  return Object.values(value).reduce((sum: number, field) => sum + estimateBytes(field), 8);
}

function keyOf({ xid, number }: BranchId): string {
  return `${xid}/${number}`;
}

/** Whether a certificate belongs to a node of the cluster. */
function isNode(names: string | undefined): boolean {
  return /(^|, )URI:spiffe:\/\/[^/,]+\/node\/[0-9]+(,|$)/.test(names ?? "");
}

function serverCredentials({ ca, cert, key }: EndpointTls): grpc.ServerCredentials {
  const read = (path: string) => Buffer.from(readPem(path));
  const pair = { cert_chain: read(cert), private_key: read(key) };
  return grpc.ServerCredentials.createSsl(read(ca), [pair], true);
}
