/** What a branch needs that a called service prepares for its caller. */

import { randomInt } from "node:crypto";
import { messageOf } from "../core/report.js";
import type { Connect } from "../db/lease.js";
import { within } from "../rpc/call.js";
import type { Cluster } from "../rpc/cluster.js";
import type { Calls } from "../services/calls.js";

const POOL_WAIT_MS = 3000;

/** A proxy may repeat a request. The copies must not share the name of a branch. */
export function randomBranchNumber(): number {
  return randomInt(2 ** 16, 2 ** 31);
}

/** A late or frozen branch would keep its locks. Returns why nothing may be prepared, if there is a reason. */
export async function findLateness(client: Cluster, xid: string): Promise<string | undefined> {
  try {
    const { state } = await client.get(xid);
    if (state === "UNKNOWN" || state === "ACTIVE") return undefined;
    return `transaction ${xid} is ${state}: the request is late, or a restore has frozen the xid`;
  } catch (error) {
    return `the service could not look the transaction up: ${messageOf(error)}`;
  }
}

export function limitPoolWait<Connection>(resource: string, connect: Connect<Connection>, calls: Calls): Connect<Connection> {
  return async () => {
    const taking = connect();
    const lease = await within<Awaited<typeof taking> | undefined>(POOL_WAIT_MS, taking, () => undefined);
    if (lease) return lease;
    void taking.then((late) => late.end(true), () => undefined);
    const text = `${resource}: the pool had no free connection for ${POOL_WAIT_MS} ms`;
    calls.fail({ text, isConflict: true });
    throw new Error(text);
  };
}
