/**
 * A branch table in PostgreSQL, MariaDB, MySQL or SQLite: makes a service with such a database a participant.
 *
 * The table `verdict_branch` records the state of each branch, in the local transaction in which the service works. So either
 * both are durable or neither is. Nothing is answered before the commit. Several processes can serve one resource with the
 * same database. Two resources need two databases, or two schemas.
 */

import { setTimeout as sleep } from "node:timers/promises";
import { poolSize } from "../adapters/adapt.js";
import { isMysqlPool } from "../adapters/drivers/mysql2.js";
import { isPostgresPool } from "../adapters/drivers/pg.js";
import { Gates } from "../core/gates.js";
import { messageOf } from "../core/report.js";
import { kindOf } from "../core/shapes.js";
import { type Work, wait, waitForHandler } from "../core/work.js";
import { type MysqlConnection, type SqliteDatabase, isSqlite } from "../db/driver.js";
import type { MysqlPool, MysqlPoolConnection, PostgresPool } from "../db/lease.js";
import type { Pool, PoolConnection, Queryable } from "../db/postgres-types.js";
import { jsonBytes, readResult, readResults, xidBytes } from "../rpc/api.js";
import type { BranchCall, BranchId, OnePhaseCall, OnePhaseReply, PrepareCall, PrepareReply, SettleReply, StepContext } from "./calls.js";
import { type Key, type Listed, isListing, readRequest, writePage } from "./listing.js";
import type { Participant } from "./participant.js";
import { type Fence, type Recorded, type Reply, type Request, type Row, type WorkResult, admit, afterWork, plan } from "./rules.js";
import { MysqlStore } from "./store-mysql.js";
import { PostgresStore } from "./store-postgres.js";
import { SqliteStore } from "./store-sqlite.js";
import { EndOfAttempt, type LockedBranch, PURGE_BATCH, type Store, reasonOf } from "./store.js";

/** Thrown by a service's function to refuse a branch for a business reason. */
export class Refusal extends Error {
  override readonly name = "Refusal";

  /** `text` is for people, `code` for programs. `retryable`: the same may succeed in a new transaction. */
  constructor(
    readonly text: string,
    readonly code = "",
    readonly retryable = false,
  ) {
    super(text);
  }
}

/** What a function of a service returns: a promise. With SQLite, the functions are synchronous. */
export type HandlerResult<Database, Value> = Database extends Queryable | MysqlConnection ? Promise<Value> : Value;

/**
 * A service's code. Each function works in the local transaction `db`, and must not end it. It may run again,
 * because the database may abort its transaction.
 */
export interface BranchHandler<Database = Queryable> {
  /** Reserves what the branch needs. Throws `Refusal` to refuse. Returns "READ_ONLY" if nothing has to be confirmed. */
  reserve(db: Database, branch: BranchId, payload: Buffer): HandlerResult<Database, void | "READ_ONLY">;
  /** Makes the reservation effective. Must not fail for a business reason. */
  confirm(db: Database, branch: BranchId, payload: Buffer): HandlerResult<Database, void>;
  /** Releases the reservation. Must not fail for a business reason. */
  cancel(db: Database, branch: BranchId, payload: Buffer): HandlerResult<Database, void>;
}

/** The code of a saga's step. The rules of `BranchHandler` apply. */
export interface StepHandler<Input = unknown, Database = Queryable> {
  /** Does the work, which takes effect at once. Returns the step's result, if any. Throws `Refusal` to abort the saga. */
  run(db: Database, call: StepCall<Input>): HandlerResult<Database, unknown>;
  /** Compensates the work with a new action, such as a refund. */
  undo(db: Database, call: StepCall<Input>): HandlerResult<Database, void>;
  /** Called after the saga has committed, to clear a pending mark. */
  confirm?(db: Database, call: StepCall<Input>): HandlerResult<Database, void>;
}

/** A call of a saga's step. */
export interface StepCall<Input> {
  branch: BranchId;
  /** What the client asks for. */
  input: Input;
  /** The same for each attempt: the idempotency key for other services. */
  key: string;
  /** The results of the steps before it, by their numbers. Empty in `undo` and `confirm`. */
  results: Map<number, unknown>;
  /** In `undo` and `confirm`: what `run` has returned, such as the id of the charge to refund. */
  result?: unknown;
  /** The exact bytes of `input`. */
  rawInput?: Buffer;
  /** The exact bytes of `results`. */
  rawResults?: Map<number, Buffer>;
  /** The exact bytes of `result`. */
  rawResult?: Buffer;
}

