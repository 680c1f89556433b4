/** Checks that a connection is to the database of its resource. The cluster could not settle a branch in another one. */

import { warnOnce } from "../core/report.js";
import { type Caller, Refused } from "../rpc/call.js";
import type { Driver } from "./driver.js";

/** The expressions that describe a server process. The cluster evaluates the same ones. */
export const SERVERS = {
  postgres: "(SELECT concat('PostgreSQL ', system_identifier, ', port ', current_setting('port'), ', started ', "
    + "to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24.MI.SS')) FROM pg_control_system())",
  mysql: "CONCAT(@@hostname, ', port ', @@port, ', id ', RIGHT(UUID(), 12))",
};
const DATABASES = { postgres: "current_database()", mysql: "DATABASE()" };
/** The role that prepares. `session_user` can be another one. */
const LOGINS = { postgres: "(SELECT usename::text FROM pg_stat_activity WHERE pid = pg_backend_pid())", mysql: "''" };
const ASK_AGAIN_MS = 10_000;
/** Each restart of a server adds an answer. */
const MAX_ANSWERS = 1000;

interface Location {
  database: string;
  server: string;
  login: string;
}

interface Reply {
  mismatch: string;
  unchecked: string;
}

/** By physical connection. */
const locations = new WeakMap<object, Location>();

async function locate(db: Driver, physical: object): Promise<Location> {
  let location = locations.get(physical);
  if (!location) {
    const columns = `${DATABASES[db.dialect]} AS name, ${SERVERS[db.dialect]} AS server, ${LOGINS[db.dialect]} AS login`;
    const { rows } = await db.run(`SELECT ${columns}`, []);
    location = { database: String(rows[0]?.name ?? ""), server: String(rows[0]?.server), login: String(rows[0]?.login ?? "") };
    locations.set(physical, location);
  }
  return location;
}

/** What the cluster has answered to one client. */
export class DatabaseCheck {
  readonly #answers = new Map<string, { done: Promise<void>; validUntil: number }>();

  constructor(private readonly caller: Caller) {}

  /**
   * Returns the connection's server, and throws if nothing may be prepared there. `physical` is the object that lasts as long as
   * the connection.
   */
  async verify(resource: string, db: Driver, physical: object): Promise<string> {
    const location = await locate(db, physical);
    await this.#check(resource, location);
    return location.server;
  }

  #check(resource: string, location: Location): Promise<void> {
    const key = JSON.stringify([resource, location.database, location.server, location.login]);
    const known = this.#answers.get(key);
    if (known && performance.now() < known.validUntil) return known.done;
    if (this.#answers.size >= MAX_ANSWERS) this.#answers.clear();
    const done = this.#ask(resource, location).then(
      (isChecked) => {
        if (!isChecked) answer.validUntil = performance.now() + ASK_AGAIN_MS;
      },
      (error: unknown) => {
        this.#answers.delete(key);
        throw error;
      },
    );
    const answer = { done, validUntil: Infinity };
    this.#answers.set(key, answer);
    return done;
  }

  async #ask(resource: string, location: Location): Promise<boolean> {
    const { mismatch, unchecked } = await this.caller.call<Reply>("Databases/CheckDatabase", { resource, ...location });
    if (mismatch) throw new Refused("INVALID", mismatch);
    if (unchecked) warnOnce("VERDICT_UNCHECKED", `could not check that the pool of ${resource} is for its database: ${unchecked}`);
    return !unchecked;
  }
}
