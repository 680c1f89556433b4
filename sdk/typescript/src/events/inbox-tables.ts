/** The inbox's statements. The tables are shared with the Rust library and `verdict inbox`. */

import type { Work } from "../core/work.js";
import { type Adapter, type SqlValue, execute } from "../db/driver.js";
import { ACCESS_DENIED, DUPLICATE_ENTRY, hasErrno } from "../db/mysql-server.js";
import { Event, checkName, headersOf } from "./events.js";

/** By their numbers in the column `apply_order`. */
export const ORDERS = ["any", "arrival", "version"] as const;

/**
 * In which order the events of a key are applied. `any`: a refused event holds back no other. `arrival`: it holds back the
 * later ones. `version`: 1, 2, 3 …, and an early event is parked until those before it are applied. So is a new event
 * with a known version, until an operator decides: its producer went back in time.
 */
export type Order = (typeof ORDERS)[number];

/** An event that was set aside. */
export interface Parked {
  event: Event;
  order: Order;
  /** Grows with each event of a key. The version, if that is the order. */
  place: bigint;
  reason: string;
  /** An operator has requested that it is applied. */
  released: boolean;
}

/** A row of `verdict_inbox` for one version of a key. */
export interface VersionRecord {
  id: string;
  writtenAtUs: number;
}

/** Both ends belong to it. */
export interface IdRange {
  first: string;
  last: string;
}

const OF_KEY = "WHERE consumer = ? AND event_key = ?";
const OF_ID = "WHERE consumer = ? AND id = ?";
const BETWEEN = "WHERE consumer = ? AND id BETWEEN ? AND ?";
const RELEASED_KEYS = 100;
/** In `finished`, for the record of a key's latest version. No release cleans such a row. */
const KEPT = 3;

// Marks of an event whose handler runs: in `finished`, in the version of its key, or as the reason of its parked row. The call
// overwrites the mark or is rolled back, so it becomes durable only if the handler commits by itself.
const RUNNING = 2;
const VERSION_OFFSET = 9n * 10n ** 18n;
/** A lower version of a key is a mark. */
export const LOWEST_VERSION = -4n * 10n ** 18n;
export const BLOCKED = "blocked: its handler ended the transaction";

/** The privileges for a mark, beyond those that `apply` needs without it. The mark of a key needs no more. */
const MARK_GRANTS = {
  id: [["SELECT", "verdict_inbox"], ["UPDATE", "verdict_inbox"], ["SELECT", "verdict_inbox_parked"]],
  parked: [["UPDATE", "verdict_inbox_parked"]],
} as const;

const integer = (column: unknown) => BigInt(String(column ?? 0));

function readParked(row: Record<string, unknown>): Parked {
  try {
    const event = Event.read(JSON.parse(String(row.headers)), row.payload as Buffer);
    const order = ORDERS[Number(row.apply_order)] ?? "any";
    return { event, order, place: integer(row.place), reason: String(row.reason), released: Number(row.released) === 1 };
  } catch (error) {
    throw new Error(`the row ${row.id} of verdict_inbox_parked is damaged: repair or delete it`, { cause: error });
  }
}

/** The rows of one consumer. */
export class InboxTables {
  readonly #forUpdate: string;

  constructor(
    readonly db: Adapter,
    readonly consumer: string,
    /** The checks that `requireGrants` has passed, which the inbox keeps. */
    private readonly permitted: Set<string>,
  ) {
    checkName(db, "the consumer's name", consumer);
    this.#forUpdate = db.dialect === "sqlite" ? "" : " FOR UPDATE";
  }

  /** False if the event was remembered before, or if the condition in SQL does not hold. */
  remember({ id, writtenAtUs }: Event, finished: boolean | typeof RUNNING = true, condition?: string): Work<boolean> {
    checkName(this.db, "the event's id", id, 36);
    return this.#insert("verdict_inbox", { id, written_at: writtenAtUs, finished: Number(finished) }, condition);
  }

