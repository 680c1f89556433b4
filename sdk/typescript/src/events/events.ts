/**
 * Events and the outbox.
 *
 * `verdict outbox init` creates the tables, and `verdict relay` publishes the events.
 */

import { randomUUID } from "node:crypto";
import { crc32 } from "node:zlib";
import { findConnection, runWith } from "../adapters/adapt.js";
import { WatchedPromise } from "../core/awaited.js";
import { writeJson } from "../core/json.js";
import { checkText, warnOnce } from "../core/report.js";
import { type Work, wait } from "../core/work.js";
import { type Adapter, type AnyDatabase, type AsyncDatabase, type SqlValue, type SqliteDatabase, execute } from "../db/driver.js";
import { ACCESS_DENIED, hasErrno } from "../db/mysql-server.js";
import { checkTransaction } from "../db/open-transaction.js";
import { jsonBytes, xidBytes } from "../rpc/api.js";

/** An event that `Outbox.add` writes. */
export interface NewEvent {
  /** What the event is about, such as "trip 7". The events of a key stay in order. */
  key: string;
  /** Bytes as they are, anything else as JSON. */
  payload: unknown;
  /** The version of the object that the event is about. */
  version?: number;
  headers?: Record<string, string>;
  /** A transaction: the event is published when all its branches are settled, if the relay is configured to wait. */
  xid?: string;
}

/** Its version may also be a `bigint`. */
type WrittenEvent = Omit<NewEvent, "version"> & { version?: number | bigint };

/** An event as it was published. */
export class Event {
  private constructor(
    readonly id: string,
    readonly topic: string,
    readonly key: string,
    readonly payload: Buffer,
    /** Microseconds since 1970. */
    readonly writtenAtUs: number,
    readonly source: string,
    /** Grows with each event of a source. */
    readonly position: number,
    readonly version: number | undefined,
    readonly headers: Record<string, string>,
    /** The transaction that wrote the event, if it named one. */
    readonly xid?: string,
    /** The digits of `version`, which is exact only up to 2^53. The inbox uses these. */
    readonly rawVersion?: string,
  ) {}

  /** Reads a message of a broker: its headers, as texts or bytes, and its payload. */
  static read(headers: Iterable<[string, unknown]> | Record<string, unknown>, payload: Uint8Array | string): Event {
    const pairs = Symbol.iterator in headers ? (headers as Iterable<[string, unknown]>) : Object.entries(headers);
    const own: Record<string, string> = {};
    const others: Record<string, string> = {};
    for (const [name, value] of pairs) {
      const text = value instanceof Uint8Array ? Buffer.from(value).toString() : String(value);
      if (name.startsWith("verdict-")) own[name.slice("verdict-".length)] = text;
      else others[name] = text;
    }
    const { id, topic, key, time, source, position, version, xid } = own;
    if (!id || topic === undefined || key === undefined || !time || !source || !position) {
      const name = ["id", "time", "source", "position"].find((each) => !own[each]) ?? (topic === undefined ? "topic" : "key");
      throw new TypeError(`the message has no header verdict-${name}: it was not published by \`verdict relay\``);
    }
    if (!Number.isSafeInteger(Number(version ?? 0))) {
      warnOnce("VERDICT_ROUNDED", "the version of an event does not fit a number: read event.rawVersion");
    }
    const number = version === undefined ? undefined : Number(version);
    return new Event(id, topic, key, Buffer.from(payload), Number(time), source, Number(position), number, others, xid, version);
  }
}

export function versionOf({ rawVersion, version }: Event): bigint | undefined {
  const known = rawVersion ?? version;
  return known === undefined ? undefined : BigInt(known);
}

/** The headers from which `Event.read` makes the event again. */
export function headersOf(event: Event): Record<string, string> {
  const { id, topic, key, writtenAtUs: time, source, position, xid } = event;
  const headers = { ...event.headers };
  for (const [name, value] of Object.entries({ id, topic, key, time, source, position, version: versionOf(event), xid })) {
    if (value !== undefined) headers[`verdict-${name}`] = String(value);
  }
  return headers;
}

/** Throws unless the database stores a text as it is. Without strict mode, MySQL would cut it off. */
export function checkName(db: Adapter, what: string, text: string, limit = 255): void {
  checkText(what, text);
  if (db.dialect === "mysql" && [...text].length > limit) throw new RangeError(`${what} has more than ${limit} characters`);
}

/** Lanes are numbered from 0. MAX reads one entry of the index, however many old rows a snapshot keeps. */
const LANES = "SELECT MAX(lane) + 1 AS lanes FROM verdict_relay";
const POSTGRES_MAY_READ = "has_column_privilege(to_regclass('verdict_relay'), 'lane', 'SELECT')";
/** PostgreSQL checks the rights for all of a statement first, but those for the query of `ts_stat` only if it runs. */
const POSTGRES_LANES = `SELECT CASE WHEN ${POSTGRES_MAY_READ}
  THEN (SELECT word::int FROM ts_stat('SELECT lanes::text::tsvector FROM (${LANES}) relay')) ELSE ? END AS lanes`;
const mysqlLanes = (condition: string) => `SELECT MAX(lane) + 1, IF(${condition}, ?, NULL) INTO @verdict_lanes, @verdict_event FROM verdict_relay`;
/** NULL, which the column refuses, unless the lanes were read for this event: a failed read may have ended the transaction. */
const MYSQL_LANE = "IF(@verdict_event = ? AND @verdict_lanes = COALESCE(?, @verdict_lanes), ? % @verdict_lanes, NULL)";
const MYSQL_NULL_REFUSED = 1048;
/** The size of a TEXT column. */
const MYSQL_MAX_HEADERS = 65_535;

