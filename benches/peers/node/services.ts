/** The three services of a saga, the same for each system. */

import pg from "pg";

export interface Service {
  name: string;
  /** Missing if the steps are empty. Each service has a schema of its own, with the table `effect`. */
  pool?: pg.Pool;
  /** How often its empty step has run. */
  emptySteps: number;
}

/** Runs one saga, and returns when it is known to have committed. */
export type RunSaga = (id: string, client: number) => Promise<void>;

export const INSERT = "INSERT INTO effect VALUES ($1)";
export const DELETE = "DELETE FROM effect WHERE saga = $1";

/** Ends the measurement. Each system would repeat a step that throws, and only its rate would show that. */
export function fail(error: unknown): never {
  console.error(error);
  process.exit(1);
}

export async function openService(name: string, postgresUrl: string | undefined): Promise<Service> {
  if (!postgresUrl) return { name, emptySteps: 0 };
  const pool = new pg.Pool({ connectionString: postgresUrl, options: `-c search_path=${name}` }).on("error", fail);
  await pool.query(`CREATE SCHEMA ${name}; CREATE TABLE effect (saga text PRIMARY KEY)`);
  return { name, pool, emptySteps: 0 };
}

/** Throws unless the service has one row for each saga. An empty step may have run twice. */
export async function checkEffects({ name, pool, emptySteps }: Service, sagas: number): Promise<void> {
  const effects = pool ? Number((await pool.query("SELECT count(*) FROM effect")).rows[0].count) : emptySteps;
  if (pool ? effects !== sagas : effects < sagas) {
    throw new Error(`${sagas} sagas have committed, but the service ${name} has done ${effects} steps`);
  }
}
