/**
 * TypeORM refuses a pessimistic lock unless its query runner has begun a transaction. A runner that joins has begun none, but
 * its branch keeps the lock.
 */

import { type Library, requireMembers } from "../core/shapes.js";
import { findJoined } from "./joined-clients.js";

interface Runner {
  driver: object;
  isTransactionActive: boolean;
}

interface SelectBuilder {
  executeEntitiesAndRawResults(runner: Runner): Promise<unknown>;
}

const changed = new WeakSet<SelectBuilder>();

/** Changes the class, because TypeORM clones its builders. Those of other data sources behave as before. */
export function allowLocks(library: Library, dataSource: object): void {
  const builder = (dataSource as { createQueryBuilder(): SelectBuilder }).createQueryBuilder();
  requireMembers(library, builder, ["executeEntitiesAndRawResults"]);
  const prototype = Object.getPrototypeOf(builder) as SelectBuilder;
  if (changed.has(prototype)) return;
  changed.add(prototype);
  const execute = prototype.executeEntitiesAndRawResults;
  prototype.executeEntitiesAndRawResults = function (runner) {
    if (runner.isTransactionActive || !findJoined(runner.driver)) return execute.call(this, runner);
    // With the flag, other work on this runner would skip its own transaction. The check precedes the method's first `await`.
    runner.isTransactionActive = true;
    try {
      return execute.call(this, runner);
    } finally {
      runner.isTransactionActive = false;
    }
  };
}
