/** The calls that a participant has accepted and not yet answered. A repeat joins its call, and nothing cancels one. */

import type { BranchCall, OnePhaseCall } from "./calls.js";
import { type Fence, admit } from "./rules.js";

/** Less than the credit of a stream, so that repeats and Recover always arrive. */
const MAX_CALLS = 4000;
/** A stream does not tell which repeats the cluster has given up, so the older ones are dropped. */
const MAX_REPEATS = 64;

interface Running {
  call: BranchCall;
  repeats: ((reply: Promise<object>) => void)[];
}

export class RunningCalls {
  readonly #calls = new Map<string, Running>();
  readonly #newest = new Map<string, Fence>();

  /** Runs `work`, unless an equal call is running. Then `joined` is called at once. */
  async run(
    kind: string, call: BranchCall & Partial<OnePhaseCall>, work: () => Promise<object>, joined?: () => void,
  ): Promise<object> {
    const { resource, branch, stamp, fence, step } = call;
    const sender = `${resource} ${stamp.cluster.toString("hex")}`;
    // The participant does not see the stamp of a repeat, so the order of stamps is also checked here.
    const newest = this.#newest.get(sender) ?? { incarnation: 0, term: 0, horizonMs: 0 };
    this.#newest.set(sender, admit(newest, stamp, kind === "prepare"));

    const key = [sender, stamp.incarnation, kind, branch.xid, branch.number, fence, step?.byHand, step?.retriable].join();
    const running = this.#calls.get(key);
    if (running) {
      // If the call still waits for a connection, it must not be refused as that of a former leader.
      if (stamp.term > running.call.stamp.term) running.call.stamp = stamp;
      joined?.();
      if (running.repeats.length >= MAX_REPEATS) {
        running.repeats.shift()!(Promise.reject(new Error("the call is still running, and a later repeat gets its reply")));
      }
      return new Promise((resolve) => running.repeats.push(resolve));
    }
    if (this.#calls.size >= MAX_CALLS) throw new Error(`the participant has ${MAX_CALLS} unfinished calls`);
    const own: Running = { call, repeats: [] };
    const reply = work();
    this.#calls.set(key, own);
    try {
      return await reply;
    } finally {
      this.#calls.delete(key);
      for (const resolve of own.repeats) resolve(reply);
    }
  }
}
