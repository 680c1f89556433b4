/** The messages of Verdict's gRPC API, from the descriptors in verdict.binpb. */

import { isUtf8 } from "node:buffer";
import { randomBytes } from "node:crypto";
import type { Metadata, MethodDefinition, ServiceDefinition } from "@grpc/grpc-js";
import { loadFileDescriptorSetFromBuffer } from "@grpc/proto-loader";
import { DESCRIPTORS } from "../core/embedded.js";
import { parseJson, writeJson } from "../core/json.js";
import { wellFormed } from "../core/report.js";

// Numbers are exact up to 2^53. Times, terms and log indexes stay below that.
const OPTIONS = { longs: Number, enums: String, defaults: true };
const api = loadFileDescriptorSetFromBuffer(Buffer.from(DESCRIPTORS, "base64"), OPTIONS);

/** A message as it is sent: fields that are missing have their default values. */
export type Message = Record<string, unknown>;

/** The definition of a service, such as "Participant". */
export function service(name: string): ServiceDefinition {
  const found = api[`verdict.v1.${name}`];
  if (!found) throw new Error(`verdict.binpb has no service ${name}`);
  const methods = Object.entries(found as ServiceDefinition).map(([key, definition]) => [key, withCamelCase(definition)]);
  return Object.fromEntries(methods) as ServiceDefinition;
}

const methods = new Map<string, MethodDefinition<Message, unknown>>();

/** The definition of a method, such as "Transactions/Commit". */
export function method<Reply>(path: string): MethodDefinition<Message, Reply> {
  let found = methods.get(path);
  if (!found) {
    const [name = "", call = ""] = path.split("/");
    found = service(name)[call];
    if (!found) throw new Error(`verdict.binpb has no method ${path}`);
    methods.set(path, found);
  }
  return found as MethodDefinition<Message, Reply>;
}

/** Fields have their names from verdict.proto in the descriptors, such as vote_timeout_ms. Here it is voteTimeoutMs. */
function withCamelCase(definition: MethodDefinition<unknown, unknown>): MethodDefinition<unknown, unknown> {
  const { requestSerialize, requestDeserialize, responseSerialize, responseDeserialize } = definition;
  return {
    ...definition,
    requestSerialize: (message) => requestSerialize(renameFields(message, snakeCase)),
    requestDeserialize: (bytes) => renameFields(requestDeserialize(bytes), camelCase),
    responseSerialize: (message) => responseSerialize(renameFields(message, snakeCase)),
    responseDeserialize: (bytes) => renameFields(responseDeserialize(bytes), camelCase),
  };
}

function renameFields(value: unknown, rename: (name: string) => string): unknown {
  // A node cannot decode a message with invalid UTF-8.
  if (typeof value === "string") return wellFormed(value);
  if (Array.isArray(value)) return value.map((item) => renameFields(item, rename));
  if (typeof value !== "object" || value === null || value instanceof Uint8Array) return value;
  const renamed: Message = {};
  for (const name of Object.keys(value)) renamed[rename(name)] = renameFields((value as Message)[name], rename);
  return renamed;
}

/** The names of fields are few. A participant's reply may have others, so the cache has a limit. */
function cached(rename: (name: string) => string): (name: string) => string {
  const known = new Map<string, string>();
  return (name) => {
    let renamed = known.get(name);
    if (renamed === undefined) {
      renamed = rename(name);
      if (known.size < 1000) known.set(name, renamed);
    }
    return renamed;
  };
}

