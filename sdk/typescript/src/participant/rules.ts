/**
 * What a participant does with a call, by what it has recorded about the branch. These functions do no I/O: the caller carries
 * out the result and changes its record in one local transaction.
 */

import { State } from "../db/branch-state.js";
import type { Reason, Settlement } from "../rpc/api.js";
import type { BranchCall, OnePhaseCall, OnePhaseReply, PrepareCall, PrepareReply, SettleReply, Stamp } from "./calls.js";

/** What is recorded about a branch. */
export interface Row {
  state: State;
  /** What confirm or cancel will need. */
  payload?: Buffer;
  /** Why the branch was refused. */
  reason?: Partial<Reason>;
  /** What a step of a saga has returned. */
  result?: Buffer;
  /** The resource that has prepared the branch. Rows of release 0.1.5 and earlier have none. */
  owner?: string;
}

export type Request =
  | { kind: "prepare"; call: PrepareCall }
  | { kind: "commit"; call: BranchCall }
  | { kind: "rollback"; call: BranchCall }
  | { kind: "onePhase"; call: OnePhaseCall }
  /** Not from the cluster: writes `row` if the branch has no record. */
  | { kind: "record"; call: BranchCall; row?: Row; unlessExpired: boolean };

/** The record that a branch has after a request of the kind "record". */
export interface Recorded {
  recorded: Row | undefined;
}

export type Reply = PrepareReply | SettleReply | OnePhaseReply | Recorded;

/** What the service's work has resulted in. */
export type WorkResult =
  | { vote: "PREPARED"; result: Buffer; noConfirm: boolean }
  | { vote: "READ_ONLY" }
  | { vote: "REFUSED"; reason: Partial<Reason> };

export type Plan =
  /** Change nothing, and reply. Without a reply, the branch is new: let the service do its work, then see `afterWork`. */
  | { row?: undefined; reply?: Reply }
  /** Let the service confirm or cancel if `run` is set, record the row, and reply. */
  | { run?: "confirm" | "cancel"; row: Row; reply: Reply };

const DONE: SettleReply = { settlement: "DONE" };
const refused = (text: string): PrepareReply => ({ vote: "REFUSED", reason: { code: "REFUSED", text } });
const fenced = (text: string, retryable = false): OnePhaseReply => {
  return { conclusion: "FENCED", reason: { code: "REFUSED", text, retryable } };
};
const hazard = (settlement: Settlement, text: string): Plan => {
  return { reply: { settlement, reason: { code: "REFUSED", text } } };
};

/** `isExpired`: the transaction was begun before the horizon, so it can't commit if its branch is unknown. */
export function plan(request: Request, known: Row | undefined, isExpired: boolean): Plan {
  const { kind, call } = request;
  // Resources that share a table list each other's branches, and would end them with the wrong functions.
  if (known?.owner !== undefined && known.owner !== call.resource) {
    throw new Error(`the branch belongs to ${known.owner}, which shares this table: only a process that serves ${known.owner} can end it`);
  }
  switch (kind) {
    case "record":
      if (isExpired && request.unlessExpired) return { reply: { recorded: undefined } };
      if (known || !request.row) return { reply: { recorded: known } };
      return { row: request.row, reply: { recorded: request.row } };
    case "prepare":
      return { reply: onPrepare(known, isExpired) };
    case "commit":
      return onCommit(known);
    case "rollback":
      return onRollback(known, isExpired);
    case "onePhase":
      return call.step?.byHand ? onByHand(known) : onOnePhase(known, isExpired, call.fence);
  }
}

function onPrepare(known: Row | undefined, isExpired: boolean): PrepareReply | undefined {
  switch (known?.state) {
    case undefined:
      return isExpired ? refused("the transaction is older than this participant's records") : undefined;
    case State.Prepared:
    case State.Done:
    case State.Committed:
      return { vote: "PREPARED", result: known.result, noConfirm: known.state === State.Done };
    case State.ReadOnly:
      return { vote: "READ_ONLY" };
    case State.Refused:
      return { vote: "REFUSED", reason: known.reason };
    case State.RolledBack:
    case State.Undone:
      return refused("the branch was already rolled back");
  }
}

function onCommit(known: Row | undefined): Plan {
  switch (known?.state) {
    case undefined:
      return hazard("HEURISTIC_HAZARD", "told to commit an unknown branch: it was never prepared, or its record was lost");
    case State.Prepared:
      return { run: "confirm", row: { state: State.Committed, result: known.result }, reply: DONE };
    case State.ReadOnly:
    case State.Done:
    case State.Committed:
      return { reply: DONE };
    case State.Refused:
      return hazard("HEURISTIC_ROLLBACK", "told to commit a branch that refused");
    case State.RolledBack:
    case State.Undone:
      return hazard("HEURISTIC_ROLLBACK", "told to commit a branch that was rolled back");
  }
}

