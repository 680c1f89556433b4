/**
 * The transactions of this process that hold the connections of a pool, and those that wait for one.
 *
 * The holders of all connections may each wait for a further one, and no database sees that circle.
 */

import type { Connect, Lease } from "../db/lease.js";

export interface Holder {
  /** The open transaction within which this independent one has begun. */
  readonly enclosing: Holder | undefined;
}

export interface Wait {
  /** The transaction that waits, and then those around it, which probably wait for it. */
  readonly blocked: Holder[];
  readonly since: number;
  /** Set after a deadlock. It passes the others, because a new transaction that got the connection would close the circle again. */
  isUrgent: boolean;
  resolve(lease: Lease<unknown>): void;
  reject(error: unknown): void;
}

/** By the function that takes a connection. */
const queues = new WeakMap<object, PoolQueue>();
/** Those in which a transaction waits. */
const contended = new Set<PoolQueue>();
const leaseCounts = new WeakMap<Holder, number>();

export function holdsConnection(holder: Holder): boolean {
  return Boolean(leaseCounts.get(holder));
}

function countLease(holder: Holder, change: number): void {
  leaseCounts.set(holder, (leaseCounts.get(holder) ?? 0) + change);
}

export class PoolQueue {
  /** When a transaction has last taken or returned a connection, in the terms of `performance.now`. */
  movedAt = 0;
  #size = Infinity;
  /** A holder for each connection. */
  readonly #holders: Holder[] = [];
  readonly #waits: Wait[] = [];

  static of(connect: Connect<unknown>): PoolQueue {
    if (!queues.has(connect)) queues.set(connect, new PoolQueue(connect));
    return queues.get(connect)!;
  }

  private constructor(private readonly connect: Connect<unknown>) {}

  add(holder: Holder, resolve: Wait["resolve"], reject: Wait["reject"]): Wait {
    const blocked: Holder[] = [];
    for (let each: Holder | undefined = holder; each; each = each.enclosing) blocked.push(each);
    const wait = { blocked, since: performance.now(), isUrgent: false, resolve, reject };
    this.#waits.push(wait);
    contended.add(this);
    this.#request(wait);
    return wait;
  }

  remove(wait: Wait): void {
    const index = this.#waits.indexOf(wait);
    if (index >= 0) this.#waits.splice(index, 1);
    if (this.#waits.length === 0) contended.delete(this);
  }

  /**
   * Whether `wait` is the one that has to end a deadlock: each connection of some pools is held by a transaction that waits for one
   * of these pools, and none of them has moved since `time`. If all ended at once, none would commit. So only the youngest does.
   */
  electVictim(wait: Wait, time: number): boolean {
    const stuck = PoolQueue.#findStuck(time);
    if (!stuck.includes(this)) return false;
    const reached = new Set<PoolQueue>([this]);
    const circle = new Set<Wait>();
    for (const queue of reached) {
      for (const other of stuck) {
        const waits = other.#waits.filter(({ blocked }) => blocked.some((each) => queue.#holders.includes(each)));
        for (const each of waits) circle.add(each);
        if (waits.length > 0) reached.add(other);
      }
    }
    if (!circle.has(wait) || circle.values().some(({ since }) => since > wait.since)) return false;
    for (const each of circle) each.isUrgent = true;
    // The victim needs time to roll back.
    for (const queue of reached) queue.movedAt = performance.now();
    return true;
  }

  static #findStuck(time: number): PoolQueue[] {
    let stuck = [...contended].filter((queue) => queue.movedAt <= time && queue.#holders.length >= queue.#size);
    for (;;) {
      const blocked = new Set(stuck.flatMap((queue) => queue.#waits).flatMap((wait) => wait.blocked));
      const left = stuck.filter((queue) => queue.#holders.every((holder) => blocked.has(holder)));
      if (left.length === stuck.length) return stuck;
      stuck = left;
    }
  }

  #request(wait: Wait): void {
    this.connect().then((lease) => this.#receive(wait, lease)).catch((error: unknown) => {
      this.remove(wait);
      wait.reject(error);
    });
  }

  #receive(wait: Wait, { connection, end, poolSize }: Lease<unknown>): void {
    if (!this.#waits.includes(wait)) return end(true);
    // An application may set a connection up for the request that takes it. So it goes through the pool, and not to the other directly.
    if (!wait.isUrgent && this.#waits.some(({ isUrgent }) => isUrgent)) {
      end(true);
      return this.#request(wait);
    }
    this.remove(wait);
    const holder = wait.blocked[0]!;
    [this.#size, this.movedAt] = [poolSize || Infinity, performance.now()];
    this.#holders.push(holder);
    countLease(holder, 1);
    wait.resolve({
      connection,
      end: (isClean) => {
        this.#holders.splice(this.#holders.indexOf(holder), 1);
        countLease(holder, -1);
        this.movedAt = performance.now();
        end(isClean);
      },
    });
  }
}
