/** A transaction, and branches that the client prepares and settles itself. */

import type { AtomicOptions, Client, Session } from "../client/client.js";
import { type Awaitable, NeededCalls, WatchedPromise } from "../core/awaited.js";
import { diagnostic, messageOf } from "../core/report.js";
import { type IsolationLevel, SET_LEVEL_EARLIER, checkIsolationLevel } from "../guards/modes.js";
import type { Connect } from "../db/lease.js";
import {
  type Decision, type Outcome, type Settlement, type TransactionStatus, markedXid, newXid, payloadBytes, readDecision, readStatus,
  xidBytes, xidRandom,
} from "../rpc/api.js";
import { Refused, Unknown, Unreachable, hasOutcome, within } from "../rpc/call.js";
import { OwnXid } from "../rpc/dating.js";
import type { Hold } from "../rpc/holds.js";
import type { Work } from "../rpc/pacing.js";
import { Calls, type Failure } from "../services/calls.js";
import { MAX_STEP, TransactionContext, type TransactionScope, currentTransaction, ownedBy, runInScope } from "../services/context.js";
import type { IncomingCall } from "../services/incoming.js";
import type { PreparedBranch } from "../services/votes.js";
import { Aborted, warnIfUnread } from "./aborted.js";
import { type Doubt, type EndingBranch, HeuristicOutcome, checkEnds, findDamage, recordSettlements } from "./doubtful-ends.js";
import { Existing } from "./existing.js";
import { explainNoRetry, findConflict, isInterruption, isOwnRollback } from "./failures.js";
import { Hooks, NO_AFTER_COMMIT } from "./hooks.js";
import { findLateness, limitPoolWait, randomBranchNumber } from "./joined.js";
import { KeptConnections } from "./kept-connections.js";
import { Loans } from "./loans.js";
import { endWaitWith } from "./pool-wait.js";
import { SharedSessions } from "./shared-sessions.js";

/** Options of a transaction. */
export interface TransactionOptions {
  /**
   * How long the branches may take to vote after the commit was requested. Default: the cluster's, 10,000 ms, and 60,000 ms for
   * branches that the client drives.
   */
  voteTimeoutMs?: number;
  /** The session that the transaction belongs to. */
  session?: Session;
  /** Makes a transaction of its own within another one, or within a request that has joined one. It commits even if that one aborts. */
  independent?: boolean;
  /** The level of each database branch of this process. Default: that of the branch's session. */
  isolationLevel?: IsolationLevel;
}

/** How a branch that the client drives itself has voted. */
export interface LocalVote {
  vote: "PREPARED" | "READ_ONLY" | "REFUSED";
  /** With REFUSED: why. */
  reason?: { text: string; sourceCode?: string; retryable?: boolean };
  /** With REFUSED: PREPARE had no reply, so the branch may be prepared. The cluster then rolls it back. */
  mayBePrepared?: boolean;
  /** Replaces the branch's payload. The cluster sends it to the resource with the outcome. */
  payload?: Uint8Array | string;
  /**
   * With READ_ONLY: the branch keeps its locks and notifications until `settle` or `release`.
   * @internal
   */
  staysOpen?: boolean;
  /**
   * With REFUSED: the application has ended the branch itself.
   * @internal
   */
  mayBeCommitted?: boolean;
}

/**
 * A branch that the client drives itself, in the database session that did its work. The branch's resource must be able to
 * settle it as well, in case the client dies.
 */
export interface LocalBranch {
  /** Prepares the branch. The result must be durable before this returns. Must not throw. */
  prepare(): Promise<LocalVote>;
  /**
   * Commits or rolls back the branch, which may also be one that was never prepared. Returns how it ended, or undefined to
   * leave it to the cluster. Must not throw.
   */
  settle(outcome: Outcome): Promise<Settlement | undefined>;
  /** Called if the outcome is unknown, which may last: gives back the connection. The branch stays prepared. */
  release?(): void;
  /** @internal */
  doubt?: Doubt;
  /** What its rollback has not undone. The outcome is heuristic then. @internal */
  damage?: string;
  /** Set before `settle` if the connection must not be used again. @internal */
  dropsConnection?: boolean;
  /** Called before `settle` if the cluster has ended the prepared branch as decided. @internal */
  noticeSettlement?(): void;
  /** Gives back the connection of a prepared branch that the cluster will settle. The default is `release`. @internal */
  forget?(): void;
  /** The first errors of the application's statements. @internal */
  readonly errors?: unknown[];
}