// eslint-disable-next-line @typescript-eslint/no-explicit-any
type Handler = BranchHandler<any> | StepHandler<any, any>;

/** The missing function lets TypeScript infer the parameters of `confirm`, which both kinds have. */
type EitherHandler<Database> =
  | (BranchHandler<Database> & { run?: undefined })
  // eslint-disable-next-line @typescript-eslint/no-explicit-any
  | (StepHandler<any, Database> & { reserve?: undefined });

/**
 * The most that a BLOB of MariaDB and MySQL holds.
 * @internal
 */
export const MAX_RESULT = 65_535;
const MAX_RETRIES = 10;
const PURGE_INTERVAL_MS = 1000;
const MAX_IN_DOUBT = 50_000;
const HOUR_MS = 3_600_000;

/** Tables may share a pool. */
const pools = new Gates<unknown>();

/** The participant. */
export class BranchTable implements Participant {
  #seen: Fence = { incarnation: 0, term: 0, horizonMs: 0 };
  #purgeAtMs = 0;
  readonly #branches = new Gates<string>();

  private constructor(
    private readonly store: Store,
    private readonly handler: Handler,
    private readonly database: unknown,
  ) {}

  /**
   * Opens the branch table of a database, and creates or migrates its tables. Throws if the settings of the database do
   * not make a commit durable. `database` is a pool of `pg` or `mysql2`, or a connection of `better-sqlite3`, which the service
   * may also use.
   */
  static async open<Connection extends PoolConnection>(
    database: PostgresPool<Connection>, handler: EitherHandler<Connection>,
  ): Promise<BranchTable>;
  static async open<Connection extends MysqlPoolConnection>(
    database: MysqlPool<Connection>, handler: EitherHandler<Connection>,
  ): Promise<BranchTable>;
  static async open<Database extends SqliteDatabase>(database: Database, handler: EitherHandler<Database>): Promise<BranchTable>;
  // eslint-disable-next-line @typescript-eslint/no-explicit-any
  static async open(database: Pool, handler: BranchHandler | StepHandler<any>): Promise<BranchTable>;
  static async open<Database extends SqliteDatabase>(
    // eslint-disable-next-line @typescript-eslint/no-explicit-any
    database: Database, handler: BranchHandler<Database> | StepHandler<any, Database>,
  ): Promise<BranchTable>;
  static async open(database: unknown, handler: Handler): Promise<BranchTable> {
    return new BranchTable(await openStore(database), handler, database);
  }

  prepare(call: PrepareCall): Promise<PrepareReply> {
    return this.#run({ kind: "prepare", call }, call.voteTimeoutMs) as Promise<PrepareReply>;
  }

  commit(call: BranchCall): Promise<SettleReply> {
    return this.#run({ kind: "commit", call }) as Promise<SettleReply>;
  }

  rollback(call: BranchCall): Promise<SettleReply> {
    return this.#run({ kind: "rollback", call }) as Promise<SettleReply>;
  }

  commitOnePhase(call: OnePhaseCall): Promise<OnePhaseReply> {
    if (isListing(call)) return this.listRecords(call, (store, after, limit) => store.records(after, limit));
    return this.#run({ kind: "onePhase", call }) as Promise<OnePhaseReply>;
  }

  recover(): Promise<BranchId[]> {
    return this.store.inDoubt(MAX_IN_DOUBT);
  }

  /** @internal */
  async listRecords(call: OnePhaseCall, read: (store: Store, after: Key, limit: number) => Promise<Listed[]>): Promise<OnePhaseReply> {
    // The fence stores the stamp, so the cluster from before the restore adds no record afterwards.
    await this.#run({ kind: "onePhase", call });
    const records = await read(this.store, ...readRequest(call.payload));
    // Read last, the horizon covers each record that was deleted meanwhile.
    return { conclusion: "COMMITTED", result: writePage(await this.store.horizonMs(), records) };
  }

