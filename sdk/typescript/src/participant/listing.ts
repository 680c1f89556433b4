/** The call with which a restored cluster lists the records of a branch table: a fence of a reserved xid. */

import type { OnePhaseCall } from "./calls.js";

export const MAX_LIMIT = 2000;
const XID = "00000000-0000-7000-8000-000000000000";
const REQUEST_BYTES = 22;
const RECORD_BYTES = 21;

/** The xid of a cursor may be any 16 bytes. */
export interface Key {
  xid: Buffer;
  number: number;
}

export interface Listed extends Key {
  state: number;
}

export function isListing({ fence, branch }: OnePhaseCall): boolean {
  return fence && branch.xid === XID;
}

export function compareKeys(first: Key, second: Key): number {
  return first.xid.compare(second.xid) || first.number - second.number;
}

export function readRequest(payload: Buffer): [after: Key, limit: number] {
  if (payload.length !== REQUEST_BYTES) throw new RangeError(`a request for records has ${REQUEST_BYTES} bytes, not ${payload.length}`);
  const limit = payload.readUInt16BE(20);
  if (limit > MAX_LIMIT) throw new RangeError(`a request for records asks for at most ${MAX_LIMIT}, not ${limit}`);
  return [{ xid: payload.subarray(0, 16), number: payload.readUInt32BE(16) }, limit];
}

/** Reads a row of `verdict_branch`. */
export function readListed({ xid, number, state }: Record<string, unknown>): Listed {
  return { xid: xid as Buffer, number: Number(number), state: Number(state) };
}

export function writePage(horizonMs: number, records: Listed[]): Buffer {
  const page = Buffer.alloc(16 + RECORD_BYTES * records.length);
  let at = page.writeBigUInt64BE(BigInt(horizonMs), page.write("records\n"));
  for (const { xid, number, state } of records) {
    at += xid.copy(page, at);
    at = page.writeUInt32BE(number, at);
    at = page.writeUInt8(state, at);
  }
  return page;
}
