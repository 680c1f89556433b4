/**
 * Which event had which version of a key. See inbox/version_records.rs in Rust, whose ids and rules all SDKs use.
 *
 * A producer whose database goes back in time uses versions again, so a known version does not prove a repeat. Each applied
 * version therefore gets a row in `verdict_inbox`. It is cleaned like any id, except that of a key's latest version.
 */

import { createHash } from "node:crypto";
import { warn } from "../core/report.js";
import type { Work } from "../core/work.js";
import type { Event } from "./events.js";
import type { IdRange, InboxTables, VersionRecord } from "./inbox-tables.js";

/** An id has digits for the key, the version and the event, in this order. So the records of a key sort by version. */
const KEY_DIGITS = 15;
const VERSION_DIGITS = 16;
const EVENT_DIGITS = 5;
const MIN_VERSION = -(2n ** 63n);
const MAX_VERSION = 2n ** 63n - 1n;
/**
 * In PostgreSQL an event has the time at which its transaction began, so it can seem newer than a higher version. A lead of
 * less than this proves nothing.
 */
const OVERLAP_US = 60_000_000;

/** Whether the inbox has dealt with this event before. Its key is locked, and has the version `last`. */
export function* isRepeat(tables: InboxTables, event: Event, version: bigint, last: bigint): Work<boolean> {
  const own = recordOf(event, version);
  const isOwn = ({ id, writtenAtUs }: VersionRecord) => id === own.id && writtenAtUs === own.writtenAtUs;
  const isKnownVersion = version <= last;
  let records = yield* recordsFrom(tables, event.key, version, "snapshot");
  // A record may be newer than the snapshot. The lock is only for that: with it, two new keys in MySQL can deadlock.
  if (isKnownVersion && !records.some(isOwn)) records = yield* recordsFrom(tables, event.key, version, "lock");
  if (records.some(isOwn)) return true;
  if (records.length === 0) return isKnownVersion;
  const lead = own.writtenAtUs - Math.max(...records.map(({ writtenAtUs }) => writtenAtUs));
  if (records.some((record) => versionPart(record) === versionPart(own))) {
    // An older event has lost its record, or comes from a producer whose clock is behind.
    return lead < 0 && !(yield* hasEarlierRecord(tables, event, version));
  }
  if (lead <= 0) return true;
  if (lead >= OVERLAP_US) return false;
  const isUnclear = isKnownVersion || !(yield* hasEarlierRecord(tables, event, version));
  if (isUnclear) {
    const what = `${tables.consumer} skipped event ${event.id} of key ${JSON.stringify(event.key)}`;
    warn("VERDICT_WENT_BACK", `${what}, written shortly after a higher version: check whether its producer went back`);
  }
  return isUnclear;
}

/** Whether an event was written after the one that has given its key the version `last`. */
export function* isWrittenAfter(tables: InboxTables, event: Event, last: bigint): Work<boolean> {
  const records = yield* recordsFrom(tables, event.key, last, "lock");
  return records.every(({ writtenAtUs }) => writtenAtUs < event.writtenAtUs);
}

/** Records that an event has moved its key from the version `last` to `version`. */
export function* addVersionRecord(tables: InboxTables, event: Event, version: bigint, last: bigint): Work<void> {
  yield* tables.keepVersionRecord(recordOf(event, version));
  // The record of a higher version stays: it tells the events of undone transactions from new ones.
  if (last < version) yield* tables.releaseVersionRecords(idsOf(event.key, last, last));
}

/** The records of the lowest version that has some, from `version` on. */
function* recordsFrom(tables: InboxTables, key: string, version: bigint, read: "snapshot" | "lock"): Work<VersionRecord[]> {
  const records = yield* tables.firstVersionRecords(idsOf(key, version, MAX_VERSION), read);
  const [lowest] = records.map(versionPart);
  return records.filter((record) => versionPart(record) === lowest);
}

/** Cleaning goes by age. If it has left an earlier record of the key, it has not deleted one of this event. */
function hasEarlierRecord(tables: InboxTables, { key, writtenAtUs }: Event, version: bigint): Work<boolean> {
  return tables.hasRecordUpTo(idsOf(key, MIN_VERSION, version - 1n), writtenAtUs);
}

function recordOf({ id, key, writtenAtUs }: Event, version: bigint): VersionRecord {
  return { id: prefix(key, version) + digest(id, EVENT_DIGITS), writtenAtUs };
}

function versionPart({ id }: VersionRecord): string {
  return id.slice(KEY_DIGITS, KEY_DIGITS + VERSION_DIGITS);
}

function idsOf(key: string, firstVersion: bigint, lastVersion: bigint): IdRange {
  return { first: prefix(key, firstVersion) + "0".repeat(EVENT_DIGITS), last: prefix(key, lastVersion) + "g".repeat(EVENT_DIGITS) };
}

function prefix(key: string, version: bigint): string {
  return digest(key, KEY_DIGITS) + withoutA((version - MIN_VERSION).toString(16).padStart(VERSION_DIGITS, "0"));
}

function digest(text: string, length: number): string {
  return withoutA(createHash("sha256").update(text).digest("hex").slice(0, length));
}

/** Uses the letters b to g, because Danish and Norwegian collations sort "aa" after "z". */
function withoutA(hex: string): string {
  return hex.replace(/[a-f]/g, (letter) => String.fromCharCode(letter.charCodeAt(0) + 1));
}