const camelCase = cached((name) => name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase()));
const snakeCase = cached((name) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`));

/** Why a transaction was aborted, or why a branch refused. */
export interface Reason {
  /** For programs. `DEADLINE`, `REFUSED` and others: see `Reason.code` in verdict.proto. */
  code: string;
  /** For people. */
  text: string;
  /** The participant's own error code, or an empty string. */
  sourceCode: string;
  /** Whether the same action may succeed in a new transaction. */
  retryable: boolean;
}

/** The outcome of a transaction. It never changes. */
export type Outcome = "COMMITTED" | "ABORTED";

/** How a branch ended. See `Settlement` in verdict.proto. */
export type Settlement =
  | "DONE"
  | "HEURISTIC_COMMIT"
  | "HEURISTIC_ROLLBACK"
  | "HEURISTIC_MIXED"
  | "HEURISTIC_HAZARD";

/** How far a transaction has come. See `State` in verdict.proto. */
export type State = "ACTIVE" | "VOTING" | "DELEGATED" | "DECIDED" | "ENDED" | "EXPIRED" | "UNKNOWN";

/** The reply to most calls of the service Transactions. */
export interface TransactionStatus {
  xid: Buffer;
  state: State;
  outcome: Outcome | "OUTCOME_UNSPECIFIED";
  reason: Reason | null;
  ageMs: number;
  saga: boolean;
  branches: { number: number; resource: string; vote: string; settlement: string; lastError: string }[];
  credentials: { number: number; credential: Buffer }[];
  results: { number: number; value: Buffer }[];
  resultsDropped?: boolean;
}

/** The outcome of a transaction, with the reason for an abort. */
export interface Decision {
  /** Whether it has committed. */
  committed: boolean;
  outcome: Outcome;
  /** Why it was aborted, for people. */
  reason: string;
  /** Why it was aborted, for programs: `REFUSED`, `DEADLINE` and others. */
  code: string;
  /** The code of the participant that refused, such as `SOLD_OUT` or a SQLSTATE. Missing if it sent none. */
  sourceCode?: string;
  /** Whether the same action may succeed in a new transaction. */
  retryable: boolean;
}

/** What the cluster knows about a transaction. */
export interface Status {
  xid: string;
  state: State;
  /** Missing while the transaction is not decided. */
  decision?: Decision;
  saga: boolean;
  /** The time since the transaction was begun. */
  ageMs: number;
  branches: BranchStatus[];
  /** What the steps of a saga have returned, by their numbers. */
  results: Map<number, unknown>;
  /** The same results as exact bytes. */
  rawResults: Map<number, Buffer>;
  /** Whether there were results that the cluster no longer keeps. */
  resultsDropped: boolean;
}

/** A branch of a transaction. */
export interface BranchStatus {
  number: number;
  resource: string;
  /** Missing until the branch has ended. */
  settlement?: Settlement;
  /** The participant's last error, or an empty string. */
  lastError: string;
}

/** What went wrong, in each error that Verdict itself returns. */
export interface ErrorDetail {
  code: number;
  leaderAddress: string;
  retryAfterMs: number;
  frozen: boolean;
}

/** @internal */
export function readDecision({ outcome, reason }: Pick<TransactionStatus, "outcome" | "reason">): Decision {
  const { text = "", code = "", sourceCode = "", retryable = false } = reason ?? {};
  const committed = outcome === "COMMITTED";
  return { committed, outcome: outcome as Outcome, reason: text, code, ...(sourceCode && { sourceCode }), retryable };
}

/** @internal */
export function readStatus(reply: TransactionStatus): Status {
  const { state, saga, ageMs, resultsDropped = false } = reply;
  const branches = reply.branches.map(({ number, resource, settlement, lastError }) => ({
    number,
    resource,
    ...(settlement !== "SETTLEMENT_UNSPECIFIED" && { settlement: settlement as Settlement }),
    lastError,
  }));
  const results = readResults(reply.results);
  const decision = reply.outcome === "OUTCOME_UNSPECIFIED" ? undefined : readDecision(reply);
  return { xid: xidText(reply.xid), state, ...(decision && { decision }), saga, ageMs, branches, ...results, resultsDropped };
}

export function readResults(steps: TransactionStatus["results"]): Pick<Status, "results" | "rawResults"> {
  return {
    results: new Map(steps.map(({ number, value }) => [number, readResult(value)])),
    rawResults: new Map(steps.map(({ number, value }) => [number, value])),
  };
}

/** A step's result, which is JSON unless the participant decides otherwise. */
export function readResult(value: Buffer): unknown {
  if (value.length === 0) return undefined;
  try {
    return isUtf8(value) ? parseJson(value.toString()) : value;
  } catch {
    return value;
  }
}

/** Reads the trailers of a failed call. Undefined if the error does not come from Verdict. */
export function errorDetail(error: { metadata?: Metadata }): ErrorDetail | undefined {
  const encoded = error.metadata?.get("grpc-status-details-bin")[0];
  if (!(encoded instanceof Buffer)) return undefined;
  // google.rpc.Status: its third field holds the details, each a google.protobuf.Any.
  for (const packed of fields(encoded).get(3) ?? []) {
    const any = fields(packed as Buffer);
    if (!String(any.get(1)?.[0]).endsWith("/verdict.v1.ErrorDetail")) continue;
    return readDetail(fields((any.get(2)?.[0] ?? Buffer.alloc(0)) as Buffer));
  }
  return undefined;
}

function readDetail(detail: ReturnType<typeof fields>): ErrorDetail {
  const number = (field: number) => detail.get(field)?.find((value) => typeof value === "number") ?? 0;
  const leaderAddress = String(detail.get(3)?.find((value) => value instanceof Buffer) ?? "");
  return { code: number(1), leaderAddress, retryAfterMs: number(4), frozen: number(5) !== 0 };
}

/** The fields of an encoded message that has only varints and length-delimited fields. None if it is anything else. */
function fields(data: Buffer): Map<number, (number | Buffer)[]> {
  const found = new Map<number, (number | Buffer)[]>();
  let position = 0;
  const varint = () => {
    let value = 0;
    for (let scale = 1; ; scale *= 128) {
      const byte = data[position++] ?? 0;
      value += (byte & 0x7f) * scale;
      if (byte < 0x80) return value;
    }
  };
  while (position < data.length) {
    const tag = varint();
    let value: number | Buffer = varint();
    if ((tag & 7) === 2) {
      position += value;
      value = data.subarray(position - value, position);
    } else if ((tag & 7) !== 0) {
      return new Map();
    }
    found.set(tag >>> 3, [...(found.get(tag >>> 3) ?? []), value]);
  }
  return position === data.length ? found : new Map();
}

const XID = /^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$/;

/** Makes a transaction id: a UUID of version 7. */
export function newXid(nowMs = Date.now()): string {
  const data = xidRandom(16);
  data.writeUIntBE(nowMs, 0, 6);
  // The lowest 12 bits of the seventh and eighth byte are the number of the group: 0.
  data[6] = 0x70;
  data[7] = 0;
  data[8] = (data[8]! & 0x3f) | 0x80;
  return xidText(data);
}

/** Makes the id of a transaction that its client holds. `random` has seven bytes. */
export function markedXid(nowMs: number, random: Uint8Array): string {
  const data = Buffer.from([0, 0, 0, 0, 0, 0, 0x7f, 0xd1, 0xb0, ...random]);
  data.writeUIntBE(nowMs, 0, 6);
  data[9] = (data[9]! & 0x03) | 0x1c;
  return xidText(data);
}

const HOUR_MS = 3_600_000;

/** Makes the id of a saga. */
export function sagaXid(nowMs: number, timeLimitMs: number): string {
  return postdatedXid(nowMs, timeLimitMs, xidRandom(5)) ?? newXid(nowMs);
}

/** Lets participants delete other records while a long saga waits: see verdict.proto. Undefined up to an hour. */
export function postdatedXid(nowMs: number, timeLimitMs: number, random: Uint8Array): string | undefined {
  let power = 0;
  while (power < 15 && 2 ** power * HOUR_MS < timeLimitMs) power += 1;
  if (power === 0) return undefined;
  const data = Buffer.from([0, 0, 0, 0, 0, 0, 0x7f, 0xe0 + power, 0xad, 0xa7, 0xed, ...random]);
  data.writeUIntBE(nowMs + 2 ** power * HOUR_MS, 0, 6);
  return xidText(data);
}

/** The time that one of the functions above was given. */
export function bornMs(xid: string): number {
  const data = xidBytes(xid);
  const isPostdated = data.readUInt16BE(6) >> 4 === 0x7fe;
  return data.readUIntBE(0, 6) - (isPostdated ? 2 ** (data.readUInt8(7) & 0xf) * HOUR_MS : 0);
}

/** Whether a text is a transaction id. */
export function isXid(text: string): boolean {
  return XID.test(text);
}

/** The 16 bytes of a transaction id. */
export function xidBytes(xid: string): Buffer {
  if (!isXid(xid)) throw new TypeError(`"${xid}" is not a transaction id: expected a UUID of version 7, in lower case`);
  return Buffer.from(xid.replaceAll("-", ""), "hex");
}

/** The text of a transaction id, such as 0190a3c2-7b1e-7000-8a4f-2d9c6e5b7f10. */
export function xidText(bytes: Uint8Array): string {
  const hex = Buffer.from(bytes).toString("hex");
  return [hex.slice(0, 8), hex.slice(8, 12), hex.slice(12, 16), hex.slice(16, 20), hex.slice(20)].join("-");
}

/** Bytes as they are, a text as UTF-8. */
export function payloadBytes(payload: Uint8Array | string): Buffer {
  return Buffer.from(payload);
}

/** Bytes as they are, anything else as JSON. */
export function jsonBytes(payload: unknown): Buffer {
  return payload instanceof Uint8Array ? Buffer.from(payload) : Buffer.from(writeJson(payload ?? null));
}

let unusedRandom = Buffer.alloc(0);

/**
 * Random bytes from a stock: a call of `randomBytes` costs the same for many as for a few.
 * @internal
 */
export function xidRandom(length: number): Buffer {
  if (unusedRandom.length < length) unusedRandom = randomBytes(1024);
  const bytes = unusedRandom.subarray(0, length);
  unusedRandom = unusedRandom.subarray(length);
  return bytes;
}
