/**
 * Steps of sagas whose effect is outside the database, such as a charge at a provider with idempotency keys.
 *
 *     intention ─▶ call ─▶ answer ─▶ undo ─▶ undone       Each record is a local transaction. None is open in between.
 *
 * The intention is a record of the branch table under the step's number with bit 31 set. A call writes it, and an undo or
 * a fence writes a tombstone in its place, so the first of them decides whether the provider is ever called.
 *
 * An undo comes without the results of earlier steps, but may have to repeat the call. So the column `result` of the
 * intention has them, as a PrepareRequest. What does not fit follows in further records, counted in bits 24 to 30.
 *
 * The intention's `vote_timeout_ms` is the time at which it was written. A long one has no time, because all its
 * writers must cut the same bytes. Then, as for one of an earlier release, part 126 has the time. Part 127 has the undo's.
 */

import { Gates } from "../core/gates.js";
import { warn } from "../core/report.js";
import { State } from "../db/branch-state.js";
import type { SqliteDatabase } from "../db/driver.js";
import type { MysqlPool, PostgresPool } from "../db/lease.js";
import type { Pool } from "../db/postgres-types.js";
import { jsonBytes, method, readResult } from "../rpc/api.js";
import { BranchTable, MAX_RESULT, Refusal, type StepCall, encodeResult, stepCall } from "./branch-table.js";
import type { BranchCall, BranchId, OnePhaseCall, OnePhaseReply, PrepareCall, PrepareReply, SettleReply } from "./calls.js";
import { type Key, type Listed, MAX_LIMIT, compareKeys, isListing } from "./listing.js";
import { Bounds } from "./parking.js";
import type { Participant } from "./participant.js";
import { type Request, type Row, plan } from "./rules.js";
import { IN_PROGRESS, type Store, reasonOf } from "./store.js";

/** The code of an external step. Give both functions a timeout: the next request about the step waits for them. */
export interface ExternalHandler<Input = unknown, Result = unknown> {
  /**
   * Sends `step.key` as the idempotency key, and returns the result. Throws `Refusal` only if nothing has happened under that
   * key, and nothing will. After any other error it is repeated, also before an undo.
   */
  call(step: StepCall<Input>): Result | Promise<Result>;
  /** Compensates a call that has taken effect. It is repeated until it returns. */
  undo(step: StepCall<Input>, undoKey: string, result: Result): unknown;
}

/** `connect` and `safeUndo` do not apply to a pivot or retriable step. */
export interface ExternalOptions<Input = unknown> {
  /** Runs before the first call, and must have no effect. While it throws, the step has not begun, so an abort calls nothing. */
  connect?(step: StepCall<Input>): unknown;
  /**
   * At an abort, a call without an answer is not repeated, and `undo` gets the result `undefined`. The provider must then ignore
   * a call that comes late.
   */
  safeUndo?: boolean;
  /** The step is parked if its call or undo was first tried longer ago. Default: 23 hours. */
  keyLifetimeMs?: number;
  /** The step is parked when its call or undo has failed this often in this process. Default: no limit. */
  attempts?: number;
  /** An abort undoes the earlier steps while this one is parked. */
  undoEarlierWhenParked?: boolean;
}

const INTENTION = 0x8000_0000;
const NEXT_PART = 0x0100_0000;
const CALL_TIME = 126;
const UNDO_TIME = 127;
const EMPTY = Buffer.alloc(0);
/** Makes the cluster show that the step is not undone. */
const NO_UNDO = reasonOf("VERDICT_NO_UNDO", "", false);
/** With it, the cluster repeats the undo if it knows that the step is done. */
const NO_RECORD = reasonOf("VERDICT_NO_RECORD", "", false);
const TOMBSTONE: Row = { state: State.RolledBack };
/** The listed state of a step that has only an intention, or a tombstone. */
const UNANSWERED = new Map<number, number>([[State.Done, IN_PROGRESS], [State.RolledBack, State.RolledBack]]);

/** A participant for a step, pivot or retriable step that calls another system. */
export class ExternalStep implements Participant {
  readonly #branches = new Gates<string>();

  private constructor(
    private readonly table: BranchTable,
    private readonly handler: ExternalHandler | { call: ExternalHandler["call"]; undo: null },
    private readonly options: ExternalOptions,
    private readonly bounds: Bounds,
  ) {}

  /**
   * `database` is as for `BranchTable.open`, and has the step's records. With SQLite too, the functions may be asynchronous.
   * With `undo: null`, an abort does not repeat a step's call that has no answer. A warning says that it may have happened.
   */
  // eslint-disable-next-line @typescript-eslint/no-explicit-any
  static async open<Input = any, Result = any>(
    database: PostgresPool | MysqlPool | SqliteDatabase,
    handler: ExternalHandler<Input, Result> | { call(step: StepCall<Input>): Result | Promise<Result>; undo: null },
    options: ExternalOptions<Input> = {},
  ): Promise<ExternalStep> {
    const bounds = new Bounds(options.keyLifetimeMs, options.attempts, options.undoEarlierWhenParked);
    // The table works only on a branch without a record that must not be called.
    const run = () => {
      throw new Refusal(`it was already undone or fenced, or is no step of a saga with a number below ${NEXT_PART}`);
    };
    return new ExternalStep(await BranchTable.open(database as Pool, { run, undo: () => undefined as never }), handler, options, bounds);
  }

