/**
 * The wait for a connection of a full pool. Transactions that hold all its connections may each wait for a further one, and no
 * database sees that circle. So the wait ends in such a deadlock, and if the transaction can no longer commit.
 */

import type { Connect, Lease } from "../db/lease.js";
import type { Cluster } from "../rpc/cluster.js";
import type { Calls } from "../services/calls.js";
import { PoolQueue, type Wait, holdsConnection } from "./pool-queue.js";

/** Only the cluster knows of a cancel. */
const POLL_MS = 500;
/** A shorter wait does not show that the pool is full. */
const MIN_WAIT_MS = 100;
/** A caller may not await its independent transaction, and then ends by itself. So a circle has to last this long. */
const DEADLOCK_MS = 3000;
/** A circle may also run through a row lock or another process. It looks like slow work, so the limit is high. */
const STANDSTILL_MS = 30_000;
const ADVICE = "an independent transaction (REQUIRES_NEW) needs a connection beside that of its caller, so enlarge the pool, or run "
  + "fewer at a time. With several pools, use them in the same order everywhere";

const ENDS = {
  timeout: "until the transaction's timeout",
  abort: "until the transaction's abort",
  deadlock: "because the transactions that hold them all wait for further ones",
  standstill: `for ${STANDSTILL_MS} ms, the limit without timeoutMs for a transaction that holds up another connection`,
};

type End = keyof typeof ENDS;

/** What the wait needs of a transaction. */
export interface Waiter {
  readonly id: string;
  readonly client: Cluster;
  /** In the terms of `performance.now`. */
  readonly deadline: number;
  readonly isEnding: boolean;
  readonly calls: Calls;
  /** The open transaction within which this independent one has begun. */
  readonly enclosing: Waiter | undefined;
  rollback(reason: string): Promise<unknown>;
}

export function endWaitWith<Connection>(waiter: Waiter, resource: string, connect: Connect<Connection>): Connect<Connection> {
  return async () => {
    const queue = PoolQueue.of(connect);
    const { promise, resolve, reject } = Promise.withResolvers<Lease<unknown> | End>();
    const wait = queue.add(waiter, resolve, reject);
    const stopWatching = watch(waiter, queue, wait, (end) => {
      queue.remove(wait);
      resolve(end);
    });
    let result: Lease<unknown> | End;
    try {
      result = await promise;
    } finally {
      stopWatching();
    }
    if (typeof result !== "string") return result as Lease<Connection>;
    const text = `${resource}: the pool had no free connection ${ENDS[result]}: ${ADVICE}`;
    if (!waiter.isEnding) waiter.calls.fail({ text, isConflict: mayRepeat(result, wait), isOfCall: true });
    throw new Error(text);
  };
}

/** A new attempt within a caller that keeps its connection would meet the same circle. */
function mayRepeat(end: End, { blocked }: Wait): boolean {
  if (end === "timeout") return true;
  if (end === "abort") return false;
  return !blocked.slice(1).some(holdsConnection);
}

/** Returns the function that stops it. */
function watch(waiter: Waiter, queue: PoolQueue, wait: Wait, onEnd: (end: End) => void): () => void {
  const schedule = () => setTimeout(check, Math.max(MIN_WAIT_MS, Math.min(POLL_MS, waiter.deadline - performance.now())));
  let timer = schedule();
  function check(): void {
    const end = findEnd(waiter, queue, wait);
    if (end) return onEnd(end);
    timer = schedule();
    void isAborted(waiter).then((hasAborted) => hasAborted && onEnd("abort"));
    for (let outer = waiter.enclosing; outer; outer = outer.enclosing) void freeIfAborted(outer);
  }
  return () => clearTimeout(timer);
}

function findEnd(waiter: Waiter, queue: PoolQueue, wait: Wait): End | undefined {
  const now = performance.now();
  if (waiter.isEnding) return "abort";
  if (now >= waiter.deadline) return "timeout";
  // The end of this wait would free no connection.
  if (!wait.blocked.some(holdsConnection)) return undefined;
  const stillMs = now - Math.max(wait.since, queue.movedAt);
  if (stillMs < DEADLOCK_MS) return undefined;
  if (queue.electVictim(wait, now - DEADLOCK_MS)) return "deadlock";
  if (waiter.deadline < Infinity) return undefined;
  return stillMs >= STANDSTILL_MS ? "standstill" : undefined;
}

/** It would keep its connections until the independent transaction returns, and that one may still commit. */
async function freeIfAborted(outer: Waiter): Promise<void> {
  if (!(await isAborted(outer)) || outer.isEnding) return;
  // The end of its function reports the outcome.
  await outer.rollback("it was aborted while an independent transaction waited for a connection").catch(() => undefined);
}

/** False if the cluster does not answer. */
async function isAborted({ client, id }: Waiter): Promise<boolean> {
  const status = await client.get(id).catch(() => undefined);
  return status?.decision?.outcome === "ABORTED";
}