  /**
   * Writes `row` if the branch has no record. Returns the record that it has afterwards. With `unlessExpired`, a branch behind
   * the horizon has none: its records may be partly deleted.
   * @internal
   */
  async recordOnce(call: BranchCall, row?: Row, unlessExpired = false): Promise<Row | undefined> {
    return ((await this.#run({ kind: "record", call, row, unlessExpired })) as Recorded).recorded;
  }

  async #run(request: Request, voteTimeoutMs = 0): Promise<Reply> {
    const by = voteTimeoutMs > 0 ? performance.now() + voteTimeoutMs : Infinity;
    const { xid, number } = request.call.branch;
    // One connection stays free for `recover`, which shows the cluster that this participant is alive.
    const run = () => pools.pass(this.database, Math.max(poolSize(this.database) - 1, 1), () => this.#retry(request, by));
    // A second call about a branch would only wait for its row.
    return this.#branches.pass(`${xid}/${number}`, 1, run);
  }

  /** Runs a call, with retries after deadlocks. After the time `by` nothing needs to be reserved any more. */
  async #retry(request: Request, by: number): Promise<Reply> {
    let work: WorkResult | undefined;
    for (let retries = 0; ; ) {
      const isInTime = performance.now() < by;
      try {
        const reply = await this.#attempt(request, work, by);
        this.#purge();
        return reply;
      } catch (error) {
        const cause = driverErrorOf(error);
        if (error instanceof WithoutEffect) {
          work = error.work;
        } else if (error instanceof NewStamp) {
          await this.store.saveStamp(request.call.stamp);
        } else if (this.store.isConflict(cause) && retries < MAX_RETRIES && isInTime) {
          retries += 1;
          await sleep(Math.min(2 ** retries, 100) * (0.5 + Math.random()));
        } else {
          const reason = this.store.refusalOf(cause);
          if (!reason || work || !isInTime || !isRefusable(request, reason.retryable)) throw error;
          // The next attempt records this refusal if the branch is still unknown.
          [work, retries] = [{ vote: "REFUSED", reason }, 0];
        }
      }
    }
  }

  /** Runs a call once, in one local transaction. `work` is the result of the service's work, if it was undone before. */
  async #attempt(request: Request, work: WorkResult | undefined, by: number): Promise<Reply> {
    // A message that is known to be outdated does not reach the database.
    admit(this.#seen, request.call.stamp, request.kind === "prepare");
    try {
      return await this.store.transaction(request.call.branch, (locked) => this.#answer(locked, request, work, by));
    } catch (error) {
      if (error instanceof Unchanged) return error.reply;
      throw error;
    }
  }

  *#answer(locked: LockedBranch, request: Request, work: WorkResult | undefined, by: number): Work<Reply> {
    const { call, kind } = request;
    const { incarnation } = locked.fence;
    const saved: Fence = {
      ...locked.fence,
      term: incarnation === this.#seen.incarnation ? this.#seen.term : 0,
      horizonMs: Math.max(locked.fence.horizonMs, this.#seen.horizonMs),
    };
    const fence = admit(saved, call.stamp, kind === "prepare");
    if (!saved.cluster || fence.incarnation !== incarnation) throw new NewStamp();
    this.#seen = fence;

    const bornAtMs = xidBytes(call.branch.xid).readUIntBE(0, 6);
    let todo = plan(request, locked.row, bornAtMs < fence.horizonMs);
    if (!todo.reply) {
      if (!work && performance.now() >= by) throw new Error("the vote would come too late");
      const result = work ?? (yield* this.#work(locked.db, call as PrepareCall));
      // What the service has changed must not stay.
      if (result.vote !== "PREPARED" && !work) throw new WithoutEffect(result);
      todo = afterWork(request, result);
    }
    if (!todo.row) throw new Unchanged(todo.reply as Reply);
    if (todo.run) yield* this.#finish(locked.db, todo.run, call.branch, locked.row ?? { ...todo.row, payload: call.payload });
    yield* wait(locked.save(todo.row, bornAtMs < fence.horizonMs ? fence.horizonMs + HOUR_MS : bornAtMs));
    return todo.reply as Reply;
  }

  /** Lets the service work on a new branch. */
  *#work(db: unknown, { branch, payload, step }: PrepareCall): Work<WorkResult> {
    const { handler } = this;
    try {
      if (!("run" in handler)) {
        const answer: unknown = yield* waitForHandler(handler.reserve(db, branch, payload));
        if (answer === false) throw new Refusal("its function returned false: throw Refusal to give a reason", "RETURNED_FALSE");
        const vote = answer === "READ_ONLY" ? "READ_ONLY" : "PREPARED";
        return { vote, result: Buffer.alloc(0), noConfirm: false };
      }
      const value = yield* waitForHandler(handler.run(db, stepCall(branch, payload, step)));
      const result = encodeResult(value);
      if (result instanceof Refusal) throw result;
      return { vote: "PREPARED", result, noConfirm: !handler.confirm };
    } catch (error) {
      if (error instanceof Refusal) return { vote: "REFUSED", reason: reasonOf(error.text, error.code, error.retryable) };
      throw error;
    }
  }

  *#finish(db: unknown, what: "confirm" | "cancel", branch: BranchId, row: Row): Work<void> {
    const { payload = Buffer.alloc(0), result = Buffer.alloc(0) } = row;
    const { handler } = this;
    if (!("run" in handler)) return yield* waitForHandler(handler[what](db, branch, payload));
    const call = { ...stepCall(branch, payload, null), result: readResult(result), rawResult: result };
    return yield* waitForHandler(what === "cancel" ? handler.undo(db, call) : handler.confirm?.(db, call));
  }

  /** Deletes old records of finished branches, in the background. */
  #purge(): void {
    const { horizonMs } = this.#seen;
    if (horizonMs < this.#purgeAtMs) return;
    this.#purgeAtMs = horizonMs + PURGE_INTERVAL_MS;
    const again = (deleted: number) => {
      if (deleted === PURGE_BATCH) this.#purgeAtMs = horizonMs;
    };
    // If it fails, the next purge deletes them.
    this.store.purge(horizonMs).then(again, () => undefined);
  }
}

/** Ends an attempt: the call changes nothing. */
class Unchanged extends EndOfAttempt {
  constructor(readonly reply: Reply) {
    super("unchanged");
  }
}

/** Ends an attempt: the service's work has to be undone before its result is recorded. */
class WithoutEffect extends EndOfAttempt {
  constructor(readonly work: WorkResult) {
    super("without effect");
  }
}

/** Ends an attempt: the cluster or its incarnation is new, and has to be durable first. */
class NewStamp extends EndOfAttempt {}

/** Whether an error of the database may refuse the branch. Otherwise the call is not answered, and repeated. */
function isRefusable(request: Request, isTemporary: boolean): boolean {
  if (request.kind !== "prepare" && request.kind !== "onePhase") return false;
  const { step } = request.call;
  return !step || (!isTemporary && !step.retriable);
}

/**
 * Returns the bytes of a step's result, or why it cannot be kept.
 * @internal
 */
export function encodeResult(value: unknown): Buffer | Refusal {
  let result: Buffer;
  try {
    result = value === undefined ? Buffer.alloc(0) : jsonBytes(value);
  } catch (error) {
    return new Refusal(`its result is not JSON: ${messageOf(error)}`, "RESULT_NOT_JSON");
  }
  if (result.length <= MAX_RESULT) return result;
  return new Refusal(`its result has ${result.length} bytes, at most ${MAX_RESULT} are kept`, "RESULT_TOO_LONG");
}

/** @internal */
export function stepCall(branch: BranchId, payload: Buffer, step: StepContext | null): StepCall<unknown> {
  const key = `${branch.xid}/${branch.number}`;
  return { branch, input: readResult(payload), rawInput: payload, key, ...readResults(step?.results ?? []) };
}

async function openStore(database: unknown): Promise<Store> {
  if (isMysqlPool(database)) return MysqlStore.open(database);
  if (isPostgresPool(database)) return PostgresStore.open(database);
  if (isSqlite(database)) return new SqliteStore(database);
  throw new TypeError(`a branch table needs a pool of pg or mysql2, or a Database of better-sqlite3, not ${kindOf(database)}`);
}

/** Drizzle wraps the driver's error in one that has the query and its parameters. */
function driverErrorOf(error: unknown): unknown {
  return error instanceof Error && "query" in error && "params" in error ? (error.cause ?? error) : error;
}
