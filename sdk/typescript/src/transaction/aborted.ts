/** Makes an abort hard to miss: an error for the forms that throw, and a warning for those that return a decision. */

import { inspect } from "node:util";
import { warn } from "../core/report.js";
import type { Decision } from "../rpc/api.js";

/**
 * The transaction or the saga was aborted. Thrown by `client.atomic`, `client.retrying` and `saga.runOrThrow`. If the cluster has
 * interrupted the work, `cause` is the work's error.
 */
export class Aborted extends Error {
  override readonly name = "Aborted";

  constructor(
    readonly xid: string,
    readonly decision: Decision,
    options?: { cause?: unknown },
  ) {
    super(`transaction ${xid} was aborted (${decision.sourceCode || decision.code}): ${decision.reason}`, options);
  }
}

/** The reasons of the aborts that the program has not read, by xid. */
const unread = new Map<string, string>();
const collected = new FinalizationRegistry(warnUnread);
let isListening = false;

function warnUnread(xid: string): void {
  const reason = unread.get(xid);
  if (!unread.delete(xid)) return;
  const advice = "Check decision.committed, or use client.atomic() or saga.runOrThrow()";
  warn("VERDICT_UNREAD_ABORT", `transaction ${xid} was aborted, and its decision was never read: ${reason}. ${advice}`);
}

/** Warns if an abort is garbage collected, or the program ends, before any field of the decision was read. */
export function warnIfUnread(xid: string, decision: Decision): void {
  if (decision.committed) return;
  if (!isListening) process.on("beforeExit", () => [...unread.keys()].forEach(warnUnread));
  isListening = true;
  const fields: Record<string, unknown> = { ...decision };
  unread.set(xid, decision.reason);
  collected.register(decision, xid);
  const read = () => {
    unread.delete(xid);
    return fields;
  };
  for (const name of Object.keys(fields)) {
    Object.defineProperty(decision, name, { get: () => read()[name], set: (value: unknown) => (fields[name] = value) });
  }
  Object.defineProperty(decision, inspect.custom, { value: read });
}
