/**
 * The calls in which a library runs a transaction of its own, such as `dataSource.transaction(work)`.
 *
 * The statements on a connection do not show whether a second transaction is a part of the open one, or runs beside it. The
 * asynchronous context does.
 */

import { AsyncLocalStorage } from "node:async_hooks";

type Method = (...values: unknown[]) => unknown;

export interface LibraryTransaction {
  /** The same for all transactions on one connection. */
  readonly branch: object;
  readonly borrower: object;
  /** "failed" if its BEGIN, COMMIT or ROLLBACK has failed. */
  state: "open" | "committing" | "failed" | "committed" | "rolled back";
  /** Whether work that is no part of it has sent a statement meanwhile. */
  isShared: boolean;
}

export interface Block {
  /** Stands for Verdict's transaction. */
  readonly owner: object;
  readonly outer: Block | undefined;
  /** The first one that has sent a statement within the call. */
  transaction?: LibraryTransaction;
}

const storage = new AsyncLocalStorage<Block>();
const marked = new WeakSet<Method>();

export function currentBlock(): Block | undefined {
  return storage.getStore();
}

/** Makes each call of these methods within a transaction a block. Changes the class, because libraries copy their objects. */
export function markBlocks(instance: object, names: string[], currentOwner: () => object | undefined): void {
  const methods = instance.constructor.prototype as Record<string, Method | undefined>;
  for (const name of names) {
    const original = methods[name];
    if (!original || marked.has(original)) continue;
    methods[name] = function (this: unknown, ...values: unknown[]) {
      const owner = currentOwner();
      if (!owner) return original.apply(this, values);
      // Each of an endless series of independent transactions may begin within the last, so a link ends at its owner.
      const around = currentBlock();
      const outer = around?.owner === owner ? around : undefined;
      return storage.run({ owner, outer }, () => original.apply(this, values));
    };
    marked.add(methods[name]);
  }
}
