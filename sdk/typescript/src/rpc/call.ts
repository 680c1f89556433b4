/** Calls with retries: a call is sent to one node after another until there is an answer or the deadline has passed. */

import { setTimeout as sleep } from "node:timers/promises";
import * as grpc from "@grpc/grpc-js";
import { type Message, type TransactionStatus, errorDetail, method } from "./api.js";
import { type OwnXid, XID_DATE, XidClock, wasUnsent } from "./dating.js";
import { Holds } from "./holds.js";
import { isLocal } from "./loopback.js";
import { Multiplexer } from "./multiplexer.js";
import { Pacer, type Turn, type Work } from "./pacing.js";
import { type Health, Probes, probeAfterMs } from "./probes.js";
import { Redials } from "./redials.js";
import { Routes } from "./routes.js";
import { type Tls, loadTls, tlsFromEnvironment } from "./tls.js";

export type { Tls };

/**
 * No node has answered in time. It is unknown whether the call took effect: the transaction may have committed. Repeat the
 * call, or look the transaction up with `client.get(xid)`, and change nothing until then.
 */
export class Unknown extends Error {
  override readonly name = "Unknown";
}

/** No request of this client has ever reached a node. Applications know it as `Unknown`. */
export class Unreachable extends Unknown {}

/** The cluster refuses the call. Repeating it does not help, except after `OVERLOADED`. */
export class Refused extends Error {
  override readonly name = "Refused";

  /** `code` is the code of the refusal, as in the table of errors in docs/protocol.md. */
  constructor(
    readonly code: RefusalCode,
    text: string,
  ) {
    super(`${code}: ${text}`);
  }
}

// By their numbers in ErrorDetail.Code.
const REFUSALS = {
  2: "EXPIRED",
  3: "SKEWED",
  4: "CLOSED",
  5: "MISMATCH",
  6: "OVERLOADED",
  7: "INVALID",
  9: "UNKNOWN_TRANSACTION",
  10: "UNKNOWN_BRANCH",
  11: "UNKNOWN_RESOURCE",
  13: "UNDECIDED",
  14: "NEEDS_FORCE",
  15: "FENCED",
  16: "FORBIDDEN",
  17: "OUTDATED",
} as const;

// The other codes. After them the same call may succeed.
const [NOT_LEADER, INTERRUPTED, STORAGE] = [1, 8, 12];

/** Why the cluster refuses a call. */
export type RefusalCode = (typeof REFUSALS)[keyof typeof REFUSALS];

/**
 * How to repeat a call after an error: at once, at the leader that the error names; later, because the cluster has no room; or
 * at any node, because the call may or may not have taken effect.
 */
export type Retry = "RETRY_AT_LEADER" | "RETRY_LATER" | "RETRY_ANYWHERE";

/** How to reach a cluster. */
export interface ConnectionOptions {
  /** Addresses such as `127.0.0.1:7401`. Name all nodes. Default: VERDICT_NODES, or 127.0.0.1:7401. */
  nodes?: string[];
  /** Default: the files in VERDICT_CA, VERDICT_CERT and VERDICT_KEY, and the name in VERDICT_SERVER_NAME. */
  tls?: Tls;
  /** A bearer token, sent with each call. Default: VERDICT_TOKEN. */
  token?: string;
  /** Without TLS, a token goes only to nodes on loopback, and participants listen only there. This allows others. */
  insecure?: boolean;
  /** How long a call is repeated. Default: 10,000 ms. */
  deadlineMs?: number;
  /** Connect through the proxy in `grpc_proxy`, `https_proxy` or `http_proxy`, except for `no_proxy`. Default: false. */
  useProxy?: boolean;
  /** Branches show their transaction in their database, so that the cluster can end deadlocks and free locks. Default: true. */
  nameBranches?: boolean;
  /**
   * Take neither TLS nor a token from the environment.
   * @internal
   */
  ignoreEnvironment?: boolean;
}

/** An error of a single attempt. */
export interface Failure {
  /** Set if the call must not be repeated. */
  refusal?: Refused;
  /** Whether the cluster had no room, so that the call had no effect. */
  overloaded: boolean;
  /** Whether the node was not the leader, and has named another one, which is called next. */
  redirected: boolean;
  text: string;
  pauseMs: number;
  timedOut: boolean;
  /** Whether it comes from the node, and not from the connection. */
  isReply: boolean;
  /** Set if a probe has ended the attempt. */
  health?: Health;
}