  /** Throws unless the database user may set, read and remove the mark in such a row. */
  *requireGrants(row: keyof typeof MARK_GRANTS): Work<void> {
    const name = `${this.db.dialect} ${row}`;
    if (this.db.dialect === "sqlite" || this.permitted.has(name)) return;
    const missing = [];
    for (const [privilege, table] of MARK_GRANTS[row]) {
      if (!(yield* this.#hasPrivilege(privilege, table))) missing.push(`${privilege} on ${table}`);
    }
    if (missing.length > 0) {
      throw new Error(`${this.consumer} could not block an event whose handler ends the transaction: grant this user ${missing.join(", ")}`);
    }
    this.permitted.add(name);
  }

  /** As `remember`. `finish` removes the mark. */
  markId(event: Event): Work<boolean> {
    return this.remember(event, RUNNING);
  }

  /** `setVersion` removes the mark. */
  *markKey(key: string): Work<void> {
    const update = `UPDATE verdict_inbox_key SET version = version - ${VERSION_OFFSET} ${OF_KEY} AND version >= ${LOWEST_VERSION}`;
    yield* execute(this.db, update, this.consumer, key);
  }

  /** For an event that is remembered. */
  *isBlocked({ id }: Event): Work<boolean> {
    const query = `SELECT finished, (SELECT reason FROM verdict_inbox_parked ${OF_ID}) AS reason FROM verdict_inbox ${OF_ID}`;
    const read = (lock: string) => this.#first(query + lock, id, this.consumer, id);
    // The lock is only for a row that is newer than the snapshot: with it, two repeats in MySQL can deadlock.
    const row = (yield* read("")) ?? (yield* read(this.#forUpdate));
    return Number(row?.finished) === RUNNING || String(row?.reason) === BLOCKED;
  }

  *isFinished({ id }: Event): Work<boolean> {
    return Number((yield* this.#first(`SELECT finished FROM verdict_inbox ${OF_ID}`, id))?.finished) === 1;
  }

  *finish({ id }: Event): Work<void> {
    yield* execute(this.db, `UPDATE verdict_inbox SET finished = 1 ${OF_ID}`, this.consumer, id);
  }

  *clean(windowUs: bigint): Work<number> {
    const row = yield* this.#first("SELECT MAX(written_at) AS newest FROM verdict_inbox WHERE consumer = ?");
    const clean = `DELETE FROM verdict_inbox WHERE consumer = ? AND written_at < ? AND finished = 1
      AND id NOT IN (SELECT id FROM verdict_inbox_parked WHERE consumer = ?)`;
    return (yield* execute(this.db, clean, this.consumer, integer(row?.newest) - windowUs, this.consumer)).changed;
  }

  *position(log: string): Work<bigint> {
    return integer((yield* this.#first("SELECT position FROM verdict_inbox_log WHERE consumer = ? AND log = ?", log))?.position);
  }

  *advance(log: string, from: bigint, to: bigint): Work<boolean> {
    checkName(this.db, "the log's name", log);
    if (from === 0n && (yield* this.#insert("verdict_inbox_log", { log, position: to }))) return true;
    if (from === to) {
      // Sequelize's connections to MariaDB and MySQL do not count a row that an UPDATE leaves as it is.
      const same = `SELECT 1 FROM verdict_inbox_log WHERE consumer = ? AND log = ? AND position = ?${this.#forUpdate}`;
      return (yield* this.#first(same, log, from)) !== undefined;
    }
    const update = "UPDATE verdict_inbox_log SET position = ? WHERE consumer = ? AND log = ? AND position = ?";
    return yield* this.#changeOne(update, to, this.consumer, log, from);
  }

  /** Locks a key, so that one consumer at a time works on it. Returns the last applied version, `initial` for a new key. */
  *lockKey(key: string, initial = 0n): Work<bigint> {
    checkName(this.db, "the key", key);
    const existing = this.db.dialect === "mysql" ? "ON DUPLICATE KEY UPDATE version = version" : "ON CONFLICT DO NOTHING";
    const insert = `INSERT INTO verdict_inbox_key (consumer, event_key, version) VALUES (?, ?, ?) ${existing}`;
    yield* execute(this.db, insert, this.consumer, key, initial);
    return integer((yield* this.#first(`SELECT version FROM verdict_inbox_key ${OF_KEY}${this.#forUpdate}`, key))?.version);
  }

  /** False if the key has this version or a later one. */
  raiseVersion(key: string, version: bigint): Work<boolean> {
    const update = `UPDATE verdict_inbox_key SET version = ? ${OF_KEY} AND version < ?`;
    return this.#changeOne(update, version, this.consumer, key, version);
  }

  *setVersion(key: string, version: bigint): Work<void> {
    yield* execute(this.db, `UPDATE verdict_inbox_key SET version = ? ${OF_KEY}`, version, this.consumer, key);
  }

  *firstVersionRecords({ first, last }: IdRange, read: "snapshot" | "lock"): Work<VersionRecord[]> {
    const query = `SELECT id, written_at FROM verdict_inbox ${BETWEEN} ORDER BY id LIMIT 16${read === "lock" ? this.#forUpdate : ""}`;
    const { rows } = yield* execute(this.db, query, this.consumer, first, last);
    return rows.map((row) => ({ id: String(row.id), writtenAtUs: Number(row.written_at) }));
  }

  /** Counts only records that `clean` may delete. */
  *hasRecordUpTo({ first, last }: IdRange, writtenAtUs: number): Work<boolean> {
    const query = `SELECT id FROM verdict_inbox ${BETWEEN} AND written_at <= ? AND finished = 1 LIMIT 1`;
    return (yield* this.#first(query, first, last, writtenAtUs)) !== undefined;
  }

  *keepVersionRecord({ id, writtenAtUs }: VersionRecord): Work<void> {
    yield* this.#insert("verdict_inbox", { id, written_at: writtenAtUs, finished: KEPT });
  }

  /** Lets `clean` delete them. */
  *releaseVersionRecords({ first, last }: IdRange): Work<void> {
    yield* execute(this.db, `UPDATE verdict_inbox SET finished = 1 ${BETWEEN}`, this.consumer, first, last);
  }

  *lastPlace(key: string): Work<bigint> {
    const last = `SELECT place FROM verdict_inbox_parked ${OF_KEY} ORDER BY place DESC LIMIT 1${this.#forUpdate}`;
    return integer((yield* this.#first(last, key))?.place);
  }

  *park(event: Event, order: Order, place: bigint, reason: string): Work<void> {
    const { id, key, topic, payload } = event;
    yield* this.#insert("verdict_inbox_parked", {
      id, event_key: key, place, apply_order: ORDERS.indexOf(order), topic, payload,
      headers: JSON.stringify(headersOf(event)), reason, released: 0, parked_at: Date.now() * 1000,
    });
  }

  /** The first place at which a key has a parked event, or the one that follows `after`. */
  *nextPlace(key: string, after?: bigint): Work<bigint | undefined> {
    const next = `SELECT place FROM verdict_inbox_parked ${OF_KEY} AND place > ? ORDER BY place LIMIT 1${this.#forUpdate}`;
    const row = yield* this.#first(next, key, after ?? LOWEST_VERSION);
    return row && integer(row.place);
  }

  /** In the order in which they were written. There are several if a producer has used a version again. */
  *parkedAt(key: string, place: bigint): Work<Parked[]> {
    const query = `SELECT id, place, apply_order, reason, released, payload, headers FROM verdict_inbox_parked ${OF_KEY}
      AND place = ? ORDER BY parked_at, id${this.#forUpdate}`;
    const { rows } = yield* execute(this.db, query, this.consumer, key, place);
    return rows.map(readParked).sort((one, other) => one.event.writtenAtUs - other.event.writtenAtUs);
  }

  *parkAgain({ id }: Event, reason: string): Work<void> {
    yield* execute(this.db, `UPDATE verdict_inbox_parked SET reason = ?, released = 0 ${OF_ID}`, reason, this.consumer, id);
  }

  *unpark({ id }: Event): Work<void> {
    yield* execute(this.db, `DELETE FROM verdict_inbox_parked ${OF_ID}`, this.consumer, id);
  }

  *releasedKeys(): Work<string[]> {
    const keys = `SELECT DISTINCT event_key FROM verdict_inbox_parked WHERE consumer = ? AND released = 1
      ORDER BY event_key LIMIT ${RELEASED_KEYS}`;
    return (yield* execute(this.db, keys, this.consumer)).rows.map((row) => String(row.event_key));
  }

  *cancelRelease(key: string): Work<void> {
    yield* execute(this.db, `UPDATE verdict_inbox_parked SET released = 0 ${OF_KEY} AND released = 1`, this.consumer, key);
  }

  /** Takes no locks on rows. In PostgreSQL, a denied statement would fail the transaction. */
  *#hasPrivilege(privilege: "SELECT" | "UPDATE", table: string): Work<boolean> {
    if (this.db.dialect === "postgres") {
      const query = `SELECT 1 WHERE has_table_privilege(to_regclass('${table}'), '${privilege}')`;
      return (yield* execute(this.db, query)).rows.length > 0;
    }
    try {
      yield* execute(this.db, `${privilege === "SELECT" ? `SELECT * FROM ${table}` : `UPDATE ${table} SET id = ''`} WHERE FALSE LIMIT 1`);
      return true;
    } catch (error) {
      if (hasErrno(error, ...ACCESS_DENIED)) return false;
      throw error;
    }
  }

  /** The query's first parameter is the consumer. */
  *#first(sql: string, ...values: SqlValue[]): Work<Record<string, unknown> | undefined> {
    return (yield* execute(this.db, sql, this.consumer, ...values)).rows[0];
  }

  *#changeOne(sql: string, ...values: SqlValue[]): Work<boolean> {
    // A `Queryable` need not report a row count.
    return (yield* execute(this.db, this.db.dialect === "postgres" ? `${sql} RETURNING 1` : sql, ...values)).changed === 1;
  }

  /** False if a row with this key exists. The transaction can go on. */
  *#insert(table: string, row: Record<string, SqlValue>, condition?: string): Work<boolean> {
    const [names, values] = [Object.keys(row), [this.consumer, ...Object.values(row)]];
    const marks = values.map(() => "?").join(", ");
    const source = condition ? `SELECT ${marks} ${this.db.dialect === "mysql" ? "FROM DUAL " : ""}WHERE ${condition}` : `VALUES (${marks})`;
    const sql = `INSERT INTO ${table} (consumer, ${names.join(", ")}) ${source}`;
    if (this.db.dialect !== "mysql") return yield* this.#changeOne(`${sql} ON CONFLICT DO NOTHING`, ...values);
    // INSERT IGNORE would hide other errors too.
    try {
      return yield* this.#changeOne(sql, ...values);
    } catch (error) {
      if (hasErrno(error, DUPLICATE_ENTRY)) return false;
      throw error;
    }
  }
}
