/** The sessions that several parts of a transaction's work use. A second one would not see the first's writes, and wait for its locks. */

import type { WatchedPromise } from "../core/awaited.js";

interface Shared {
  session: Promise<unknown>;
  options: string;
}

export class SharedSessions {
  /** Whether `enlist` finds an earlier session. Code that has joined a transaction cannot know what that has enlisted. */
  isShared = false;
  /** By the resource or its pool. */
  readonly #first = new Map<object, Shared>();

  /** For a pool that joins. */
  share<T>(owner: object, begin: () => Promise<T>): Promise<T> {
    this.isShared = true;
    return (this.#first.get(owner)?.session as Promise<T> | undefined) ?? this.enlist(owner, {}, begin);
  }

  enlist<T>(owner: object, options: object, begin: () => Promise<T>): Promise<T> {
    const [first, text] = [this.#first.get(owner), JSON.stringify(options)];
    if (first && this.isShared) {
      if (text === "{}" || text === first.options) return first.session as Promise<T>;
      return Promise.reject(new Error(`the transaction has enlisted this database before, without the options ${text}: pass them there`));
    }
    const session = begin();
    if (first) return session;
    this.#first.set(owner, { session, options: text });
    void (session as WatchedPromise<T>).onFailure(() => this.#first.delete(owner));
    return session;
  }
}
