/** What this package needs of a PostgreSQL driver. */

/** What `query` of a PostgreSQL driver returns. */
export interface QueryResult {
  // eslint-disable-next-line @typescript-eslint/no-explicit-any
  rows: any[];
  rowCount?: number | null;
  /** The command tag, such as "PREPARE". */
  command?: string;
}

/** A connection that takes SQL with `$1`, `$2` …: a client of `pg`, or any object with the same function `query`. */
export interface Queryable {
  query(text: string, values?: unknown[]): Promise<QueryResult>;
}

/** A connection of a `Pool`. */
export interface PoolConnection extends Queryable {
  release(destroy?: boolean): void;
  on(event: "error", listener: (error: Error) => void): unknown;
  removeListener(event: "error", listener: (error: Error) => void): unknown;
}

/** A pool of connections, such as `Pool` of the package `pg`. */
export interface Pool {
  connect(): Promise<PoolConnection>;
}

/** An error that the server has reported, as `pg` represents it. */
export interface ServerError extends Error {
  severity: string;
  /** The SQLSTATE. */
  code: string;
}

/** Whether the server has rejected a statement. After other errors it is not known what became of the statement. */
export function isServerError(error: unknown): error is ServerError {
  return error instanceof Error && (error as ServerError).severity === "ERROR";
}
