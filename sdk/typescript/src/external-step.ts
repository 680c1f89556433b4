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
 */

import { jsonBytes, method, readResult } from "./api.js";
import { BranchTable, MAX_RESULT, Refusal, type StepCall, encodeResult, stepCall } from "./branch-table.js";
import { Gates } from "./gates.js";
import type { MysqlPool, PostgresPool } from "./lease.js";
import type {
  BranchCall, BranchId, OnePhaseCall, OnePhaseReply, Participant, PrepareCall, PrepareReply, SettleReply,
} from "./participant.js";
import type { Pool } from "./postgres.js";
import { warn } from "./report.js";
import { type Request, type Row, State, plan } from "./rules.js";
import type { SqliteDatabase } from "./store-sqlite.js";
import { reasonOf } from "./store.js";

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

const INTENTION = 0x8000_0000;
const NEXT_PART = 0x0100_0000;
const EMPTY = Buffer.alloc(0);
const TOMBSTONE: Row = { state: State.RolledBack };

/** A participant for a step, pivot or retriable step that calls another system. */
export class ExternalStep implements Participant {
  readonly #branches = new Gates<string>();

  private constructor(
    private readonly table: BranchTable,
    private readonly handler: ExternalHandler,
  ) {}

  /** `database` is as for `BranchTable.open`, and has the step's records. With SQLite too, the functions may be asynchronous. */
  // eslint-disable-next-line @typescript-eslint/no-explicit-any
  static async open<Input = any, Result = any>(
    database: PostgresPool | MysqlPool | SqliteDatabase, handler: ExternalHandler<Input, Result>,
  ): Promise<ExternalStep> {
    // The table works only on a branch without a record that must not be called.
    const run = () => {
      throw new Refusal(`it was already undone or fenced, or is no step of a saga with a number below ${NEXT_PART}`);
    };
    return new ExternalStep(await BranchTable.open(database as Pool, { run, undo: () => undefined as never }), handler);
  }

  prepare(call: PrepareCall): Promise<PrepareReply> {
    return this.#answer({ kind: "prepare", call }, Boolean(call.step), () => this.table.prepare(call));
  }

  commit(call: BranchCall): Promise<SettleReply> {
    return this.#answer({ kind: "commit", call }, false, () => this.table.commit(call));
  }

  rollback(call: BranchCall): Promise<SettleReply> {
    return this.#answer({ kind: "rollback", call }, false, () => this.table.rollback(call));
  }

  commitOnePhase(call: OnePhaseCall): Promise<OnePhaseReply> {
    return this.#answer({ kind: "onePhase", call }, Boolean(call.step) && !call.fence, () => this.table.commitOnePhase(call));
  }

  /** Such a step never waits for an outcome. */
  recover(): Promise<BranchId[]> {
    return Promise.resolve([]);
  }

  /** Brings the step's record up to date with the provider. Then the rules of a branch table give the reply. */
  #answer<Reply>(request: Request, mayStart: boolean, reply: () => Promise<Reply>): Promise<Reply> {
    const call: BranchCall & Partial<OnePhaseCall> = request.call;
    const { xid, number } = call.branch;
    return this.#branches.pass(`${xid}/${number}`, 1, async () => {
      let row = await this.table.recordOnce(call);
      if (!row && number < NEXT_PART && request.kind !== "commit") {
        const intention = await (mayStart ? this.#intend(call) : this.table.recordOnce(part(call, 0), TOMBSTONE, true));
        if (intention?.state === State.Done && !call.step?.byHand) {
          row = await this.#callProvider(call, intention, request.kind === "onePhase");
        }
      }
      if (row?.state === State.Prepared) {
        throw new Error(`branch ${xid}/${number} was prepared by a branch table, which has to finish it`);
      }
      const todo = plan(request, row, false);
      if (row && todo.row && todo.run === "cancel") await this.#undo(call.branch, row);
      return reply();
    });
  }

  /** Returns the intention, or the tombstone in its place. */
  async #intend(call: BranchCall & Partial<OnePhaseCall>): Promise<Row | undefined> {
    const results = (call.step?.results ?? []).map(({ number, value }) => ({ number, value })).sort((a, b) => a.number - b.number);
    const data = method("Participant/Prepare").requestSerialize({ step: { results } });
    let row: Row | undefined;
    // The last part is shorter than the others. The first one is the intention, and is written last.
    for (let index = Math.floor(data.length / MAX_RESULT); index >= 0; index--) {
      const result = data.subarray(index * MAX_RESULT, (index + 1) * MAX_RESULT);
      row = await this.table.recordOnce(part(call, index), { state: State.Done, payload: index ? EMPTY : call.payload, result }, true);
    }
    return row;
  }

  async #readIntention(call: BranchCall, { payload = EMPTY, result = EMPTY }: Row): Promise<StepCall<unknown>> {
    const parts = [result];
    while (parts.at(-1)?.length === MAX_RESULT) {
      const row = await this.table.recordOnce(part(call, parts.length));
      if (!row) throw new Error(`a part of the intention of a step of ${call.branch.xid} is missing: restore the branch table`);
      parts.push(row.result ?? EMPTY);
    }
    const { step } = method("Participant/Prepare").requestDeserialize(Buffer.concat(parts)) as Partial<PrepareCall>;
    return stepCall(call.branch, payload, step ?? null);
  }

  /** Returns the step's record. Another process may have written it meanwhile. */
  async #callProvider(call: BranchCall & Partial<OnePhaseCall>, intention: Row, isFinal: boolean): Promise<Row | undefined> {
    const step = await this.#readIntention(call, intention);
    let value: unknown;
    let refusal: Refusal | undefined;
    try {
      value = throwIfError(await this.handler.call(step));
    } catch (error) {
      if (!(error instanceof Refusal)) throw error;
      if (call.step?.retriable) throw new Error(`a retriable step cannot refuse, and is repeated: ${error.text}`, { cause: error });
      refusal = error;
    }
    const answer = refusal ? refusedRow(refusal) : await this.#keepResult(step, intention, value, isFinal);
    const row = await this.table.recordOnce(call, answer);
    if (row?.state === State.RolledBack && answer.state !== State.Refused) {
      throw new Error(`step ${step.key} took effect while it was finished by hand: check it at the provider`);
    }
    return row;
  }

  /** The call has taken effect. So if its result cannot be kept, it can refuse only after its undo. */
  async #keepResult(step: StepCall<unknown>, { payload }: Row, value: unknown, isFinal: boolean): Promise<Row> {
    const result = encodeResult(value);
    if (!(result instanceof Refusal)) return isFinal ? { state: State.Committed, result } : { state: State.Done, payload, result };
    if (isFinal) {
      warn(`VERDICT_${result.code}`, `dropped the result of step ${step.key}, which cannot be undone: ${result.text}`);
      return { state: State.Committed };
    }
    if (result.code === "RESULT_TOO_LONG") await this.#undo(step.branch, { payload, result: jsonBytes(value) });
    else await this.#undo(step.branch, { payload }, value);
    return refusedRow(result);
  }

  /** `value` stands for a result that has no bytes. */
  async #undo(branch: BranchId, { payload = EMPTY, result = EMPTY }: Partial<Row>, value = readResult(result)): Promise<void> {
    const step = { ...stepCall(branch, payload, null), result: value, rawResult: result };
    throwIfError(await this.handler.undo(step, `${step.key}/undo`, step.result));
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
