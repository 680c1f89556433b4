/** The pools and clients that join, so that the outbox and the inbox can work in their branch. */

import type { DriverConnection } from "../guards/guard.js";
import type { Dialect } from "../guards/statements.js";

/** Lends the connection of the current transaction's branch. Call it only within a transaction. */
export type Borrow = () => Promise<DriverConnection & { release(): void }>;

export interface JoinedClient {
  dialect: Dialect;
  borrow: Borrow;
  isInTransaction(): boolean;
}

/** By the part of a library that all its objects for one database share. */
const clients = new WeakMap<object, JoinedClient>();

export function recordJoined(shared: object, client: JoinedClient): void {
  clients.set(shared, client);
}

/** Undefined if it does not join, or if there is no transaction to join. */
export function findJoined(shared: unknown): JoinedClient | undefined {
  const client = clients.get(shared as object);
  return client?.isInTransaction() ? client : undefined;
}
