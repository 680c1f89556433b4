/** The header `verdict-votes`, with which a called service replies. See "Calls between services" in docs/protocol.md. */

import { isXid, method, xidBytes } from "../rpc/api.js";

export const VOTES = "verdict-votes";
export const CALLER = "verdict-caller";
const CONFLICT = "conflict: ";
const MAX_TEXT = 1000;

/** A branch that a called service has prepared. */
export interface PreparedBranch {
  number: number;
  resource: string;
  payload: Buffer;
  vote: string;
  credential?: Buffer;
  /** False if the service settles the branch itself. */
  forgotten: boolean;
}

export interface Prepared {
  kind: "prepared";
  branches: PreparedBranch[];
  /** Xids that the first caller commits as empty transactions before its own. */
  receipts: string[];
}

/** After "mixed", a part of the work may be committed. "invalid" is what the caller makes of any other header. */
export interface NotPrepared {
  kind: "refused" | "conflict" | "mixed" | "invalid";
  text: string;
}

export type Votes = Prepared | NotPrepared;

export interface CallName {
  readonly xid: string;
  readonly branch: number;
}

export function formatRefusal({ kind, text }: NotPrepared): string {
  const printable = text.slice(0, MAX_TEXT).replace(/[^!-~]+/g, " ").trim();
  if (kind === "mixed") return `mixed ${printable}`;
  return `refused ${kind === "conflict" ? CONFLICT : ""}${printable}`;
}

export function formatVotes(votes: Votes, call: CallName): string {
  if (votes.kind !== "prepared") return formatRefusal(votes);
  const list = method("Transactions/Commit").requestSerialize({ xid: xidBytes(call.xid), branches: votes.branches.map(withoutDefaults) });
  return ["prepared", call.branch, list.toString("base64"), ...votes.receipts].join(" ");
}

/** A Java caller encodes the votes again and compares the text. It writes no field that has its default value. */
function withoutDefaults({ number, resource, payload, vote, credential, forgotten }: PreparedBranch): object {
  const unlessEmpty = (bytes?: Buffer) => (bytes?.length ? bytes : undefined);
  return { number, resource, payload: unlessEmpty(payload), vote, credential: unlessEmpty(credential), forgotten: forgotten || undefined };
}

export function parseVotes(header: string, call: CallName): Votes {
  const [kind, ...words] = header.split(" ");
  const text = words.join(" ");
  if (kind === "mixed") return { kind, text };
  if (kind === "refused") return text.startsWith(CONFLICT) ? { kind: "conflict", text: text.slice(CONFLICT.length) } : { kind, text };
  const [path, encoded = "", ...receipts] = words;
  const list = kind === "prepared" && receipts.every(isXid) ? decodeList(encoded) : undefined;
  if (!list) return { kind: "invalid", text: `its reply has a malformed ${VOTES}` };
  if (path !== String(call.branch) || !list.xid.equals(xidBytes(call.xid))) {
    return { kind: "invalid", text: "its reply has the votes of another call, perhaps from a cache" };
  }
  return { kind: "prepared", branches: list.branches, receipts };
}

interface List {
  xid: Buffer;
  branches: PreparedBranch[];
}

function decodeList(encoded: string): List | undefined {
  const bytes = Buffer.from(encoded, "base64");
  // Node skips the characters that it does not know.
  if (bytes.toString("base64") !== encoded) return undefined;
  try {
    const list = method("Transactions/Commit").requestDeserialize(bytes) as unknown as List;
    return list.branches.every(({ vote }) => vote === "PREPARED") ? list : undefined;
  } catch {
    return undefined;
  }
}