/** Writes events in the transactions of its caller. */
export class Outbox {
  /** The number of lanes comes from the database. If `lanes` is given and differs, `add` throws. */
  constructor(private readonly lanes?: number) {}

  /**
   * Writes an event. It is published if the transaction of `db` commits. Returns the event's id.
   *
   * Change the object that the event is about first: the lock on its row keeps the events of a key in order.
   */
  add(db: AsyncDatabase, topic: string, event: WrittenEvent): Promise<string>;
  /** In SQLite, which is synchronous. */
  add(db: SqliteDatabase, topic: string, event: WrittenEvent): string;
  add(db: AnyDatabase, topic: string, event: WrittenEvent): Promise<string> | string {
    const result = runWith(db, "refuse", (adapter) => this.#insert(adapter, rowOf(adapter, topic, event)));
    if (typeof result === "string") return result;
    const call = WatchedPromise.of(result);
    findConnection(db, (_connection, guard) => void guard?.calls.add("outbox.add", call));
    return call;
  }

  *#insert(db: Adapter, row: OutboxRow): Work<string> {
    const [hash, values] = [crc32(row.key), Object.values(row)];
    const columns = Object.keys(row).map((name) => (db.dialect === "mysql" ? `\`${name}\`` : name));
    const [insert, marks] = [`INSERT INTO verdict_outbox (lane, ${columns.join(", ")})`, values.map(() => "?").join(", ")];
    const insertIn = (lanes: number) => execute(db, `${insert} VALUES (?, ${marks})`, hash % lanes, ...values);
    const transaction = checkTransaction(db, "the event would be published even if its change fails");
    const { condition = "TRUE" } = transaction;
    if (db.dialect === "mysql") {
      // One statement would lock the relay's row. These two are queued together, so no ROLLBACK can come between them.
      const [read, written] = yield* wait(Promise.allSettled([
        db.run(mysqlLanes(condition), [row.id]),
        db.run(`${insert} VALUES (${MYSQL_LANE}, ${marks})`, [row.id, this.lanes ?? null, hash, ...values]),
      ]));
      if (written.status === "fulfilled") return row.id;
      yield* transaction.require();
      if (read.status === "rejected" && !hasErrno(read.reason, ...ACCESS_DENIED)) throw read.reason;
      if (!hasErrno(written.reason, MYSQL_NULL_REFUSED)) throw written.reason;
      if (read.status === "rejected") {
        yield* insertIn(this.#givenLanes());
        return row.id;
      }
    } else {
      // One statement cannot be overtaken by the caller's ROLLBACK, and lets SQLite wait for its write lock.
      const isPostgres = db.dialect === "postgres";
      const sql = `${insert} SELECT CAST(? AS bigint) % lanes, ${marks} FROM (${isPostgres ? POSTGRES_LANES : LANES}) relay
        WHERE lanes = COALESCE(?, lanes) AND ${condition} RETURNING 1`;
      const given = this.lanes ?? null;
      const { changed } = yield* execute(db, sql, hash, ...values, ...(isPostgres ? [given] : []), given);
      if (changed === 1) return row.id;
      yield* transaction.require();
      if (isPostgres && (yield* execute(db, `SELECT 1 WHERE NOT ${POSTGRES_MAY_READ}`)).rows.length > 0) this.#givenLanes();
    }
    const lanes = Number((yield* execute(db, LANES)).rows[0]?.lanes);
    if (!lanes) throw new Error("the outbox has no lanes: run `verdict outbox init`");
    if (lanes !== Number(this.lanes ?? lanes)) {
      throw new RangeError(`the outbox has ${lanes} lanes, not ${this.lanes}: use new Outbox() without a number`);
    }
    yield* insertIn(lanes);
    return row.id;
  }

  /** A guess could put the events of a key into two lanes, where they overtake each other. */
  #givenLanes(): number {
    if (this.lanes === undefined) throw new Error("cannot read the number of lanes: grant this user SELECT on verdict_relay");
    return Number(this.lanes);
  }
}

type OutboxRow = { id: string; key: string } & Record<string, SqlValue>;

/** Throws if the relay could not read the row. */
function rowOf(db: Adapter, topic: string, { key, payload, version, headers = {}, xid }: WrittenEvent): OutboxRow {
  checkName(db, "the topic", topic);
  checkName(db, "the key", key);
  if (Symbol.iterator in Object(headers)) throw new TypeError("the headers must be a plain object: use Object.fromEntries");
  for (const [name, value] of Object.entries(headers ?? {})) {
    checkText("a header's name", name);
    // The relay publishes any other value as its JSON.
    if (typeof value === "string") checkText(`the header ${name}`, value);
  }
  const text = writeJson(headers ?? {});
  if (db.dialect === "mysql" && Buffer.byteLength(text) > MYSQL_MAX_HEADERS) {
    throw new RangeError(`the headers have more than ${MYSQL_MAX_HEADERS} bytes`);
  }
  const digits = version?.toString();
  if (digits !== undefined && !(/^-?\d+$/.test(digits) && BigInt.asIntN(64, BigInt(digits)) === BigInt(digits))) {
    throw new RangeError(`the version is ${digits}: expected an integer of 64 bits`);
  }
  return {
    id: randomUUID(), topic, key, version: digits === undefined ? null : BigInt(digits), payload: jsonBytes(payload),
    headers: text, xid: xid === undefined ? null : xidBytes(xid), ...(db.dialect === "sqlite" && { at: Date.now() * 1000 }),
  };
}
