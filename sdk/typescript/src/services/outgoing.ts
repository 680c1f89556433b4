/** A call to a service that joins the current transaction, for each transport. */

import type { Client } from "../client/client.js";
import { messageOf } from "../core/report.js";
import { Transaction } from "../transaction/transaction.js";
import type { Call, Calls, Failure } from "./calls.js";
import { type TransactionContext, currentTransaction } from "./context.js";
import { requestOf } from "./incoming.js";
import { CALLER, VOTES, type Votes, parseVotes } from "./votes.js";

const UNJOINED = `its reply lacks ${VOTES}. If the service has no middleware of Verdict, its work may be committed`;

/** A call to a service does not count, or was not sent. Its transaction aborts, even if this is caught. */
export class CallFailed extends Error {
  override readonly name = "CallFailed";
}

/** What a status means for the transaction. After "error" the call can count, and after "failure" it cannot. */
export type StatusKind = "success" | "error" | "failure";

export interface Reply {
  kind: StatusKind;
  /** For people. */
  status: string;
  votes: string | undefined;
}

/** A transaction, or a request that makes calls of its own. */
interface Origin {
  readonly calls: Calls;
  readonly client: Client | undefined;
  callerHeader(): Promise<string | undefined> | string | undefined;
}

/** Send its `headers`, and end it once. Until then the transaction cannot commit. */
export class OutgoingCall implements Call {
  identity?: string;

  private constructor(readonly target: string, private readonly origin: Origin, private readonly context: TransactionContext) {}

  /** Undefined outside of a transaction. Throws if the transaction cannot commit. */
  static begin(target: string): OutgoingCall | undefined {
    const scope = currentTransaction();
    const origin = scope instanceof Transaction ? scope.callOrigin : scope && requestOf(scope);
    if (!scope || !origin) return undefined;
    const { calls } = origin;
    const obstacle = calls.failure?.text ?? (calls.isClosed ? "its transaction or request has ended" : undefined);
    if (obstacle) throw new CallFailed(`the call to ${target} was not sent: ${obstacle}`);
    let call: OutgoingCall;
    try {
      call = new OutgoingCall(target, origin, scope.callContext());
    } catch (cause) {
      const text = `the call to ${target} was not sent: ${messageOf(cause)}`;
      calls.fail({ text, isOfCall: true });
      throw new CallFailed(text, { cause });
    }
    calls.begin(call);
    return call;
  }

  async headers(): Promise<Record<string, string>> {
    const caller = await this.origin.callerHeader();
    return { ...this.context.headers(), ...(caller && { [CALLER]: caller }) };
  }

  /** Ends a call whose reply has not arrived, or not all of it. `votes` are those that it had by then. */
  fail(why: string, votes?: string): void {
    if (votes !== undefined) this.origin.calls.record(this, parseVotes(votes, this.context));
    this.origin.calls.end(this, this.#failure(why));
  }

  /** Ends a call that no service has got. */
  failToConnect(why: string): void {
    this.origin.calls.endUnsent(this, this.#failure(`it could not connect: ${why}`));
  }

  /** Ends a call with its whole reply. Returns an error if the application must not take the reply as it is. */
  async end(reply: Reply): Promise<CallFailed | undefined> {
    const { calls } = this.origin;
    const votes = reply.votes === undefined ? await this.#findRegistered(reply) : parseVotes(reply.votes, this.context);
    calls.record(this, votes);
    if (votes.kind === "prepared" && reply.kind !== "failure") return void calls.end(this);
    const why = votes.kind === "prepared" ? reply.status : `${reply.status}: ${votes.text}`;
    const failure = { ...this.#failure(why), isConflict: votes.kind === "conflict" };
    calls.end(this, failure);
    return failure.isConflict || reply.kind === "success" ? new CallFailed(failure.text) : undefined;
  }

  /** A service may enlist a branch with a payload, and send no votes. */
  async #findRegistered({ kind }: Reply): Promise<Votes> {
    const { client } = this.origin;
    if (kind !== "success") return { kind: "invalid", text: `its reply lacks ${VOTES}` };
    if (!client) return { kind: "invalid", text: `${UNJOINED}. If it enlists itself, pass a client to the calling service's middleware` };
    try {
      const { branches } = await client.get(this.context.xid);
      if (branches.some(({ number }) => number === this.context.branch)) return { kind: "prepared", branches: [], receipts: [] };
      return { kind: "invalid", text: UNJOINED };
    } catch (error) {
      return { kind: "invalid", text: `its reply lacks ${VOTES}, and the look-up of its branch has failed: ${messageOf(error)}` };
    }
  }

  #failure(why: string): Failure {
    return { text: `the call to ${this.target} has failed: ${why}`, isOfCall: true };
  }
}
