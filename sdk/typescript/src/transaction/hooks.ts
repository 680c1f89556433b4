/** The work of ORMs around the end of a transaction. Each hook runs at most once. */

import { messageOf, warn } from "../core/report.js";
import type { Outcome } from "../rpc/api.js";

export interface BranchHooks {
  /** Runs before any branch is prepared. If it throws, its branch refuses. */
  beforeCommit?(): Promise<void>;
  beforeRollback?(): Promise<void>;
  /** Whether the application has code that runs after a commit. */
  hasAfterCommit?(): boolean;
  /** Runs when all connections are back in their pools. */
  afterEnd(isCommitted: boolean): Promise<void>;
}

export const NO_AFTER_COMMIT = "a hook after the commit cannot run in work that joins a transaction: add an event to the outbox instead";
export const HOOK_FAILED = "VERDICT_HOOK_FAILED";

function warnOfFailure(error: unknown): void {
  warn(HOOK_FAILED, `a hook at the end of a transaction has failed: ${messageOf(error)}`);
}

export class Hooks {
  readonly #branches: BranchHooks[] = [];
  #beforeCommit: Promise<void> | undefined;
  #hasAnnouncedRollback = false;

  get isEmpty(): boolean {
    return this.#branches.length === 0;
  }

  get hasAfterCommit(): boolean {
    return this.#branches.some((hooks) => hooks.hasAfterCommit?.());
  }

  add(hooks: BranchHooks): void {
    this.#branches.push(hooks);
  }

  /** Includes the branches that a hook enlists. Throws the error of the first hook that fails. */
  beforeCommit(): Promise<void> {
    return (this.#beforeCommit ??= (async () => {
      for (const hooks of this.#branches) await hooks.beforeCommit?.();
    })());
  }

  async beforeRollback(): Promise<void> {
    if (this.#hasAnnouncedRollback) return;
    this.#hasAnnouncedRollback = true;
    for (const hooks of this.#branches) await hooks.beforeRollback?.().catch(warnOfFailure);
  }

  /** Throws if a hook fails after a commit, as the ORMs do. After an abort, that would hide the reason. */
  async afterEnd(xid: string, outcome: Outcome | undefined): Promise<void> {
    if (!outcome) return;
    const isCommitted = outcome === "COMMITTED";
    if (!isCommitted) await this.beforeRollback();
    const errors: unknown[] = [];
    for (const hooks of this.#branches.splice(0)) await hooks.afterEnd(isCommitted).catch((error: unknown) => errors.push(error));
    errors.slice(isCommitted ? 1 : 0).forEach(warnOfFailure);
    if (!isCommitted || errors.length === 0) return;
    // A retry loop that finds the class, the code or the text of the hook's error would repeat committed work.
    const failure = new Error(`transaction ${xid} has committed, and then a hook failed: see this error's cause`, { cause: errors[0] });
    throw Object.assign(failure, { code: HOOK_FAILED });
  }
}