const NO_FLAGS = { overloaded: false, redirected: false, timedOut: false };
const NO_ANSWER: Failure = { ...NO_FLAGS, text: "there is no outcome yet", pauseMs: 0, isReply: true };

const ATTEMPT_MS = 500;
const CONNECT_MS = 1000;
const MEMBERS_MAX_AGE_MS = 5000;
const REFRESH_TIMEOUT_MS = 1000;
const FIRST_PAUSE_MS = 10;
const MAX_PAUSE_MS = 1000;
/** The calls that come before any work. Others without an own xid may ask about the work of another client. */
const FIRST_CALLS = ["Operator/ClusterStatus", "Sessions/Open"];
const MISSING_SERVICE = "the node is older than 0.1.5, or a proxy does not pass the service: "
  + "upgrade the node, or pass all paths that begin with /verdict.v1.";

/** Sends the calls of a client, and finds the leader. */
export class Caller {
  readonly deadlineMs: number;
  readonly holds: Holds;
  readonly routes: Routes;
  readonly xidClock = new XidClock();
  readonly namesBranches: boolean;
  readonly tls: Tls | undefined;
  readonly insecure: boolean;
  readonly #credentials: grpc.ChannelCredentials;
  readonly #options: grpc.ClientOptions;
  readonly #token: string | undefined;
  readonly #connections = new Map<string, grpc.Client>();
  readonly #probes = new Probes((node, signal) => this.#askHealth(node, signal));
  readonly #redials = new Redials();
  readonly #pacer = new Pacer();
  readonly #multiplexer = new Multiplexer(() => this.metadata(), (node, { members, leaderAddress }) => {
    this.#recordReply(node, members, leaderAddress);
  });
  #mayHaveReached = false;
  #isClosed = false;
  #gaveUp?: { error: Unreachable; at: number };
  #refreshAt = performance.now() + MEMBERS_MAX_AGE_MS;

  constructor(options: ConnectionOptions) {
    const nodes = options.nodes ?? (process.env.VERDICT_NODES || "127.0.0.1:7401").split(",");
    const isRedialDue = (node: string) => !this.#isClosed && this.#redials.isDue(node);
    const probe = (node: string) => void this.#probes.probe(node);
    this.routes = new Routes(nodes, probe, (known) => this.holds.setNodes(known), isRedialDue, (node) => this.mayCall(node));
    if (!this.routes.pick()) throw new TypeError("name at least one node, such as 127.0.0.1:7401");
    this.deadlineMs = options.deadlineMs ?? 10_000;
    this.namesBranches = options.nameBranches ?? true;
    const env = options.ignoreEnvironment ? {} : process.env;
    this.#token = options.token ?? (env.VERDICT_TOKEN || undefined);
    const tls = options.tls ?? tlsFromEnvironment(env);
    [this.tls, this.insecure] = [tls, options.insecure ?? false];
    const exposed = nodes.filter((node) => !this.mayCall(node));
    if (exposed.length > 0) throw new TypeError(exposedToken(exposed.join(", ")));
    const pems = tls && loadTls(tls);
    const [ca, key, cert] = [pems?.ca, pems?.key, pems?.cert].map((pem) => (pem === undefined ? null : Buffer.from(pem)));
    this.#credentials = tls ? grpc.credentials.createSsl(ca, key, cert) : grpc.credentials.createInsecure();
    const hasProxy = ["grpc_proxy", "https_proxy", "http_proxy"].some((name) => process.env[name]);
    this.holds = new Holds(this, nodes, { token: this.#token, tls: pems }, Boolean(options.useProxy) && hasProxy);
    this.#options = {
      // A dead connection is noticed after 7 seconds. A shorter time would also end those to a slow cluster.
      "grpc.keepalive_time_ms": 2000,
      "grpc.keepalive_timeout_ms": 5000,
      "grpc.initial_reconnect_backoff_ms": 100,
      "grpc.max_reconnect_backoff_ms": 1000,
      "grpc.enable_http_proxy": options.useProxy ? 1 : 0,
      ...(tls && { "grpc.ssl_target_name_override": tls.serverName }),
    };
  }

  /** Without TLS, others on the network could read the token. */
  mayCall(node: string): boolean {
    return !this.#token || this.tls !== undefined || this.insecure || isLocal(node);
  }

  /** Like `call`, for Begin, Commit and RunSaga. Under overload, work that has not begun waits for its turn. */
  async start<Reply>(
    work: Work, resources: string[], path: string, request: Message, withinMs = 0, isAnswer?: (reply: Reply) => boolean,
  ): Promise<Reply> {
    // A saga may get another xid while this request waits for its turn.
    const { own } = work;
    if (work.hasBegun) return this.call<Reply>(path, request, withinMs, isAnswer, undefined, own);
    const turn = await this.#pacer.enter(resources, this.deadlineMs / 4);
    if (!turn) throw new Refused("OVERLOADED", "the call was not sent: this client starts more work than the cluster takes now");
    work.hasBegun = true;
    let reply: Reply | undefined;
    try {
      reply = await this.call<Reply>(path, request, withinMs, isAnswer, turn, own);
      return reply;
    } finally {
      this.#pacer.leave(turn, reply !== undefined);
    }
  }

  /**
   * Sends a call that can be repeated until a node answers it. `withinMs` is how long the answer itself may take. `isAnswer`
   * returns whether a reply is the answer, and not only the present state.
   */
  async call<Reply>(
    path: string, request: Message, withinMs = 0, isAnswer: (reply: Reply) => boolean = () => true, turn?: Turn,
    own?: OwnXid,
  ): Promise<Reply> {
    const data = method(path).requestSerialize(request);
    const by = (turn?.askedAt ?? performance.now()) + this.deadlineMs + withinMs;
    let [attemptMs, onlyOverloaded, wasRedirected, needsService] = [ATTEMPT_MS + withinMs, true, false, true];
    let [silences, last, lastReply] = [0, "", ""];
    for (let failures = 0; ; failures++) {
      if (own && !own.beginAttempt()) return own.abort as Reply;
      const node = this.routes.pick();
      const left = by - performance.now();
      // An attempt that ends by its deadline does not show whether it was sent.
      const timeoutMs = Math.min(attemptMs, failures > 0 && !this.#mayHaveReached ? Math.max(left, ATTEMPT_MS) : left);
      const attempt = this.#attempt<Reply>(node, path, data, timeoutMs, needsService, silences);
      let isUnsent = false;
      const failure = await attempt.then(
        (reply) => (isAnswer(reply) ? { reply } : NO_ANSWER),
        (error: grpc.ServiceError) => {
          own?.recordFailure(error);
          isUnsent = wasUnsent(error);
          // A proxy may have passed an earlier attempt. A refusal would then hide work that runs.
          if (error.code === grpc.status.UNIMPLEMENTED && own?.wasSentBefore) throw new Unknown(MISSING_SERVICE);
          return this.recordFailure(node, error);
        },
      );
      this.#mayHaveReached ||= !isUnsent;
      if (own?.abort) return own.abort as Reply;
      if ("reply" in failure) return failure.reply;
      if (failure.refusal) throw failure.refusal;
      // An attempt that the deadline has cut short tells less than the error before it.
      if (!(failure.timedOut && last && left < attemptMs)) last = `${node}: ${failure.text}`;
      if (failure.isReply) lastReply = last;
      if (failure.health === "silent") silences += 1;
      else if (failure.isReply || failure.health) silences = 0;
      if (failure.timedOut) attemptMs *= 2;
      if (silences > 1) attemptMs = Math.max(attemptMs, 2 * probeAfterMs(silences));
      if (turn && failure.overloaded) this.#pacer.recordOverload(turn);
      onlyOverloaded &&= failure.overloaded;
      // Not twice in a row: two nodes may name each other.
      wasRedirected = failure.redirected && !wasRedirected;
      // Nor this: some calls are answered without a majority.
      needsService = failure.health !== "not serving";
      if (wasRedirected) continue;
      if (failure.health) failures = 0;
      const pause = failure.health ? 0 : pauseMs(failures, failure.pauseMs);
      // The time for the answer does not count while no node has the request.
      if (!this.#mayHaveReached && (own?.isUnused ?? true) && performance.now() + pause >= by - withinMs) {
        throw this.#giveUp(own !== undefined || FIRST_CALLS.includes(path), failure.text);
      }
      // An attempt that the deadline cuts short would turn the refusals into an unknown outcome.
      if (onlyOverloaded && performance.now() + pause + this.deadlineMs / 20 >= by) throw new Refused("OVERLOADED", failure.text);
      if (performance.now() + pause >= by) {
        if (lastReply && lastReply !== last) last += `; before that: ${lastReply}`;
        throw new Unknown(`no answer within ${this.deadlineMs + withinMs} ms; last error: ${last}`);
      }
      await sleep(pause);
    }
  }

  #giveUp(hasNothingBegun: boolean, cause: string): Unreachable {
    const what = `cannot reach the cluster at ${this.routes.configured.join(",")}${hasNothingBegun ? ", so nothing has begun" : ""}`;
    const why = cause.replace(/^No connection established\. Last error: (Error: )?|\.? Resolution note: *$/g, "");
    const error = new Unreachable(`${what} (${why}). Start one with \`verdict dev\`, or set VERDICT_NODES`);
    this.#gaveUp = { error, at: performance.now() };
    return error;
  }

  /** Spares the rollback of an unused xid a second wait, right after a call has found no cluster. */
  throwIfUnreachable(own: OwnXid): void {
    if (this.#mayHaveReached || !own.isUnused || !this.#gaveUp) return;
    if (performance.now() - this.#gaveUp.at < MAX_PAUSE_MS) throw this.#gaveUp.error;
  }

  async #attempt<Reply>(node: string, path: string, data: Buffer, timeoutMs: number, needsService = false, silences = 0): Promise<Reply> {
    const connection = await this.connection(node);
    const { path: fullPath, responseDeserialize } = method<Reply>(path);
    const bytes = await new Promise<Buffer>((resolve, reject) => {
      let date = "";
      const reply = (error: grpc.ServiceError | null, value?: Buffer) => {
        stopProbing();
        // A node that has sent headers before its error need not repeat them.
        if (date && error?.metadata.get(XID_DATE).length === 0) error.metadata.set(XID_DATE, date);
        if (error) reject(error);
        else resolve(value as Buffer);
      };
      const sendSingle = () => {
        const [asIs, metadata, deadline] = [(bytes: Buffer) => bytes, this.metadata(), Date.now() + timeoutMs];
        return connection.makeUnaryRequest(fullPath, asIs, asIs, data, metadata, { deadline }, reply).on("metadata", (headers) => {
          this.#recordReply(node, headers.get("verdict-members").join(","), String(headers.get("verdict-leader-address")[0] ?? ""));
          this.xidClock.learn(headers);
          date = headers.get(XID_DATE).join(",");
          // A tracing library adds this header, for which a call in the stream has no place.
          const isTraced = metadata.get("traceparent").length > 0;
          if (headers.get("verdict-multiplexer").length > 0 && !isTraced) this.#multiplexer.recordSingle(node, path, this.#client(node));
        });
      };
      const call = this.#multiplexer.send(node, path, data, timeoutMs, reply) ?? sendSingle();
      const stopProbing = this.#probes.watch(node, needsService, probeAfterMs(silences), () => connection !== this.#client(node), (health) => {
        reject(Object.assign(new Error(`the node is ${health}`), { code: grpc.status.UNAVAILABLE, health }));
        call.cancel();
      });
    });
    return responseDeserialize(bytes);
  }

  #recordReply(node: string, members: string, leader: string): void {
    this.routes.recordAnswer(node);
    this.#setMembers(members);
    this.routes.prefer(leader);
  }

  async #askHealth(node: string, signal: AbortSignal): Promise<Health> {
    const { path, requestSerialize, responseDeserialize } = method<{ notServing: string }>("Operator/ClusterStatus");
    const sentAt = performance.now();
    const health = await new Promise<Health>((resolve) => {
      const reply = (error: grpc.ServiceError | null, status?: { notServing: string }) => {
        if (!error) resolve(status?.notServing ? "not serving" : "serving");
        else resolve(errorDetail(error) || error.code === grpc.status.UNIMPLEMENTED ? "serving" : "silent");
      };
      const call = this.#client(node).makeUnaryRequest(path, requestSerialize, responseDeserialize, {}, this.metadata(), reply);
      call.on("metadata", (headers) => this.learn(headers));
      signal.addEventListener("abort", () => call.cancel());
    }).catch(() => undefined);
    // The client is closed. Its running calls may still be answered.
    if (!health) return "serving";
    if (health === "serving") this.routes.recordAnswer(node);
    if (health === "silent") this.routes.spare(node);
    if (health === "silent" && this.routes.mayRedial(node)) void this.#redial(node, sentAt);
    return health === "silent" && this.routes.hasAnswered(node, sentAt) ? "serving" : health;
  }

  #redial(node: string, since: number): Promise<void> {
    const { path, requestSerialize, responseDeserialize } = method("Operator/ClusterStatus");
    const isSilent = () => !this.#isClosed && !this.routes.hasAnswered(node, since);
    return this.#redials.run(node, isSilent, async () => {
      const [fresh, deadline] = [this.dial(node), Date.now() + CONNECT_MS];
      const error = await new Promise<grpc.ServiceError | null>((resolve) => {
        fresh.makeUnaryRequest(path, requestSerialize, responseDeserialize, {}, this.metadata(), { deadline }, resolve);
      });
      if ((error && !errorDetail(error)) || !isSilent()) return fresh.close();
      // Its running calls may still be answered.
      this.#client(node).close();
      this.#connections.set(node, fresh);
      this.routes.recordAnswer(node);
    });
  }

  /** What each call carries besides its message. */
  metadata(): grpc.Metadata {
    const metadata = new grpc.Metadata();
    if (this.#token) metadata.set("authorization", `Bearer ${this.#token}`);
    return metadata;
  }

  /** Records the members that a reply names, and its date for xids. */
  learn(headers: grpc.Metadata): void {
    this.xidClock.learn(headers);
    this.#setMembers(headers.get("verdict-members").join(","));
  }

  #setMembers(list: string): void {
    const members = list.split(",").filter(Boolean);
    if (members.length === 0) return;
    this.#mayHaveReached = true;
    this.routes.setMembers(members);
    this.#refreshAt = performance.now() + MEMBERS_MAX_AGE_MS;
  }

  /** Asks the node of an open stream, unless a reply has listed the members lately. A stream does so only at its start. */
  refreshMembers(node: string): void {
    if (performance.now() < this.#refreshAt) return;
    this.#refreshAt = performance.now() + MEMBERS_MAX_AGE_MS;
    // The stream reports the loss of the node.
    this.#attempt(node, "Operator/ClusterStatus", Buffer.alloc(0), REFRESH_TIMEOUT_MS).catch(() => undefined);
  }

  /** A refusal lists the members too. The end of a stream names at most the leader. */
  learnFromError(error: grpc.ServiceError): void {
    // An error of this client has no metadata.
    if (error.metadata) this.learn(error.metadata);
    const leader = errorDetail(error)?.leaderAddress;
    if (leader) this.routes.addMember(leader);
  }

  /** The node for a watch's next stream. */
  nodeAfter(node: string | undefined): string {
    return this.routes.after(node);
  }

  #client(node: string): grpc.Client {
    let client = this.#connections.get(node);
    if (!client) {
      client = new grpc.Client(node, this.#credentials, this.#options);
      this.#connections.set(node, client);
    }
    return client;
  }

  /** A new connection, which the caller closes. */
  dial(node: string): grpc.Client {
    return new grpc.Client(node, this.#credentials, { ...this.#options, "grpc.use_local_subchannel_pool": 1 });
  }

  /** Asks for the date of xids before the first one is used. Work can begin without a reply. */
  learnDate(): Promise<void> {
    return this.xidClock.ask(this.routes.configured, (node) => this.#client(node), this.metadata(), this.deadlineMs);
  }

  /** A connection to a node. Does not wait longer than `timeoutMs` for an address that does not answer. */
  async connection(node: string, timeoutMs = CONNECT_MS): Promise<grpc.Client> {
    const by = Date.now() + timeoutMs;
    for (;;) {
      const client = this.#client(node);
      const channel = client.getChannel();
      const state = channel.getConnectivityState(true);
      const isConnecting = state === grpc.connectivityState.IDLE || state === grpc.connectivityState.CONNECTING;
      // A call on a connection that has failed returns the reason.
      if (!isConnecting) return client;
      if (Date.now() >= by) {
        throw Object.assign(new Error("no connection"), { code: grpc.status.UNAVAILABLE, details: "no connection" });
      }
      await new Promise<void>((resolve) => channel.watchConnectivityState(state, by, () => resolve()));
    }
  }

  /** Classifies the error of an attempt, and selects the node for the next one. */
  recordFailure(node: string, error: grpc.ServiceError & { health?: Health }): Failure {
    this.learnFromError(error);
    const detail = errorDetail(error);
    const text = failureText(error);
    const next = classify(error.code, detail?.code ?? 0);
    const failure = { ...NO_FLAGS, text, pauseMs: detail?.retryAfterMs ?? 0, isReply: Boolean(detail) };
    if (detail) this.routes.recordAnswer(node);
    if (next === "RETRY_LATER") return { ...failure, overloaded: true };
    if (!isRetry(next)) return { ...failure, refusal: new Refused(next, text) };
    const timedOut = error.code === grpc.status.DEADLINE_EXCEEDED;
    // If the node answers other calls, it is this one that takes long.
    if (!detail && !(timedOut && this.routes.hasAnswered(node, performance.now() - ATTEMPT_MS))) this.routes.suspect(node);
    const namesLeader = this.routes.prefer(detail?.leaderAddress ?? "");
    if (!namesLeader) this.routes.moveOn(node);
    return { ...failure, redirected: namesLeader && next === "RETRY_AT_LEADER", timedOut, health: error.health };
  }

  close(): void {
    this.#isClosed = true;
    this.holds.drop();
    this.#multiplexer.close();
    for (const connection of this.#connections.values()) connection.close();
  }
}

/**
 * Whether a reply is the answer to a call that waits for the outcome.
 * @internal
 */
export function hasOutcome({ outcome, state }: TransactionStatus): boolean {
  if (outcome === "OUTCOME_UNSPECIFIED" && state === "EXPIRED") {
    throw new Refused("EXPIRED", "the transaction is too old to commit, and whether it committed is no longer known");
  }
  return outcome !== "OUTCOME_UNSPECIFIED";
}

/** @internal */
export function exposedToken(node: string): string {
  return `the token would go to ${node} without TLS: set VERDICT_CA and VERDICT_SERVER_NAME, or pass insecure: true to the client`;
}

/** The pause after a failure, if `failures` came before it. It varies, so that clients do not come back at the same time. */
export function pauseMs(failures: number, atLeastMs: number): number {
  const longest = Math.min(FIRST_PAUSE_MS * 2 ** failures, MAX_PAUSE_MS);
  return Math.max(longest * (0.5 + Math.random() / 2), atLeastMs * (1 + Math.random() / 2));
}

/** Waits for `work`, but not longer than `timeoutMs`. After that, the result is that of `late`, which may throw. */
export async function within<T>(timeoutMs: number, work: Promise<T>, late: () => T): Promise<T> {
  // An AbortSignal would make two errors with stack traces for each call.
  let timer: NodeJS.Timeout | undefined;
  try {
    return await Promise.race([work, new Promise((resolve) => (timer = setTimeout(resolve, timeoutMs))).then(late)]);
  } finally {
    clearTimeout(timer);
  }
}

/** The next step after an error, or the code of a refusal, which is final. `code` is that of the ErrorDetail, or 0. */
export function classify(status: grpc.status, code: number): Retry | RefusalCode {
  const refusal = REFUSALS[code as keyof typeof REFUSALS];
  if (refusal) return refusal === "OVERLOADED" ? "RETRY_LATER" : refusal;
  if (code === NOT_LEADER) return "RETRY_AT_LEADER";
  if (code === INTERRUPTED || code === STORAGE) return "RETRY_ANYWHERE";
  // The error comes from the connection or a proxy. OUT_OF_RANGE: the message is larger than a node accepts.
  if (status === grpc.status.OUT_OF_RANGE || status === grpc.status.UNIMPLEMENTED) return "INVALID";
  return status === grpc.status.RESOURCE_EXHAUSTED ? "RETRY_LATER" : "RETRY_ANYWHERE";
}

/** @internal */
export function failureText(error: grpc.ServiceError): string {
  return error.code === grpc.status.UNIMPLEMENTED ? MISSING_SERVICE : error.details || error.message;
}

/** Whether the call can be repeated. */
export function isRetry(next: Retry | RefusalCode): next is Retry {
  return next.startsWith("RETRY_");
}
