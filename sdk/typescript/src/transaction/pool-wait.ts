/**
 * The wait for a connection of a full pool. Transactions that hold all its connections may each wait for a further one, and no
 * database sees that circle. So a transaction that can no longer commit stops waiting, and gives its own connections back.
 */

import type { Connect, Lease } from "../db/lease.js";
import type { Cluster } from "../rpc/cluster.js";
import type { Calls } from "../services/calls.js";

/** Only the cluster knows of a cancel. */
const POLL_MS = 500;
/** A shorter wait does not show that the pool is full. */
const MIN_WAIT_MS = 100;
const ADVICE = "an independent transaction needs a connection beside that of its caller, so enlarge the pool, or run fewer at a time";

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

type End = "timeout" | "abort";

export function endWaitWith<Connection>(waiter: Waiter, resource: string, connect: Connect<Connection>): Connect<Connection> {
  return async () => {
    const taking = connect();
    const ended = Promise.withResolvers<End>();
    const stopWatching = watch(waiter, ended.resolve);
    const result: Lease<Connection> | End = await Promise.race([taking, ended.promise]).finally(stopWatching);
    if (typeof result !== "string") return result;
    void taking.then((late) => late.end(true), () => undefined);
    const text = `${resource}: the pool had no free connection until the transaction's ${result}: ${ADVICE}`;
    if (!waiter.isEnding) waiter.calls.fail({ text, isConflict: result === "timeout", isOfCall: true });
    throw new Error(text);
  };
}

/** Returns the function that stops it. */
function watch(waiter: Waiter, onEnd: (end: End) => void): () => void {
  const schedule = () => setTimeout(check, Math.max(MIN_WAIT_MS, Math.min(POLL_MS, waiter.deadline - performance.now())));
  let timer = schedule();
  function check(): void {
    if (waiter.isEnding) return onEnd("abort");
    if (performance.now() >= waiter.deadline) return onEnd("timeout");
    timer = schedule();
    void isAborted(waiter).then((hasAborted) => hasAborted && onEnd("abort"));
    for (let outer = waiter.enclosing; outer; outer = outer.enclosing) void freeIfAborted(outer);
  }
  return () => clearTimeout(timer);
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