  prepare(call: PrepareCall): Promise<PrepareReply> {
    return this.#answer({ kind: "prepare", call }, Boolean(call.step), () => this.table.prepare(call));
  }

  commit(call: BranchCall): Promise<SettleReply> {
    return this.#answer({ kind: "commit", call }, false, () => this.table.commit(call));
  }

  rollback(call: BranchCall): Promise<SettleReply> {
    return this.#answer({ kind: "rollback", call }, false, async (row) => {
      const reply = await this.table.rollback(call);
      if (reply.settlement !== "DONE") return reply;
      if (row?.state !== State.Done && row?.state !== State.Undone) return { ...reply, reason: NO_RECORD };
      return this.handler.undo === null ? { ...reply, reason: NO_UNDO } : reply;
    });
  }

  commitOnePhase(call: OnePhaseCall): Promise<OnePhaseReply> {
    if (isListing(call)) return this.table.listRecords(call, readSteps);
    return this.#answer({ kind: "onePhase", call }, Boolean(call.step) && !call.fence, () => this.table.commitOnePhase(call));
  }

  /** Such a step never waits for an outcome. */
  recover(): Promise<BranchId[]> {
    return Promise.resolve([]);
  }

  /** Brings the step's record up to date with the provider. Then the rules of a branch table give the reply. */
  #answer<Reply>(request: Request, mayStart: boolean, reply: (row?: Row) => Promise<Reply>): Promise<Reply> {
    const call: BranchCall & Partial<OnePhaseCall> = request.call;
    const { xid, number } = call.branch;
    return this.#branches.pass(`${xid}/${number}`, 1, async () => {
      let row = await this.table.recordOnce(call);
      if (!row && number < NEXT_PART && request.kind !== "commit") {
        if (mayStart && request.kind === "prepare") await this.#connectFirst(request.call);
        const intention = await (mayStart ? this.#intend(call) : this.table.recordOnce(part(call, 0), TOMBSTONE, true));
        if (intention?.state === State.Done && !call.step?.byHand) {
          if (request.kind === "rollback" && !this.#undoNeedsAnswer) row = await this.#assumeDone(call, intention);
          else row = await this.#callProvider(call, intention, request.kind === "onePhase");
        }
      }
      if (row?.state === State.Prepared) {
        throw new Error(`branch ${xid}/${number} was prepared by a branch table, which has to finish it`);
      }
      const todo = plan(request, row, false);
      if (row && todo.row && todo.run === "cancel") await this.#undo(call, row);
      return reply(row);
    });
  }

  get #undoNeedsAnswer(): boolean {
    return this.handler.undo !== null && !this.options.safeUndo;
  }

  async #connectFirst(call: PrepareCall): Promise<void> {
    if (!this.options.connect || (await this.table.recordOnce(part(call, 0)))) return;
    throwIfError(await this.options.connect(stepCall(call.branch, call.payload, call.step)));
  }

  /** The record bars further calls, and gives each attempt of the undo the same arguments. */
  #assumeDone(call: BranchCall, { payload }: Row): Promise<Row | undefined> {
    if (this.handler.undo === null) {
      const { xid, number } = call.branch;
      warn("VERDICT_MAY_HAVE_HAPPENED", `step ${xid}/${number} may have happened: its saga is aborted, and it has no answer and no undo`);
    }
    return this.table.recordOnce(call, { state: State.Done, payload });
  }

  async #firstTime(call: BranchCall, index: number): Promise<number> {
    const row = await this.table.recordOnce(part(call, index), { state: State.Done, result: Buffer.from(String(Date.now())) });
    return Number(row?.result?.toString());
  }

  /** Returns the intention, or the tombstone in its place. */
  async #intend(call: BranchCall & Partial<OnePhaseCall>): Promise<Row | undefined> {
    const results = (call.step?.results ?? []).map(({ number, value }) => ({ number, value })).sort((a, b) => a.number - b.number);
    const { requestSerialize } = method("Participant/Prepare");
    const timed = requestSerialize({ voteTimeoutMs: Date.now(), step: { results } });
    const data = timed.length < MAX_RESULT ? timed : requestSerialize({ step: { results } });
    let row: Row | undefined;
    // The last part is shorter than the others. The first one is the intention, and is written last.
    for (let index = Math.floor(data.length / MAX_RESULT); index >= 0; index--) {
      const result = data.subarray(index * MAX_RESULT, (index + 1) * MAX_RESULT);
      row = await this.table.recordOnce(part(call, index), { state: State.Done, payload: index ? EMPTY : call.payload, result }, true);
    }
    return row;
  }

  async #readIntention(call: BranchCall, { payload = EMPTY, result = EMPTY }: Row): Promise<{ step: StepCall<unknown>; sinceMs: number }> {
    const parts = [result];
    while (parts.at(-1)?.length === MAX_RESULT) {
      const row = await this.table.recordOnce(part(call, parts.length));
      if (!row) throw new Error(`a part of the intention of a step of ${call.branch.xid} is missing: restore the branch table`);
      parts.push(row.result ?? EMPTY);
    }
    const { step, voteTimeoutMs } = method("Participant/Prepare").requestDeserialize(Buffer.concat(parts)) as Partial<PrepareCall>;
    return { step: stepCall(call.branch, payload, step ?? null), sinceMs: voteTimeoutMs || (await this.#firstTime(call, CALL_TIME)) };
  }

  /** Returns the step's record. Another process may have written it meanwhile. */
  async #callProvider(call: BranchCall & Partial<OnePhaseCall>, intention: Row, isFinal: boolean): Promise<Row | undefined> {
    const { step, sinceMs } = await this.#readIntention(call, intention);
    // Another process may have answered an abort while this one waited.
    const known = this.#undoNeedsAnswer ? undefined : await this.table.recordOnce(call);
    if (known) return known;
    const value = await this.bounds.attempt(step.key, sinceMs, !this.#undoNeedsAnswer, async () => {
      try {
        return throwIfError(await this.handler.call(step));
      } catch (error) {
        if (!(error instanceof Refusal)) throw error;
        if (call.step?.retriable) throw new Error(`a retriable step cannot refuse, and is repeated: ${error.text}`, { cause: error });
        return error;
      }
    });
    const answer = value instanceof Refusal ? refusedRow(value) : await this.#keepResult(call, step.key, intention, value, isFinal);
    const row = await this.table.recordOnce(call, answer);
    if (row?.state === State.RolledBack && answer.state !== State.Refused) {
      throw new Error(`step ${step.key} took effect while it was finished by hand: check it at the provider`);
    }
    return row;
  }

  /** The call has taken effect. So if its result cannot be kept, it can refuse only after its undo. */
  async #keepResult(call: BranchCall, key: string, { payload }: Row, value: unknown, isFinal: boolean): Promise<Row> {
    const result = encodeResult(value);
    if (!(result instanceof Refusal)) return isFinal ? { state: State.Committed, result } : { state: State.Done, payload, result };
    if (isFinal || this.handler.undo === null) {
      warn(`VERDICT_${result.code}`, `dropped the result of step ${key}, which cannot be undone: ${result.text}`);
      return isFinal ? { state: State.Committed } : { state: State.Done, payload };
    }
    if (result.code === "RESULT_TOO_LONG") await this.#undo(call, { payload, result: jsonBytes(value) });
    else await this.#undo(call, { payload }, value);
    return refusedRow(result);
  }

  /** `value` stands for a result that has no bytes. */
  async #undo(call: BranchCall, { payload = EMPTY, result = EMPTY }: Partial<Row>, value = readResult(result)): Promise<void> {
    const { handler } = this;
    if (handler.undo === null) return;
    const step = { ...stepCall(call.branch, payload, null), result: value, rawResult: result };
    const [key, sinceMs] = [`${step.key}/undo`, await this.#firstTime(call, UNDO_TIME)];
    await this.bounds.attempt(key, sinceMs, false, async () => throwIfError(await handler.undo(step, key, step.result)));
  }
}