interface Branch extends EndingBranch {
  payload: Buffer;
  credential?: Buffer;
  local?: LocalBranch;
  vote?: Promise<LocalVote>;
}

const MAX_PAYLOAD = 4096;
const DEFAULT_VOTE_TIMEOUT_MS = 10_000;
/** The default of `timeouts.max_vote`. */
const DEFAULT_PREPARE_TIMEOUT_MS = 60_000;
/** What a called service gets if the transaction has no timeout. */
const DEFAULT_CALL_TIMEOUT_MS = 60_000;
const THREAD_START_TIMEOUT_MS = 10_000;

/**
 * A transaction. Add a branch for each participant, then commit.
 *
 * `commit` can be repeated after `Unknown`: it returns the outcome of the first call.
 */
export class Transaction implements TransactionScope {
  /** The transaction's id, with which any process can look it up. */
  declare readonly xid: string;
  /** The outcome, once a commit or a rollback has returned it. */
  decision?: Decision;
  /** @internal */
  readonly work: Work;
  /** @internal */
  readonly calls: Calls;
  /** @internal */
  readonly sessions = new SharedSessions();
  /** @internal */
  readonly loans = new Loans();
  /** @internal */
  isolationLevel: IsolationLevel | undefined;
  readonly #kept = new KeptConnections();
  readonly #hooks = new Hooks();
  readonly #branches: Branch[] = [];
  readonly #beginning = new Map<number, string>();
  /** The calls that enlist a session, with their resources. */
  readonly #enlists = new Map<Awaitable, string>();
  /** The calls that enlist a participant. */
  readonly #registrations = new NeededCalls();
  readonly #hold?: Hold;
  /** The xid is from before the client's first reply, and can be replaced because no other code has it. */
  #isUndated: boolean;
  /** The request whose part of its caller's transaction this is. */
  readonly #request?: IncomingCall;
  /** Weak, because each of an endless series of transactions may begin within the last. */
  readonly #enclosing?: WeakRef<Transaction>;
  /** Why the request is too late for its transaction, if it is. Asked at the first session. */
  #lateness?: Promise<string | undefined>;
  /** How many calls of `atomic` have joined, and not ended. */
  #joinedBlocks = 0;
  #deadline?: number;
  #hasSentCommit = false;
  #lastNumber = 0;
  #lastResource?: number;
  #isEnding = false;
  #mayBePartlyCommitted = false;
  /** The rollback has found the connection of a database's branch closed. */
  #hasLostBranch = false;
  #rollbackReason?: string;
  /** For the hooks. Reading it from `decision` would silence the warning about an unread abort. */
  #outcome?: Outcome;

