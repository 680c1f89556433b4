/** A branch in PostgreSQL shows its transaction in `application_name`, so that the cluster can tell which one waits for which. */

import { probePg } from "../../adapters/drivers/pg.js";
import { xidBytes } from "../../rpc/api.js";
import type { QueryResult, Queryable } from "../postgres-types.js";

/** PostgreSQL keeps 63 bytes of a name, of which the suffix takes 27. */
const MAX_OWN_BYTES = 36;

/** The application's last name, by connection and by pool. `pg` does not keep what the server reports. */
const ownNames = new WeakMap<object, string>();

export function sessionName(own: string, cluster: string, xid: string): string {
  const token = Buffer.concat([Buffer.from(cluster.slice(0, 4), "hex"), xidBytes(xid)]).toString("base64url");
  // It reads only whole characters.
  const { read } = new TextEncoder().encodeInto(own, new Uint8Array(MAX_OWN_BYTES));
  return `${own.slice(0, read)}${own && " "}v:${token}`;
}

/** Sends `begin` with the name. A wrong guess of the own name costs a round trip. Returns a text that begins the branch again. */
export async function beginNamed(begin: string, connection: Queryable, pool: object, cluster: string, xid: string): Promise<string> {
  // `set_config` would need no guess, but takes a snapshot.
  const setName = (own: string) => `SET LOCAL application_name = E'${sessionName(own, cluster, xid).replace(/['\\]/g, "$&$&")}'`;
  const guess = ownNames.get(connection) ?? ownNames.get(pool) ?? "";
  const results = (await connection.query(`${begin}; SHOW application_name; ${setName(guess)}`)) as unknown as QueryResult[];
  probePg(results);
  const own = String(Object.values(results.at(-2)?.rows[0] ?? {})[0] ?? "");
  ownNames.set(connection, own).set(pool, own);
  if (own !== guess) await connection.query(setName(own));
  return `${begin}; ${setName(own)}`;
}
