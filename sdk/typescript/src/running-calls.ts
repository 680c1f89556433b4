/** The cluster repeats a slow call. Each repeat would take a connection and wait for the branch's lock, until none is left. */

import type { Reply, Request } from "./rules.js";

/** A call may hang on a dead connection, so a repeat runs after this time. The time doubles with each such repeat. */
const FIRST_PATIENCE_MS = 30_000;

/** Gives the repeats of a running call its reply. */
export class RunningCalls {
  readonly #calls = new Map<string, { reply: Promise<Reply>; startedAt: number; patienceMs: number }>();

  join({ kind, call }: Request, run: () => Promise<Reply>): Promise<Reply> {
    const { branch, stamp } = call;
    const flags = kind === "onePhase" ? [call.fence, call.step?.byHand] : [];
    const key = [kind, branch.xid, branch.number, stamp.cluster.toString("hex"), stamp.incarnation, stamp.term, flags].join();
    const running = this.#calls.get(key);
    if (running && performance.now() - running.startedAt < running.patienceMs) return running.reply;
    const reply: Promise<Reply> = run().finally(() => {
      if (this.#calls.get(key)?.reply === reply) this.#calls.delete(key);
    });
    const patienceMs = running ? 2 * running.patienceMs : FIRST_PATIENCE_MS;
    this.#calls.set(key, { reply, startedAt: performance.now(), patienceMs });
    return reply;
  }
}
