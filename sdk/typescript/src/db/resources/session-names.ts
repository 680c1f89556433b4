/** A branch in PostgreSQL shows its transaction in `application_name`, so that the cluster can tell which one waits for which. */

import { probePg } from "../../adapters/drivers/pg.js";
import { warnOnce } from "../../core/report.js";
import { xidBytes } from "../../rpc/api.js";
import type { QueryResult, Queryable } from "../postgres-types.js";

/** PostgreSQL cuts a longer name. */
const MAX_NAME_BYTES = 63;
const TOO_LONG = "application_name has more than 36 bytes, so the cluster cannot end the deadlocks of its branches: shorten it";

/** The application's last name, by connection and by pool. `pg` does not keep what the server reports. */
const ownNames = new WeakMap<object, string>();

/** Undefined if the application's own name leaves no room. */
export function sessionName(own: string, cluster: string, xid: string): string | undefined {
  const token = Buffer.concat([Buffer.from(cluster.slice(0, 4), "hex"), xidBytes(xid)]).toString("base64url");
  const name = `${own}${own && " "}v:${token}`;
  return Buffer.byteLength(name) > MAX_NAME_BYTES ? undefined : name;
}

/** Sends `begin` with the name. A wrong guess of the own name costs a round trip. Returns a text that begins the branch again. */
export async function beginNamed(begin: string, connection: Queryable, pool: object, cluster: string, xid: string): Promise<string> {
  // `set_config` would need no guess, but takes a snapshot.
  const setName = (own: string) => `SET LOCAL application_name = E'${(sessionName(own, cluster, xid) ?? own).replace(/['\\]/g, "$&$&")}'`;
  const guess = ownNames.get(connection) ?? ownNames.get(pool) ?? "";
  const results = (await connection.query(`${begin}; SHOW application_name; ${setName(guess)}`)) as unknown as QueryResult[];
  probePg(results);
  const own = String(Object.values(results.at(-2)?.rows[0] ?? {})[0] ?? "");
  ownNames.set(connection, own).set(pool, own);
  if (own !== guess) await connection.query(setName(own));
  if (!sessionName(own, cluster, xid)) warnOnce("VERDICT_UNNAMED", TOO_LONG);
  return `${begin}; ${setName(own)}`;
}