function onRollback(known: Row | undefined, isExpired: boolean): Plan {
  switch (known?.state) {
    case undefined:
    case State.ReadOnly:
      return !known && isExpired ? { reply: DONE } : { row: { state: State.RolledBack }, reply: DONE };
    case State.Prepared:
      return { run: "cancel", row: { state: State.RolledBack }, reply: DONE };
    case State.Done:
      return { run: "cancel", row: { state: State.Undone }, reply: DONE };
    case State.Refused:
    case State.RolledBack:
    case State.Undone:
      return { reply: DONE };
    case State.Committed:
      return hazard("HEURISTIC_COMMIT", "told to roll back a branch that was committed");
  }
}

function onOnePhase(known: Row | undefined, isExpired: boolean, fence: boolean): Plan {
  const ended: { row: Row; reply: OnePhaseReply } = fence
    ? { row: { state: State.RolledBack }, reply: fenced("the branch was fenced before it committed", true) }
    : { row: { state: State.Committed }, reply: { conclusion: "COMMITTED" } };
  switch (known?.state) {
    case undefined:
      if (isExpired) return { reply: fenced("the transaction is older than this participant's records") };
      return fence ? ended : {};
    case State.Prepared:
    case State.Done:
      return { run: fence ? "cancel" : "confirm", row: ended.row, reply: ended.reply };
    case State.ReadOnly:
      return ended;
    case State.Refused:
      return { reply: { conclusion: "FENCED", reason: known.reason } };
    case State.Committed:
      return { reply: { conclusion: "COMMITTED", result: known.result } };
    case State.RolledBack:
    case State.Undone:
      return { reply: fenced("the branch was already rolled back or fenced") };
  }
}

/** People did or undid the step. COMMITTED tells that the service had done or undone it as well. */
function onByHand(known: Row | undefined): Plan {
  switch (known?.state) {
    case State.Refused:
    case State.RolledBack:
      return { reply: { conclusion: "FENCED" } };
    case State.Committed:
    case State.Undone:
      return { reply: { conclusion: "COMMITTED", result: known.result } };
    default:
      return { row: { state: State.RolledBack }, reply: fenced("people have finished the step", true) };
  }
}

/**
 * What to record and to reply after the service's work on a new branch. Throws if a retriable step refuses: it has to succeed
 * later, so nothing is recorded.
 */
export function afterWork({ kind, call }: Request, work: WorkResult): Plan & { row: Row } {
  const isPrepare = kind === "prepare";
  if (work.vote === "REFUSED") {
    if (kind === "onePhase" && call.step?.retriable) {
      throw new Error(`a retriable step cannot refuse, and is repeated: ${work.reason.text}`);
    }
    const { reason } = work;
    const reply: Reply = isPrepare ? { vote: "REFUSED", reason } : { conclusion: "FENCED", reason };
    return { row: { state: State.Refused, reason }, reply };
  }
  if (work.vote === "READ_ONLY") {
    if (isPrepare) return { row: { state: State.ReadOnly }, reply: { vote: "READ_ONLY" } };
    return { row: { state: State.Committed }, reply: { conclusion: "COMMITTED" } };
  }
  const { result, noConfirm } = work;
  if (!isPrepare) {
    const reply: Reply = { conclusion: "COMMITTED", result };
    return { ...(!noConfirm && { run: "confirm" }), row: { state: State.Committed, result }, reply };
  }
  const isFinal = noConfirm && call.step !== null;
  const row = { state: isFinal ? State.Done : State.Prepared, payload: call.payload, result, ...(!isFinal && { owner: call.resource }) };
  return { row, reply: { vote: "PREPARED", result, noConfirm: isFinal } };
}

/** The newest stamp that a participant has seen. Cluster and incarnation have to be durable, the term need not be. */
export interface Fence {
  /** The cluster of the first message, and the only one that is accepted from then on. */
  cluster?: Buffer;
  incarnation: number;
  term: number;
  horizonMs: number;
}

/**
 * Returns the fence after a message. Throws if the message is of another cluster, of an older incarnation, or a prepare of an
 * older term: such a message is not answered.
 */
export function admit(fence: Fence, stamp: Stamp, isPrepare: boolean): Fence {
  if (fence.cluster && !fence.cluster.equals(stamp.cluster)) {
    throw new Error(`this participant belongs to cluster ${fence.cluster.toString("hex")}, not to the caller's`);
  }
  if (stamp.incarnation < fence.incarnation) throw new Error("the cluster was restored since this request was sent");
  const term = stamp.incarnation > fence.incarnation ? 0 : fence.term;
  if (isPrepare && stamp.term < term) throw new Error("a former leader asked to prepare");
  return {
    cluster: stamp.cluster,
    incarnation: stamp.incarnation,
    term: isPrepare ? stamp.term : term,
    horizonMs: Math.max(fence.horizonMs, stamp.horizonMs),
  };
}
