/** Finds out how prepared branches ended that the SDK could not end itself. The cluster's agent reads their evidence. */

import { setTimeout as sleep } from "node:timers/promises";
import type { Outcome, Settlement, Status } from "../rpc/api.js";
import { Unknown, within } from "../rpc/call.js";
import type { Cluster } from "../rpc/cluster.js";

/**
 * Somebody else has ended a database branch against the decision, or no evidence shows how. Check the data: `client.get` shows the
 * decision, and running the work again may apply it twice.
 */
export class HeuristicOutcome extends Error {
  override readonly name = "HeuristicOutcome";
}

/** What a failed commit or rollback of a prepared branch has shown. */
export type Doubt = "committed" | "missing" | "may be missing";

export interface EndingBranch {
  number: number;
  resource: string;
  local?: { doubt?: Doubt; damage?: string };
  /** How it has ended, if that was found out. */
  settlement?: Settlement;
}

const LIMIT_MS = 5000;
const PAUSE_MS = 100;
const ENDS: Partial<Record<Settlement, string>> = {
  HEURISTIC_COMMIT: "was committed by somebody else (HEURISTIC_COMMIT)",
  HEURISTIC_ROLLBACK: "was rolled back by somebody else (HEURISTIC_ROLLBACK)",
};
const UNKNOWN_END = "is no longer prepared, and how it ended is unknown";

/** The first is kept, because an operator may have the cluster forget a heuristic outcome. */
export function recordSettlements(branches: EndingBranch[], status: Status): void {
  const otherwise = status.state === "ENDED" ? "DONE" : undefined;
  for (const branch of branches.filter(({ local }) => local)) {
    branch.settlement ??= status.branches.find(({ number }) => number === branch.number)?.settlement ?? otherwise;
  }
}

/** The error for a rollback that has left changes. It needs no reply of the cluster. */
export function findDamage(xid: string, branches: EndingBranch[], cause?: unknown): HeuristicOutcome | undefined {
  const damage = branches.flatMap(({ resource, local }) => (local?.damage ? [`in ${resource} ${local.damage}`] : []));
  if (damage.length === 0) return undefined;
  const text = `transaction ${xid} rolled back, but ${damage.join("; ")}. Check the data, and do not run the work again`;
  return new HeuristicOutcome(text, cause === undefined ? undefined : { cause });
}

/** Throws if a branch has ended against the outcome, or is missing and the cluster does not say why in time. */
export async function checkEnds(client: Cluster, xid: string, outcome: Outcome, branches: EndingBranch[]): Promise<void> {
  const damage = findDamage(xid, branches);
  if (damage) throw damage;
  // The cluster has no record of a branch whose vote came after the abort.
  for (const branch of branches) {
    if (branch.local?.doubt === "committed") branch.settlement = outcome === "ABORTED" ? "HEURISTIC_COMMIT" : "DONE";
  }
  const by = performance.now() + LIMIT_MS;
  const mustWait = () => performance.now() < by && branches.some(({ local, settlement }) => local?.doubt && !settlement);
  while (mustWait()) {
    const status = await within(by - performance.now(), client.get(xid).catch(() => undefined), () => undefined);
    if (status) recordSettlements(branches, status);
    if (mustWait()) await sleep(PAUSE_MS);
  }
  const faults = branches.filter(({ local, settlement }) => (settlement ? settlement !== "DONE" : local?.doubt === "missing"));
  if (faults.length === 0) return;
  const ends = faults.map((each) => `branch ${each.number} (${each.resource}) ${(each.settlement && ENDS[each.settlement]) ?? UNKNOWN_END}`);
  const text = `transaction ${xid} was decided as ${outcome}, but ${ends.join("; ")}`;
  if (faults.some(({ settlement }) => settlement)) throw new HeuristicOutcome(`${text}: check the data, and do not run the work again`);
  throw new Unknown(`${text}: repeat the call`);
}