  /** @internal */
  constructor(
    /** @internal */
    readonly client: Client,
    xid: string,
    private readonly options: TransactionOptions,
    hold?: Hold,
    request?: IncomingCall,
  ) {
    this.#request = request;
    const scope = currentTransaction();
    if (scope instanceof Transaction) this.#enclosing = new WeakRef(scope);
    this.isolationLevel = options.isolationLevel;
    this.calls = request?.calls ?? new Calls();
    this.sessions.isShared = request !== undefined;
    this.#isUndated = !request && client.caller.xidClock.mustAsk;
    this.work = { hasBegun: false, own: new OwnXid(xid) };
    if (request) this.work.own.beginAttempt();
    this.#hold = hold;
    // An own property, so that a copy or a log of the object has it.
    Object.defineProperty(this, "xid", { enumerable: true, get: this.#handOut });
  }

  /**
   * The xid, without starting the hold. It does not change after the first read.
   * @internal
   */
  get id(): string {
    const { xidClock } = this.client.caller;
    if (this.#isUndated && xidClock.hasOffer) {
      this.work.own = new OwnXid(this.#hold ? markedXid(xidClock.nowMs(), xidRandom(7)) : newXid(xidClock.nowMs()));
      this.#hold?.replaceXid(this.work.own.xid);
    }
    this.#isUndated = false;
    return this.work.own.xid;
  }

  /** @internal */
  get needsDate(): boolean {
    return this.#isUndated && this.client.caller.xidClock.mustAsk;
  }

  /**
   * Registers the transaction. With a key, its holds begin first: if they stop, the next request may take the key.
   * @internal
   */
  async begin(key: string, timeoutMs?: number): Promise<void> {
    const [xid, { caller }] = [xidBytes(this.id), this.client];
    const hold = key ? this.#hold : undefined;
    hold?.coverKey(this);
    if (timeoutMs) this.#deadline = performance.now() + timeoutMs;
    try {
      if (hold && caller.holds.starting) await within(THREAD_START_TIMEOUT_MS, caller.holds.starting, () => undefined);
      const sendsHolds = hold !== undefined && caller.holds.hasThread;
      const request = { xid, key, timeoutMs, session: this.options.session, sendsHolds };
      const status = readStatus(await caller.start(this.work, [], "Transactions/Begin", request));
      if (status.xid !== this.id) throw new Existing(status);
      if (this.work.own.abort) hold?.end();
    } catch (error) {
      hold?.end();
      const mayHaveBegun = error instanceof Unknown && !(error instanceof Unreachable);
      if (mayHaveBegun) this.client.send("Transactions/Rollback", { xid, reason: "its begin had no reply" });
      throw error;
    }
  }

  /** Code that has the xid may prepare a branch itself. */
  #handOut(): string {
    this.#hold?.handOut(this);
    return this.id;
  }

  /** Adds a branch: the part that the participant `resource` carries out, as the payload tells it. Returns its number. */
  add(resource: string, payload: Uint8Array | string): number {
    const bytes = payloadBytes(payload);
    if (bytes.length > MAX_PAYLOAD) {
      throw new RangeError(`the payload for ${resource} has ${bytes.length} bytes, at most ${MAX_PAYLOAD} are possible`);
    }
    if (this.#request && this.#isEnding) throw new Error(`${resource}: the request has ended, so it accepts no more branches`);
    const branch = { number: this.#nextNumber(), resource, payload: bytes };
    this.#branches.push(branch);
    this.#hold?.handOut(this);
    return branch.number;
  }

  /** Adds a branch, and registers it at once: the cluster rolls it back if this client dies before it commits. */
  enlist(resource: string, payload: Uint8Array | string): Promise<number> {
    const call = this.#enlist(resource, payload);
    return this.#isEnding ? call : this.#registrations.add(`${resource}: enlist`, WatchedPromise.of(call));
  }

  async #enlist(resource: string, payload: Uint8Array | string): Promise<number> {
    const number = this.add(resource, payload);
    const branch = this.#branch(number);
    this.work.hasBegun = true;
    if (this.needsDate) await this.client.caller.learnDate();
    branch.credential = await this.client.enlist(this.id, { number, resource, payload: branch.payload }, this.work.own);
    return number;
  }

  /** Lets the client drive a branch: `commit` prepares it, sends its vote, and settles it. Add the branch first. */
  driveLocally(number: number, local: LocalBranch): void {
    if (this.#request) throw new Error("a called service cannot drive a branch of its own kind: add one with a payload instead");
    this.#branch(number).local = local;
    this.work.own.hasLocalWork = true;
    if (this.#hold) this.#hold.drives = true;
    this.work.hasBegun = true;
  }

  /**
   * Adds a branch in a database session. If it fails to begin, the transaction can go on without it. `present` turns the session
   * into what the application gets.
   * @internal
   */
  beginLocal<Local extends LocalBranch, Result = Local>(
    resource: string, begin: (number: number) => Promise<Local>, present?: (hooks: Hooks) => Result,
  ): Promise<Result> {
    const enlisting = WatchedPromise.of(this.#beginLocal(resource, begin, present) as Promise<Result>);
    if (!this.#isEnding) {
      this.#enlists.set(enlisting, resource);
      void enlisting.ignoreUnhandled();
    }
    // Knex takes a missing connection as a request for one of its own, and commits there.
    return Object.defineProperty(enlisting, "connection", {
      get() {
        throw new TypeError(`${resource}: enlist returns a promise: await it`);
      },
    });
  }

  async #beginLocal(resource: string, begin: (number: number) => Promise<LocalBranch>, present?: (hooks: Hooks) => unknown) {
    if (this.#isEnding) throw new Error(`${resource}: commit or rollback was requested, so the transaction accepts no more branches`);
    const number = this.#request ? randomBranchNumber() : this.#nextNumber();
    this.#beginning.set(number, resource);
    let local: LocalBranch;
    try {
      if (this.#request) {
        await this.#request.checkCluster(this.client);
        this.#lateness ??= findLateness(this.client, this.id);
      }
      local = await begin(number);
    } finally {
      // A branch that comes too late also prevents a repeated commit.
      if (!this.#isEnding) this.#beginning.delete(number);
    }
    if (this.#isEnding) {
      local.release?.();
      throw new Error(`${resource}: commit or rollback was requested, so the transaction accepts no more branches`);
    }
    this.#branches.push({ number, resource, payload: Buffer.alloc(0), local });
    if (this.#hold) this.#hold.drives = true;
    this.work.hasBegun = true;
    this.#branches.sort((first, second) => first.number - second.number);
    return present ? present(this.#hooks) : local;
  }

  /**
   * Lets one branch decide, because it is the only one, or because its participant cannot prepare: it commits after all
   * others have prepared. If the participant is then unreachable, the transaction waits for it.
   */
  setLastResource(number: number): void {
    if (this.#request) throw new Error("only the first caller of a transaction can choose its last resource");
    this.#lastResource = this.#branch(number).number;
  }

  /**
   * Makes the context for a call to a service, with which the service enlists itself as a branch. Each call needs a context of
   * its own. A repeated call must use the same one again.
   */
  callContext(): TransactionContext {
    if (this.#request) return this.#request.context.callContext();
    const { xid } = this;
    this.work.hasBegun = true;
    // The service calls the cluster.
    this.work.own.beginAttempt();
    const add = (name: string, enlist: () => Promise<void>) => this.#registrations.add(name, WatchedPromise.of(enlist()));
    return ownedBy({ add }, new TransactionContext(xid, this.#nextNumber()));
  }

  /** @internal */
  get callOrigin(): Transaction | IncomingCall {
    return this.#request ?? this;
  }

  /**
   * Waits for the thread of the holds, because a called service prepares before it replies.
   * @internal
   */
  async callerHeader(): Promise<string> {
    const { starting } = this.client.caller.holds;
    if (starting) await within(THREAD_START_TIMEOUT_MS, starting, () => undefined);
    const cluster = await this.client.clusterId();
    const leftMs = this.#deadline === undefined ? DEFAULT_CALL_TIMEOUT_MS : this.#deadline - performance.now();
    return `${cluster} ${Math.max(1, Math.ceil(leftMs))}`;
  }

  /**
   * Throws if work of this client cannot be a part of the transaction.
   * @internal
   */
  async checkCluster(client: Client): Promise<void> {
    if (client === this.client || (await client.clusterId()) === (await this.client.clusterId())) return;
    throw new Error("the current transaction belongs to another cluster: pass { independent: true } to atomic");
  }

  /**
   * Runs the function of an `atomic` within this transaction.
   * @internal
   */
  async runJoined<T>(client: Client, work: (transaction: Transaction) => T | PromiseLike<T>, options: AtomicOptions): Promise<T> {
    this.#joinedBlocks += 1;
    this.sessions.isShared = true;
    try {
      if (this.#isEnding) throw new Error("atomic cannot join a transaction that has ended: await it, or pass { independent: true }");
      if (options.key !== undefined || options.session) {
        throw new Error("an atomic that joins a transaction has no key or session: pass it to the outermost one, or { independent: true }");
      }
      this.#requireLevel(options.isolationLevel);
      if (client !== this.client) await this.checkCluster(client);
      const value = await runInScope(this, async () => await work(this));
      if (this.decision) throw new Aborted(this.id, this.decision);
      return value;
    } catch (error) {
      // Its writes cannot be told from the others.
      if (!this.#isEnding) this.calls.fail({ text: `an atomic within the transaction has failed: ${messageOf(error)}`, cause: error });
      throw error;
    } finally {
      this.#joinedBlocks -= 1;
    }
  }

  /** A branch that has begun cannot change its level, so an inner `atomic` can choose one only before the first. */
  #requireLevel(level: IsolationLevel | undefined): void {
    if (level === undefined || level === this.isolationLevel) return;
    checkIsolationLevel(level);
    const hasSession = this.#beginning.size > 0 || this.#branches.some(({ local }) => local);
    if (this.isolationLevel || hasSession) throw new Error(`the transaction has begun with another level than ${level}: ${SET_LEVEL_EARLIER}`);
    this.isolationLevel = level;
  }

  /**
   * Whether the branches are prepared for a caller, and then left to the cluster.
   * @internal
   */
  get isJoined(): boolean {
    return this.#request !== undefined;
  }

  /** @internal */
  get hasBranches(): boolean {
    return this.#branches.length + this.#beginning.size > 0;
  }

  /** @internal */
  get ends(): EndingBranch[] {
    return [...this.#branches, ...this.calls.ends];
  }

  /** @internal */
  get mayBePartlyCommitted(): boolean {
    return this.#mayBePartlyCommitted;
  }

  /**
   * Requests can wait for each other's connections in a circle that no database sees.
   * @internal
   */
  limitWait<Connection>(resource: string, connect: Connect<Connection>): Connect<Connection> {
    return this.#request ? limitPoolWait(resource, connect, this.calls) : endWaitWith(this, resource, connect);
  }

  /** @internal */
  get deadline(): number {
    return this.#deadline ?? Infinity;
  }

  /** @internal */
  get enclosing(): Transaction | undefined {
    const outer = this.#enclosing?.deref();
    return outer?.isEnding ? outer.enclosing : outer;
  }

  /** @internal */
  dropConnections(): void {
    for (const { local } of this.#branches) if (local) local.dropsConnection = true;
  }

  /**
   * A framework turns each error into the same status, so this adds the error of a statement.
   * @internal
   */
  explainRefusal(text: string): Failure {
    const conflict = this.#statementErrors.find((error) => findConflict(error));
    return { text: conflict ? `${text}: ${messageOf(conflict)}` : text };
  }

  /**
   * Call it after the rollback, which shows whether a connection was lost.
   * @internal
   */
  isConflict({ isConflict, isOfCall, cause }: Failure): boolean {
    if (isConflict || isOfCall) return Boolean(isConflict);
    return [cause, ...this.#statementErrors].some((error) => this.#isTransient(error));
  }

  get #statementErrors(): unknown[] {
    return this.#branches.flatMap(({ local }) => local?.errors ?? []);
  }

  /**
   * The end of a joined request. Returns its prepared branches, or rolls them back and leaves the reason in `calls`.
   * @internal
   */
  async prepareForCaller(): Promise<PreparedBranch[]> {
    const { calls } = this;
    if (this.#rollbackReason !== undefined) calls.fail({ text: `the service rolled back: ${this.#rollbackReason}` });
    const fail = (cause: unknown) => calls.fail({ text: messageOf(cause), cause });
    if (!calls.failure) await this.runHooksBeforeCommit().catch(fail);
    if (this.#hooks.hasAfterCommit) calls.fail({ text: NO_AFTER_COMMIT });
    if (this.loans.isUsed) await this.loans.close();
    if (this.#registrations.isRunning) await this.#waitForRegistrations();
    const fault = this.#findUnawaited();
    if (fault !== undefined) calls.fail({ text: fault });
    const isFirstEnd = !this.#isEnding;
    this.#isEnding = true;
    const lateness = calls.close() ? undefined : await this.#lateness;
    if (lateness) calls.fail({ text: lateness });
    const prepared = calls.failure ? [] : await Promise.all(this.#branches.map((branch) => this.#prepareForCaller(branch).catch(fail)));
    if (calls.failure) {
      await this.#abandonUnprepared(isFirstEnd);
      // No vote has left this process, so the rollback needs no decision.
      await this.#settle("ABORTED");
      this.#releaseAll();
    }
    for (const { local, vote } of calls.failure ? [] : this.#branches) {
      if ((await vote)?.staysOpen) await local?.settle("COMMITTED");
      else if (local?.forget) local.forget();
      else local?.release?.();
    }
    await this.#hooks.afterEnd(this.id, calls.failure ? "ABORTED" : "COMMITTED");
    return calls.failure ? [] : prepared.filter((branch) => branch !== undefined);
  }

  async #prepareForCaller(branch: Branch): Promise<PreparedBranch | undefined> {
    const { number, resource } = branch;
    if (!branch.local) {
      await this.#request?.checkCluster(this.client);
      branch.credential ??= await this.client.enlist(this.id, { number, resource, payload: branch.payload });
      return undefined;
    }
    const { vote, reason, payload } = await this.#prepare(branch);
    if (vote === "REFUSED") this.calls.fail({ text: reason?.text ?? `${resource} has refused`, isConflict: reason?.retryable });
    return vote === "PREPARED" ? { number, resource, payload, vote, forgotten: true } : undefined;
  }

  /**
   * Commits in all participants or in none, and returns the outcome. A refused transaction is a result, not an exception.
   *
   * Throws `Unknown` if no node answers in time. Branches that the client drives stay prepared then, until the
   * cluster settles them. Call `commit` again for the outcome. After its subclass `HeuristicOutcome`, check the data instead.
   */
  async commit(): Promise<Decision> {
    if (this.#request || (this.#joinedBlocks > 0 && currentTransaction() === this)) {
      const text = "commit was called in work that has joined a transaction: only its first caller commits";
      this.calls.fail({ text });
      throw new Error(text);
    }
    if (this.#hooks.isEmpty) return this.#checkAndCommit();
    // The branch of a failed hook refuses.
    await this.runHooksBeforeCommit().catch(() => undefined);
    const decision = await this.#checkAndCommit();
    await this.#hooks.afterEnd(this.id, this.#outcome);
    return decision;
  }

  /** @internal */
  async runHooksBeforeCommit(): Promise<void> {
    if (!this.#isEnding && !this.#hooks.isEmpty) await runInScope(this, () => this.#hooks.beforeCommit());
  }

  async #waitForRegistrations(): Promise<void> {
    this.#registrations.markOverdue();
    await this.#registrations.waitForAll();
  }

  #findUnawaited(): string | undefined {
    // Work that is refused after the end is no reason to abort a repeated commit.
    const cutWork = this.#isEnding ? undefined : this.loans.fault;
    if (cutWork !== undefined) return cutWork;
    const unawaited = [...this.#enlists].filter(([call]) => !call.isAwaited).map(([, resource]) => resource);
    const [missing] = [...this.#beginning.values(), ...unawaited];
    if (missing !== undefined) return `${missing}: enlist was not awaited before the commit`;
    return this.#joinedBlocks > 0 ? "an atomic within the transaction was not awaited before the commit" : this.#registrations.fault;
  }

  async #checkAndCommit(): Promise<Decision> {
    if (this.loans.isUsed && !this.#isEnding) await this.loans.close();
    if (this.#registrations.isRunning) await this.#waitForRegistrations();
    let fault = this.calls.close()?.text ?? this.#findUnawaited();
    if (fault === undefined && this.calls.receipts.length > 0 && !this.#hasSentCommit) {
      this.#isEnding = true;
      fault = await this.calls.commitReceipts(this.client.caller);
    }
    if (fault !== undefined) {
      const decision = await this.rollback(fault);
      warnIfUnread(this.id, decision);
      return decision;
    }
    this.#isEnding = true;
    this.#hold?.start();
    try {
      if (this.needsDate) await this.client.caller.learnDate();
      const { starting } = this.client.caller.holds;
      if (starting && this.#hold?.drives) await within(THREAD_START_TIMEOUT_MS, starting, () => undefined);
      return await this.#commit();
    } finally {
      this.#hold?.end();
    }
  }

  async #prepareAndSend(): Promise<TransactionStatus> {
    const request = {
      xid: xidBytes(this.id),
      branches: [...(await Promise.all(this.#branches.map((branch) => this.#prepare(branch)))), ...this.calls.prepared],
      voteTimeoutMs: this.options.voteTimeoutMs,
      delegate: this.#lastResource,
      session: this.options.session,
    };
    this.#hasSentCommit = true;
    const resources = this.#branches.map(({ resource }) => resource);
    return this.client.caller.start(this.work, resources, "Transactions/Commit", request, this.#voteTimeoutMs, hasOutcome);
  }

  async #commit(): Promise<Decision> {
    let reply: TransactionStatus;
    try {
      reply = await this.#kept.during(() => this.#prepareAndSend());
      this.#hold?.end();
      this.#saveCredentials(reply);
      recordSettlements(this.#branches, readStatus(reply));
      // The cluster settles branches behind a full pooler.
      const settled = reply.branches.filter(({ vote, settlement }) => vote === "PREPARED" && settlement === "DONE");
      for (const { number, local } of this.#branches) {
        if (settled.some((each) => each.number === number)) local?.noticeSettlement?.();
        if (local && "dropsConnection" in local) local.dropsConnection = reply.reason?.sourceCode === "FORMER_SERVER";
      }
      this.decision = readDecision(reply);
    } catch (error) {
      // The transaction is not aborted yet. That has to be recorded before a branch rolls back.
      if (error instanceof Refused && this.ends.some((branch) => branch.local)) {
        await this.rollback(`its commit was refused: ${error.message}`).catch((failure: unknown) => {
          if (failure instanceof HeuristicOutcome) throw failure;
        });
      }
      this.#releaseAll();
      throw error;
    }
    const { decision } = this;
    await this.#settle(decision.outcome);
    // Those that did not prepare in time have nothing to settle.
    this.#releaseAll();
    if (!this.calls.isEmpty) await this.calls.waitForSettlements(this.client.caller, readStatus(reply));
    await this.#confirm(decision);
    warnIfUnread(this.id, decision);
    return decision;
  }

  /** `decision` must not report an outcome that a branch has not followed. */
  async #confirm(decision: Decision): Promise<Decision> {
    this.decision = undefined;
    await checkEnds(this.client, this.id, decision.outcome, this.ends);
    this.#outcome = decision.outcome;
    return (this.decision = decision);
  }

  /** Aborts the transaction, unless it has committed. Returns the recorded outcome. */
  async rollback(reason = ""): Promise<Decision> {
    const [isFirstEnd, isFirstRollback] = [!this.#isEnding, this.#rollbackReason === undefined];
    this.#isEnding = true;
    this.#rollbackReason = reason;
    this.calls.close();
    this.work.hasBegun = true;
    try {
      const decision = await this.#kept.during(async () => {
        await this.#abandonUnprepared(isFirstEnd);
        if (isFirstRollback) this.client.caller.throwIfUnreachable(this.work.own);
        return this.#abortAtCluster(reason);
      });
      this.decision = decision;
      // It may have committed with other branches than these. Then the cluster settles them.
      if (decision.outcome === "ABORTED") await this.#settle("ABORTED");
      return await this.#confirm(decision);
    } catch (error) {
      throw findDamage(this.id, this.ends) ?? error;
    } finally {
      this.#hold?.end();
      this.#releaseAll();
      await this.#hooks.afterEnd(this.id, isFirstEnd ? "ABORTED" : this.#outcome);
    }
  }

  async #abortAtCluster(reason: string): Promise<Decision> {
    const { calls, client } = this;
    const failure = calls.failure?.text === reason ? calls.failure : undefined;
    const isConflict = failure !== undefined && this.isConflict(failure);
    const listed = this.#hasSentCommit ? undefined : await calls.abort(client.caller, this.id, reason, isConflict);
    const decision = listed ?? (await client.rollback(this.id, reason, this.work.own));
    if (!failure || decision.committed) return decision;
    if (isOwnRollback(decision, diagnostic(reason))) return { ...decision, reason, retryable: isConflict };
    // A service that had made calls of its own aborts with a refused vote.
    const retryable = decision.retryable || (isConflict && decision.code === "REFUSED");
    return { ...decision, reason: `${decision.reason} (${reason})`, retryable };
  }

  async #abandonUnprepared(isFirstEnd: boolean): Promise<void> {
    const untouched = this.#branches.filter((branch) => branch.local && !branch.vote);
    const announced = isFirstEnd && !this.#hooks.isEmpty && this.#hooks.beforeRollback();
    // They were never prepared, so they need no decision.
    const abandoned = untouched.map(async (branch) => {
      branch.vote = Promise.resolve({ vote: "REFUSED", reason: { text: "the application rolled back" } });
      if (announced) await announced;
      if (!branch.local) return;
      const settlement = await within<Settlement | "late" | undefined>(this.#voteTimeoutMs, branch.local.settle("ABORTED"), () => "late");
      if (!settlement && "doubt" in branch.local) this.#hasLostBranch = true;
    });
    await Promise.all(abandoned);
  }

  /**
   * The end of a function that has thrown. Returns the error for its caller.
   * @internal
   */
  async fail(error: unknown): Promise<unknown> {
    const failure = this.calls.close();
    const failedCall = failure?.isOfCall && this.#rollbackReason === undefined ? failure.text : undefined;
    // If the rollback gets lost, the transaction's timeout has the same effect.
    if (!this.decision) await this.rollback(this.#rollbackReason ?? failedCall ?? diagnostic(error)).catch(() => undefined);
    const damage = findDamage(this.id, this.ends, error);
    if (damage) return damage;
    const { decision } = this;
    if (failedCall && !decision && !this.#hasSentCommit) {
      // Nobody has asked for a commit, so the abort is certain. The locks may still be held, so it is not repeated.
      const reason = `${failedCall} (the cluster has not confirmed the abort)`;
      return new Aborted(this.id, { committed: false, outcome: "ABORTED", code: "ROLLBACK", reason, retryable: false }, { cause: error });
    }
    if (!decision || this.#outcome !== "ABORTED" || this.#rollbackReason === undefined) return error;
    if (failedCall) return new Aborted(this.id, decision, { cause: error });
    const [sourceCode, isTransient] = [findConflict(error), this.#isTransient(error)];
    if (!isTransient && !(this.#kept.isUsed && isInterruption(error))) return error;
    const isOwn = isOwnRollback(decision, diagnostic(this.#rollbackReason));
    if (isOwn && isTransient) this.decision = { ...decision, ...(sourceCode && { sourceCode }), retryable: true };
    return isOwn || sourceCode ? error : new Aborted(this.id, decision, { cause: error });
  }

  /** A call to a service fails with the same codes as a lost branch, so the error alone does not show that. */
  #isTransient(error: unknown): boolean {
    return findConflict(error) !== undefined || (this.#hasLostBranch && isInterruption(error));
  }

  /**
   * Whether the work may run again after `atomic` has thrown this. Adds the reason to an error that looks retryable and is not.
   * @internal
   */
  mayRepeatAfter(error: unknown): boolean {
    const looksRetryable = error instanceof Aborted ? error.xid === this.id && error.decision.retryable : this.#isTransient(error);
    if (!looksRetryable) return false;
    const obstacle = this.#findObstacleToRetry();
    if (obstacle) explainNoRetry(error, obstacle);
    return !obstacle;
  }

  #findObstacleToRetry(): string | undefined {
    if (this.#outcome === "COMMITTED") return "the function has committed the transaction itself";
    if (!this.#outcome || !this.decision) return "the cluster has not confirmed an abort";
    if (this.#mayBePartlyCommitted) return "the application ended a branch itself, so its work may be committed";
    return this.decision.retryable ? undefined : `the transaction was aborted for another reason: ${this.decision.reason}`;
  }

  /** @internal */
  get kept(): KeptConnections {
    return this.#kept;
  }

  /**
   * The end of `run` and `atomic`. A function that has asked for a rollback does not commit, even if that call had no answer.
   * @internal
   */
  finish(): Promise<Decision> {
    return this.#rollbackReason === undefined ? this.commit() : this.rollback(this.#rollbackReason);
  }

  /** @internal */
  get isEnding(): boolean {
    return this.#isEnding;
  }

  #releaseAll(): void {
    for (const { local } of this.#branches) local?.release?.();
  }

  get #voteTimeoutMs(): number {
    return this.options.voteTimeoutMs || DEFAULT_VOTE_TIMEOUT_MS;
  }

  /** Returns a branch as it is sent with Commit. One that the client drives is prepared first, once. */
  async #prepare(branch: Branch) {
    const { number, resource, payload, credential, local } = branch;
    if (!local) return { number, resource, payload, credential };
    branch.vote ??= within(this.options.voteTimeoutMs || DEFAULT_PREPARE_TIMEOUT_MS, local.prepare(), () => {
      return { vote: "REFUSED", reason: { text: `${resource} did not prepare in time`, retryable: true }, mayBePrepared: true };
    });
    const { vote, reason, mayBePrepared, mayBeCommitted, payload: evidence = payload } = await branch.vote;
    if (mayBeCommitted) this.#mayBePartlyCommitted = true;
    return { number, resource, payload: payloadBytes(evidence), credential, vote, reason, mayBePrepared };
  }

  /** Ends the branches that the client drives, and reports the prepared ones, so that the cluster need not call them. */
  async #settle(outcome: Outcome): Promise<void> {
    const settled = this.#branches.map(async (branch) => {
      const { number, credential, local, vote } = branch;
      const voted = await vote;
      if (!local || (voted?.vote !== "PREPARED" && !voted?.staysOpen)) return undefined;
      const settlement = await within(this.#voteTimeoutMs, local.settle(outcome), () => undefined);
      if (settlement === "DONE") branch.settlement ??= settlement;
      // After a lost session, the branch may have been ended by hand. Only the branches of databases have this field.
      if (!settlement && !voted.staysOpen && "doubt" in local) local.doubt ??= "may be missing";
      return voted.staysOpen ? undefined : settlement && credential && { number, settlement, credential };
    });
    const branches = (await Promise.all(settled)).filter((branch) => branch !== undefined);
    if (branches.length > 0) this.client.send("Branches/ReportSettled", { xid: xidBytes(this.id), branches });
  }

  #saveCredentials({ credentials }: TransactionStatus): void {
    for (const branch of this.#branches) {
      branch.credential = credentials.find(({ number }) => number === branch.number)?.credential ?? branch.credential;
    }
  }

  #branch(number: number): Branch {
    const found = this.#branches.find((branch) => branch.number === number);
    if (!found) throw new RangeError(`the transaction has no branch ${number}: add it first`);
    return found;
  }

  #nextNumber(): number {
    if (this.#request) return this.#request.context.callContext().branch;
    if (this.#lastNumber >= MAX_STEP) throw new RangeError(`a transaction has at most ${MAX_STEP} branches and calls`);
    this.#lastNumber += 1;
    return this.#lastNumber;
  }
}
