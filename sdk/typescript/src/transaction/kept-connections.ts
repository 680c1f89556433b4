/**
 * Keeps the connections of rolled-back branches until the cluster has replied. The leader replies after its cancels have returned,
 * so none of them hits a connection's next user.
 */

import type { Lease } from "../db/lease.js";

export class KeptConnections {
  /** Whether the transaction has a branch whose statements the cluster may cancel. */
  isUsed = false;
  #calls = 0;
  readonly #kept: Lease<unknown>[] = [];

  wrap<Connection>(lease: Lease<Connection>): Lease<Connection> {
    this.isUsed = true;
    const end = (isClean: boolean) => (isClean && this.#calls > 0 ? void this.#kept.push(lease) : lease.end(isClean));
    return { connection: lease.connection, end };
  }

  async during<T>(call: () => Promise<T>): Promise<T> {
    this.#calls += 1;
    try {
      return await call();
    } finally {
      this.#calls -= 1;
      if (this.#calls === 0) for (const lease of this.#kept.splice(0)) lease.end(true);
    }
  }
}
