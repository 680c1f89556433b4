/**
 * The connections that joining pools and clients have lent to the work of one transaction.
 *
 * A commit would cut work in the middle that nobody awaits, such as an event's listener, and keep its first half. So the
 * transaction aborts if such work is under way when its function returns.
 */

import { setImmediate } from "node:timers/promises";

const REMEDY = "await it, or give it a transaction of its own with { independent: true } or REQUIRES_NEW";

export class Loans {
  /** Whether any pool or client has joined. */
  isUsed = false;
  /** The resource of each, also while it waits for its connection. */
  readonly #open = new Set<{ resource: string }>();
  #isClosed = false;
  /** The resource of the first loan that came after `close`. */
  #late: string | undefined;

  /** Why the transaction must not commit, if there is a reason. */
  get fault(): string | undefined {
    const [open] = this.#open;
    const resource = open?.resource ?? this.#late;
    if (resource === undefined) return undefined;
    return `${resource}: work was under way at the commit, or has not released its connection: ${REMEDY}`;
  }

  /** Returns the function that ends the loan. Throws if it comes too late. */
  begin(resource: string, isEnding: boolean): () => void {
    if (this.#isClosed || isEnding) {
      this.#late ??= resource;
      throw new Error(`${resource}: commit or rollback was requested, so the transaction accepts no more work: ${REMEDY}`);
    }
    const loan = { resource };
    this.isUsed = true;
    this.#open.add(loan);
    return () => void this.#open.delete(loan);
  }

  /** Waits for one turn of the event loop: finished work may release its connection only then, and new work may ask for its first. */
  async close(): Promise<void> {
    this.#isClosed = true;
    await setImmediate();
  }
}
