/**
 * Leaves a frozen node behind a TCP load balancer, where a new connection may lead to another node.
 *
 * A silent connection is replaced only by one that has answered in the same time limit. So a slow node is still reached.
 */

/** After this many dials, an address gets one in each interval. */
const BURST = 5;
const INTERVAL_MS = 10_000;

/** The budget for one kind of connections. */
export class Redials {
  readonly #dueAt = new Map<string, number>();
  readonly #running = new Set<string>();

  isDue(node: string): boolean {
    return !this.#running.has(node) && (this.#dueAt.get(node) ?? 0) <= performance.now();
  }

  /** Repeats `dial`, within the budget, while the node is silent. */
  async run(node: string, isSilent: () => boolean, dial: () => Promise<void>): Promise<void> {
    while (this.isDue(node) && isSilent()) {
      this.#dueAt.set(node, Math.max(this.#dueAt.get(node) ?? -Infinity, performance.now() - (BURST - 1) * INTERVAL_MS) + INTERVAL_MS);
      this.#running.add(node);
      // The old connection reports what is wrong with the address.
      await dial().catch(() => undefined);
      this.#running.delete(node);
    }
  }
}