/** One record for each step: its own, or else what its intention shows. */
async function readSteps(store: Store, after: Key, limit: number): Promise<Listed[]> {
  const steps = new Map<string, Listed>();
  for (let cursor = after; ; ) {
    const rows = await store.records(cursor, MAX_LIMIT);
    for (const row of rows.filter(({ number }) => number < INTENTION + NEXT_PART)) {
      const [number, state] = row.number < INTENTION ? [row.number, row.state] : [row.number - INTENTION, UNANSWERED.get(row.state)];
      const name = `${row.xid.toString("hex")}/${number}`;
      if (state !== undefined && !steps.has(name)) steps.set(name, { xid: row.xid, number, state });
    }
    for (const { xid, number } of rows) {
      const undone = steps.get(`${xid.toString("hex")}/${number - INTENTION - UNDO_TIME * NEXT_PART}`);
      if (undone?.state === State.Done) undone.state = IN_PROGRESS;
    }
    const last = rows[MAX_LIMIT - 1];
    // The last xid of a full page may have further intentions.
    const found = [...steps.values()].filter((step) => compareKeys(step, after) > 0 && !last?.xid.equals(step.xid));
    if (!last || found.length >= limit) return found.sort(compareKeys).slice(0, limit);
    cursor = last;
  }
}

function part(call: BranchCall, index: number): BranchCall {
  return { ...call, branch: { xid: call.branch.xid, number: INTENTION + index * NEXT_PART + call.branch.number } };
}

function refusedRow({ text, code, retryable }: Refusal): Row {
  return { state: State.Refused, reason: reasonOf(text, code, retryable) };
}

/** An error that the service returns, instead of throwing it, must not count as success. */
function throwIfError(value: unknown): unknown {
  if (value instanceof Error) throw value;
  return value;
}
