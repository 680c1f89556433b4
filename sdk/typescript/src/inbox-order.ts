/** Applies events in an order, and parks those that cannot be applied now. */

import { Refusal } from "./branch-table.js";
import { execute } from "./driver.js";
import { type Event, versionOf } from "./events.js";
import type { InboxTables, Order, Parked } from "./inbox-tables.js";
import { diagnostic, warn } from "./report.js";
import type { Work } from "./work.js";

/** `now`: the handler has applied the event. `before`: it is a repeat. `parked`: it was refused, or waits for another. */
export type Applied = "now" | "before" | "parked";

/** Throws `Refusal` if the event is refused. */
type Handle = (event: Event) => Work<void>;

/** The reasons of events that were not refused: an earlier one is parked, or has not arrived. */
const [BEHIND, EARLY] = ["behind", "early"];

export function* applyEvent(tables: InboxTables, event: Event, order: Order, handle: Handle): Work<Applied> {
  const { key } = event;
  const version = order === "version" ? versionOf(event) : undefined;
  if (version !== undefined) {
    const last = yield* tables.lockKey(key);
    if (version <= last || (yield* tables.isParked(event))) return "before";
    if (version > last + 1n) return yield* park(tables, event, order, EARLY);
  } else {
    if (order === "arrival") yield* tables.lockKey(key);
    if (!(yield* tables.remember(event))) return "before";
    if (order === "version") return yield* park(tables, event, "any", "the message has no version");
    if (order === "arrival" && (yield* tables.nextParked(key))) return yield* park(tables, event, order, BEHIND);
  }
  const refusal = yield* runHandler(tables, event, handle);
  if (refusal !== undefined) return yield* park(tables, event, order, refusal);
  if (version !== undefined) {
    yield* tables.raiseVersion(key, version);
    yield* applyParked(tables, key, handle);
  }
  return "now";
}

/** Applies the parked events of a key whose turn it is. Returns their number. */
export function* applyParked(tables: InboxTables, key: string, handle: Handle): Work<number> {
  let last = yield* tables.lockKey(key);
  let applied = 0;
  for (let parked = yield* tables.nextParked(key); parked; parked = yield* tables.nextParked(key, parked)) {
    const { event, order, place } = parked;
    if (order === "version" && place <= last) {
      // Another event had the same version.
      yield* tables.unpark(event);
    } else if (isNext(parked, last) && (yield* retry(tables, event, handle))) {
      applied += 1;
      if (order === "version") {
        last = place;
        yield* tables.raiseVersion(key, last);
      }
    } else if (order !== "any") {
      // The rest follows this event. Until then the key must not keep other released keys from their turn.
      yield* tables.cancelRelease(key);
      break;
    }
  }
  return applied;
}

function isNext({ order, place, reason, released }: Parked, last: bigint): boolean {
  if (order === "version") return place === last + 1n && (released || reason === EARLY);
  return released || (order === "arrival" && reason === BEHIND);
}

/** Runs the handler for a parked event. False if it stays parked. */
function* retry(tables: InboxTables, event: Event, handle: Handle): Work<boolean> {
  const refusal = yield* runHandler(tables, event, handle);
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

/** If the handler refuses the event, undoes what it has changed and returns the reason. */
function* runHandler({ db }: InboxTables, event: Event, handle: Handle): Work<string | undefined> {
  let refusal: string | undefined;
  yield* execute(db, "SAVEPOINT verdict_inbox");
  try {
    yield* handle(event);
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    yield* execute(db, "ROLLBACK TO SAVEPOINT verdict_inbox");
    refusal = [BEHIND, EARLY].includes(error.text) ? `refused: ${error.text}` : diagnostic(error.text);
  }
  yield* execute(db, "RELEASE SAVEPOINT verdict_inbox");
  return refusal;
}
