/** Applies events in an order, and parks those that cannot be applied now. */

import { diagnostic, messageOf, warn } from "../core/report.js";
import type { Work } from "../core/work.js";
import { execute } from "../db/driver.js";
import { Refusal } from "../participant/branch-table.js";
import { type Event, versionOf } from "./events.js";
import { addVersionRecord, isRepeat, isWrittenAfter } from "./inbox-version-records.js";
import { BLOCKED, type InboxTables, LOWEST_VERSION, type Order, type Parked } from "./inbox-tables.js";

/** `now`: the handler has applied the event. `before`: it is a repeat. `parked`: it waits for another, or for an operator. */
export type Applied = "now" | "before" | "parked";

/** Throws `Refusal` if the event is refused. */
type Handle = (event: Event) => Work<void>;

/** The reasons of events that were not refused: an earlier one is parked, or has not arrived. */
const [BEHIND, EARLY] = ["behind", "early"];
const WENT_BACK = "the producer went back: another event had this version";
const ENDED = "a handler ended the transaction with DDL, COMMIT or ROLLBACK: see docs/outbox.md#blocked-messages";

export function* applyEvent(tables: InboxTables, event: Event, order: Order, handle: Handle): Work<Applied> {
  const { key } = event;
  const version = order === "version" ? versionOf(event) : undefined;
  if (version !== undefined && version >= 1n) return yield* applyVersion(tables, event, version, handle);
  if (order === "arrival") yield* tables.lockKey(key);
  yield* tables.requireGrants("id");
  if (!(yield* tables.markId(event))) {
    if (yield* tables.isBlocked(event)) throw blocked(event);
    return "before";
  }
  let reason: string | undefined;
  if (order === "version") reason = "the message has no version of 1 or more";
  else if (order === "arrival" && (yield* tables.nextPlace(key)) !== undefined) reason = BEHIND;
  else reason = yield* runHandler(tables, event, handle, "id");
  yield* tables.finish(event);
  return reason === undefined ? "now" : yield* park(tables, event, order === "version" ? "any" : order, reason);
}

function* applyVersion(tables: InboxTables, event: Event, version: bigint, handle: Handle): Work<Applied> {
  const last = yield* tables.lockKey(event.key);
  if (last < LOWEST_VERSION) throw blocked(event);
  if (yield* isRepeat(tables, event, version, last)) return "before";
  const sameVersion = (yield* tables.parkedAt(event.key, version)).filter(({ order }) => order === "version");
  const own = sameVersion.find((parked) => parked.event.id === event.id);
  if (own?.reason === BLOCKED) throw blocked(event);
  if (own) return "before";
  if (version <= last) {
    // Later versions would be applied over the gap. So the key goes back with its producer, and they are early.
    yield* tables.setVersion(event.key, version - 1n);
    return yield* park(tables, event, "version", WENT_BACK);
  }
  if (sameVersion.length > 0) return yield* park(tables, event, "version", WENT_BACK);
  const reason = version > last + 1n ? EARLY : yield* runHandler(tables, event, handle, "key");
  if (reason !== undefined) return yield* park(tables, event, "version", reason);
  yield* tables.setVersion(event.key, version);
  yield* addVersionRecord(tables, event, version, last);
  yield* applyParked(tables, event.key, version, handle);
  return "now";
}

/** False if a later state of the event's key, or this one, was applied. */
export function* recordState(tables: InboxTables, event: Event): Work<boolean> {
  const version = versionOf(event) ?? 0n;
  const last = yield* tables.lockKey(event.key, version - 1n);
  if (yield* isRepeat(tables, event, version, last)) return false;
  if (version <= last) {
    const what = `${tables.consumer} received event ${event.id} of key ${JSON.stringify(event.key)}`;
    warn("VERDICT_WENT_BACK", `${what} with a known version: its producer went back`);
    if (!(yield* isWrittenAfter(tables, event, last))) return false;
  }
  yield* tables.setVersion(event.key, version);
  yield* addVersionRecord(tables, event, version, last);
  return true;
}

function blocked({ id, key }: Event): Error {
  return new Error(`event ${id} of key ${JSON.stringify(key)} is blocked, because ${ENDED}`);
}

/** Applies the parked events of a locked key whose turn it is. Returns their number. */
export function* applyParked(tables: InboxTables, key: string, version: bigint, handle: Handle): Work<number> {
  let last = version;
  let applied = 0;
  for (let place = yield* tables.nextPlace(key); place !== undefined; place = yield* tables.nextPlace(key, place)) {
    for (let parked of yield* tables.parkedAt(key, place)) {
      const { event, order } = parked;
      if (order === "version" && place <= last) {
        last = place - 1n;
        parked = yield* goBackTo(tables, parked);
      }
      if (isNext(parked, last) && (yield* retry(tables, parked, handle))) {
        applied += 1;
        if (order === "version") {
          yield* tables.setVersion(key, place);
          yield* addVersionRecord(tables, event, place, last);
          last = place;
        }
      } else if (order !== "any") {
        // The rest follows this event. Until then the key must not keep other released keys from their turn.
        yield* tables.cancelRelease(key);
        return applied;
      }
    }
  }
  return applied;
}

