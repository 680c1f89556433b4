/** Finds the leader behind a TCP load balancer. Followers forward no streams, but a new connection may reach it. */

import { warn } from "../core/report.js";
import type { Routes } from "./routes.js";

/** A random choice among three nodes misses the leader in one of 650 such rounds. */
const DIALS_PER_ROUND = 16;
/** Longer than followers name a leader that has failed. */
const STICKY_AFTER_MS = 5000;

/** The search of one stream. */
export class BalancerSearch {
  /** Each attempt there needs a new connection. */
  address = "";
  /** Whether the next attempt goes there, after a short pause. */
  isDialing = false;
  #misses = 0;
  #firstMissAt = 0;
  #isSticky = false;

  constructor(private readonly routes: Routes) {}

  recordOpen(node: string): void {
    this.#restart(this.routes.mayBeBalancer(node) ? node : "");
  }

  /** `leader` is the address to which the node has redirected, if it has. */
  recordFailure(node: string, leader: string, isReply: boolean): void {
    if (leader && this.routes.mayBeBalancer(node)) {
      this.address = node;
      if (this.isDialing) this.#recordMiss(leader);
    } else if (node === this.address) {
      this.#restart(node);
    } else {
      this.isDialing = this.address !== "" && !isReply;
    }
  }

  #restart(address: string): void {
    [this.address, this.isDialing, this.#misses, this.#isSticky] = [address, false, 0, false];
  }

  #recordMiss(leader: string): void {
    if (this.#misses++ === 0) this.#firstMissAt = performance.now();
    if (!this.#isSticky && this.#misses >= 2 * DIALS_PER_ROUND && performance.now() - this.#firstMissAt >= STICKY_AFTER_MS) {
      this.#isSticky = true;
      const cause = `${this.address} leads only to followers, and the leader at ${leader} is not reachable from here`;
      const advice = "A sticky load balancer is not supported: see docs/proxies.md";
      warn("VERDICT_STICKY_BALANCER", `could not attach to the cluster, will retry: ${cause}. ${advice}`);
    }
    this.isDialing = !this.#isSticky && this.#misses % DIALS_PER_ROUND !== 0;
  }
}
