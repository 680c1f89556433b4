/** The calls that a participant gets, and its replies. */

import type { Reason, Settlement } from "../rpc/api.js";

/** Identifies a branch: the transaction's id, and the branch's number in it. */
export interface BranchId {
  xid: string;
  number: number;
}

/** The sender of a message. See `Stamp` in verdict.proto. */
export interface Stamp {
  cluster: Buffer;
  incarnation: number;
  term: number;
  horizonMs: number;
}

/** What a participant is told about a step of a saga. See `StepContext` in verdict.proto. */
export interface StepContext {
  results: { number: number; resource: string; value: Buffer }[];
  retriable: boolean;
  byHand: boolean;
}

/** A call about a branch. */
export interface BranchCall {
  stamp: Stamp;
  branch: BranchId;
  resource: string;
  /** From the client. Empty if the participant has asked for the outcome itself. */
  payload: Buffer;
}

/** A request to prepare a branch. */
export interface PrepareCall extends BranchCall {
  voteTimeoutMs: number;
  /** Present if the branch is a step of a saga, which takes effect at once. */
  step: StepContext | null;
}

/** A request to commit in one phase, or to make sure that the branch never commits. */
export interface OnePhaseCall extends BranchCall {
  fence: boolean;
  step: StepContext | null;
}

export interface PrepareReply {
  vote: "PREPARED" | "READ_ONLY" | "REFUSED";
  reason?: Partial<Reason>;
  /** For a step of a saga: its result. */
  result?: Buffer;
  /** For a step of a saga: it needs no Commit after the saga has committed. */
  noConfirm?: boolean;
}

export interface SettleReply {
  settlement: Settlement;
  reason?: Partial<Reason>;
}

export interface OnePhaseReply {
  conclusion: "COMMITTED" | "FENCED";
  reason?: Partial<Reason>;
  result?: Buffer;
}