/** Another event has taken the version of a parked one. Makes that version the next again, for an operator to decide. */
function* goBackTo(tables: InboxTables, parked: Parked): Work<Parked> {
  yield* tables.setVersion(parked.event.key, parked.place - 1n);
  if (parked.reason !== EARLY || parked.released) return parked;
  yield* tables.parkAgain(parked.event, WENT_BACK);
  warnParked(tables, parked.event, WENT_BACK);
  return { ...parked, reason: WENT_BACK };
}

function isNext({ order, place, reason, released }: Parked, last: bigint): boolean {
  if (order === "version") return place === last + 1n && (released || reason === EARLY);
  return released || (order === "arrival" && reason === BEHIND);
}

/** Runs the handler for a parked event. False if it stays parked. */
function* retry(tables: InboxTables, { event, reason }: Parked, handle: Handle): Work<boolean> {
  yield* tables.requireGrants("parked");
  // A redrive of all keys must not repeat the work of a blocked event.
  const refusal = reason === BLOCKED ? BLOCKED : yield* runHandler(tables, event, handle, "parked");
  yield* refusal === undefined ? tables.unpark(event) : tables.parkAgain(event, refusal);
  if (refusal !== undefined) warnParked(tables, event, refusal);
  return refusal === undefined;
}

function* park(tables: InboxTables, event: Event, order: Order, reason: string): Work<Applied> {
  let place = order === "version" ? versionOf(event) : undefined;
  if (place === undefined) {
    yield* tables.lockKey(event.key);
    place = (yield* tables.lastPlace(event.key)) + 1n;
  }
  yield* tables.park(event, order, place, reason);
  if (reason !== BEHIND && reason !== EARLY) warnParked(tables, event, reason);
  return "parked";
}

function warnParked({ consumer }: InboxTables, { id, key }: Event, reason: string): void {
  warn("VERDICT_PARKED", `${consumer} parked event ${id} of key ${JSON.stringify(key)}: ${reason}`);
}

/** The row that has an event's mark: the one that the call writes anyway. */
type MarkedRow = "id" | "key" | "parked";

function mark(tables: InboxTables, event: Event, row: MarkedRow): Work<unknown> {
  if (row === "id") return tables.markId(event);
  return row === "key" ? tables.markKey(event.key) : tables.parkAgain(event, BLOCKED);
}

/** Undoes a handler that has failed, and its mark. The application may go on, and commit. */
function* forget(tables: InboxTables, event: Event, row: MarkedRow): Work<void> {
  try {
    yield* execute(tables.db, "ROLLBACK TO SAVEPOINT verdict_inbox");
    if (row === "id") yield* execute(tables.db, "DELETE FROM verdict_inbox WHERE consumer = ? AND id = ?", tables.consumer, event.id);
  } catch {
    // The transaction has ended. The handler's error matters more.
  }
}

/** If the handler refuses the event, undoes what it has changed and returns the reason. */
function* runHandler(tables: InboxTables, event: Event, handle: Handle, row: MarkedRow): Work<string | undefined> {
  const { db } = tables;
  let refusal: string | undefined;
  yield* execute(db, "SAVEPOINT verdict_inbox");
  if (row !== "id") yield* mark(tables, event, row);
  try {
    yield* handle(event);
  } catch (error) {
    if (!(error instanceof Refusal)) {
      yield* forget(tables, event, row);
      throw error;
    }
    refusal = [BEHIND, EARLY, BLOCKED, WENT_BACK].includes(error.text) ? `refused: ${error.text}` : diagnostic(error.text);
  }
  try {
    if (refusal !== undefined) yield* execute(db, "ROLLBACK TO SAVEPOINT verdict_inbox");
    yield* execute(db, "RELEASE SAVEPOINT verdict_inbox");
  } catch (error) {
    try {
      // A ROLLBACK has removed the mark. If the handler's later statements have committed by themselves, so do these.
      if (row === "key") yield* tables.lockKey(event.key);
      yield* mark(tables, event, row);
    } catch {
      // The transaction has failed, or the connection is lost.
      throw error;
    }
    throw new Error(`event ${event.id} has failed, because ${ENDED} (${messageOf(error)})`, { cause: error });
  }
  return refusal;
}
