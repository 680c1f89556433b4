/**
 * Branches in the application's own PostgreSQL sessions, over the package `pg`.
 *
 * Commit prepares each with PREPARE TRANSACTION, sends the votes to the cluster, and settles them. If the application dies,
 * the cluster settles them: it finds them by their names, `verdict:<cluster>:<xid>:<branch>`.
 */

import { connectPostgres, probePg } from "../../adapters/drivers/pg.js";
import type { Client } from "../../client/client.js";
import { messageOf, warn } from "../../core/report.js";
import { Guard } from "../../guards/guard.js";
import type { Outcome, Settlement } from "../../rpc/api.js";
import type { Doubt } from "../../transaction/doubtful-ends.js";
import type { LocalBranch, LocalVote, Transaction } from "../../transaction/transaction.js";
import { postgresDriver } from "../driver.js";
import { type Connect, type Lease, type PostgresPool, takeLive } from "../lease.js";
import { type PoolConnection, type QueryResult, type Queryable, type ServerError, isServerError } from "../postgres-types.js";
import { IS_LOGIN_ROLE, LEAVE_ROLE_FOR_PREPARE, MAY_HAVE_TRIGGERS } from "./deferred-triggers.js";
import { isolate } from "./isolation.js";
import { borrowing, joiningPostgresPool, plainly } from "./joining.js";
import {
  type KnownServer, STARTED_AT, UNDO, isOutsideOfTransaction, isRaisedByPrepare, isWrongAssumption, selectEvidence,
} from "./known-server.js";
import { beginNamed } from "./session-names.js";

const SYSTEM = "(SELECT system_identifier FROM pg_control_system())";
/** Aurora refuses pg_current_wal_lsn() unless wal_level is logical. */
const TIMELINE = `CASE WHEN to_regproc('aurora_version') IS NULL
  THEN ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int8
  WHEN NOT pg_is_in_recovery() THEN (SELECT timeline_id::int8 FROM pg_control_checkpoint()) END`;
/**
 * The setting and the lock are gone if the application ends the transaction block itself. The setting is cheaper to read, but
 * only the lock outlasts RESET ALL. No read takes this lock. Neither takes a snapshot.
 */
const BEGIN = "BEGIN; SET LOCAL verdict.branch = 'open'; LOCK pg_catalog.pg_settings IN ROW SHARE MODE";
const FIND_LOCK = `SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid()
  AND relation = 'pg_catalog.pg_settings'::regclass AND mode = 'RowShareLock'`;
/** The position in the log, and the server's start. After a failover, they show whether the branch is kept. */
export const POSITION = "CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL "
  + "AND to_regproc('aurora_version') IS NULL THEN concat(pg_current_wal_insert_lsn() - '0/0', '-', "
  + "(extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8) END";
const STATE = `SELECT current_setting('verdict.branch', true) = 'open' AS open,
    pg_current_xact_id_if_assigned()::text AS transaction, extract(epoch FROM pg_postmaster_start_time())::text AS started,
    ${POSITION} AS position, (${IS_LOGIN_ROLE})::text AS login`;
const IDENTITY = `SELECT ${SYSTEM}::text AS system, ${TIMELINE}::text AS timeline, ${STARTED_AT} AS "startedAt"`;
/** A write to a foreign table assigns no transaction number. This assigns one, so that PREPARE gets to refuse the branch. */
const NUMBER_IF_FOREIGN_WRITE = `SELECT pg_current_xact_id()::text AS transaction WHERE EXISTS (SELECT FROM pg_foreign_table)
  AND EXISTS (SELECT FROM pg_locks JOIN pg_foreign_table ON ftrelid = relation
    WHERE pid = pg_backend_pid() AND mode NOT IN ('AccessShareLock', 'RowShareLock'))`;
/** A called service cannot keep a branch open until the outcome. Prepared, the branch keeps its locks, and NOTIFY is refused. */
const NUMBER = "SELECT pg_current_xact_id()::text AS transaction";
const LEAVE_ROLE = "SELECT session_user AS login, current_setting('role') AS role; SET SESSION AUTHORIZATION DEFAULT; SET ROLE NONE";
const RESTORE_ROLE = "SELECT set_config('session_authorization', $1, false), set_config('role', $2, false)";
const INSUFFICIENT_PRIVILEGE = "42501";
/** The prepared transaction does not exist, or another session is ending it. */
const MISSING = ["42704", "55000"];
/**
 * PREPARE TRANSACTION has rolled back after these errors. A further statement could wait for a pooler's connection, and keep
 * the other branches prepared meanwhile.
 */
const ROLLED_BACK = /^(0A000|23|40|53200|55000|P0)/;

/** By resource and the microsecond in which its server started. */
const identities = new Map<string, Omit<KnownServer, "startedMs">>();
/** By pool: the server on which its last branch has written. */
const lastServers = new WeakMap<object, KnownServer>();
/** The pools in which a branch has ended its work with another role. Later ones are expected to. */
const changesRoles = new WeakSet<object>();

/**
 * The end of a transaction's latest turn. Deferred triggers may lock rows, so its branches run them in order. Otherwise
 * two transactions could wait for each other in two databases, and neither database would see a deadlock.
 */
const latestChecks = new WeakMap<object, Promise<unknown>>();

/** The name of a prepared transaction. The cluster finds the branch by it. */
export function nameOf(cluster: string, xid: string, branch: number): string {
  return `verdict:${cluster}:${xid}:${branch}`;
}

/** The payload of a prepared branch, from the decimal numbers that PostgreSQL returns. */
export function evidenceOf(transaction: string, system: string, timeline: string, position?: string | null): string {
  return `${transaction}@${system}/${timeline}${position ? `+${position}` : ""}`;
}

/** A PostgreSQL database that the cluster has as a resource, with the same login role. */
export class PostgresResource<Connection extends PoolConnection = PoolConnection, Pool = PostgresPool<Connection>> {
  /** The pool, but within a transaction its statements and connections work in that transaction's branch. */
  readonly pool: Pool;
  private readonly connect: Connect<Connection>;

  constructor(
    private readonly client: Client,
    /** Its name in the cluster's configuration. */
    readonly resource: string,
    pool: Pool & PostgresPool<Connection>,
  ) {
    this.connect = plainly(connectPostgres(pool));
    this.pool = joiningPostgresPool(pool, borrowing(client, resource, this, (transaction, number) => this.#begin(transaction, number)));
  }

  /**
   * Begins a branch of a transaction in a session of the database. Work in it with `query`, and do not end its transaction:
   * `commit` and `rollback` of `transaction` do.
   */
  enlist(transaction: Transaction): Promise<PostgresSession<Connection>> {
    return transaction.sessions.enlist(this, {}, () => transaction.beginLocal(this.resource, (number) => this.#begin(transaction, number)));
  }

  #begin(transaction: Transaction, number: number): Promise<PostgresSession<Connection>> {
    return beginPostgres(this.client, this.resource, this.connect, transaction, number);
  }
}

export async function beginPostgres<Connection extends PoolConnection>(
  client: Client, resource: string, connect: Connect<Connection>, transaction: Transaction, number: number,
): Promise<PostgresSession<Connection>> {
  const cluster = await client.clusterId();
  const [taken, namedBegin] = await takeLive(transaction.limitWait(resource, connect), async (connection) => {
    await client.databases.verify(resource, postgresDriver(connection), connection);
    if (client.caller.namesBranches) return beginNamed(BEGIN, connection, connect, cluster, transaction.id);
    probePg(await connection.query(BEGIN));
    return undefined;
  });
  const lease = namedBegin ? transaction.kept.wrap(taken) : taken;
  const name = nameOf(cluster, transaction.id, number);
  return isolate(transaction, new PostgresSession(resource, connect, lease, name, transaction.work, namedBegin, transaction.isJoined));
}

/** A session in which the application works on its branch. */
export class PostgresSession<Connection extends PoolConnection = PoolConnection> implements Queryable, LocalBranch {
  /** The connection, for Knex, Drizzle and other libraries. Their transactions become savepoints. */
  readonly connection: Connection;
  /** @internal */
  doubt: Doubt | undefined = undefined;
  /** @internal */
  dropsConnection = false;
  readonly #guard: Guard<Connection>;
  /** "busy" while a statement of ours runs that ends or prepares the branch. "read-only" after that vote. */
  #state: "open" | "busy" | "read-only" | "prepared" | "released" = "open";
  /** PostgreSQL's number of the transaction. */
  #number?: string;
  /** Whether its PREPARE may run deferred triggers, for which later branches have to wait. */
  #keepsTurn = false;

  /** @internal */
  constructor(
    private readonly resource: string,
    private readonly pool: object,
    private readonly lease: Lease<Connection>,
    private readonly name: string,
    /** The same for all branches of a transaction. */
    private readonly siblings: object,
    begin = BEGIN,
    private readonly isJoined = false,
  ) {
    this.#guard = new Guard(lease.connection, resource, async () => {
      return ((await this.#send(`ROLLBACK; ${begin}`)) as unknown as QueryResult[])[0];
    });
    this.connection = this.#guard.connection;
  }

  /** @internal */
  get errors(): unknown[] {
    return this.#guard.errors;
  }

  /** Runs a statement in the branch. */
  async query(text: string, values?: unknown[]): Promise<QueryResult> {
    return this.connection.query(text, values);
  }

  /** Called by `Transaction.commit`. */
  async prepare(): Promise<LocalVote> {
    if (this.#state === "open") this.#state = "busy";
    const earlier = latestChecks.get(this.siblings);
    let endTurn!: () => void;
    const turn = new Promise<void>((resolve) => (endTurn = resolve));
    latestChecks.set(this.siblings, turn);
    let checked: string | LocalVote;
    try {
      const [fault] = await Promise.all([this.#guard.finish(), earlier]);
      const { cause, hasWritten } = this.#guard;
      if (fault) return await this.#refuse(fault, isServerError(cause) ? cause.code : "25000");
      const isLast = latestChecks.get(this.siblings) === turn;
      const server = hasWritten && isLast ? lastServers.get(this.pool) : undefined;
      checked = (server && (await this.#checkAndPrepare(server))) ?? (await this.#check(isLast));
      if (this.#keepsTurn && typeof checked === "string") return await this.#prepareChecked(checked);
    } catch (error) {
      return await this.#refuse(error);
    } finally {
      endTurn();
    }
    return typeof checked === "string" ? this.#prepareChecked(checked) : checked;
  }

  /** Returns the payload of a branch that has to be prepared, and otherwise its vote. */
  async #check(isLast: boolean): Promise<string | LocalVote> {
    const results = await this.#send(`${this.#leaveRole()} ${STATE}, (${isLast ? "false" : MAY_HAVE_TRIGGERS})::text AS triggers`);
    const { open, transaction, started, position, login, triggers } = [results].flat().at(-1)?.rows[0] ?? {};
    this.#keepsTurn = triggers === "true";
    if (!open && !(await this.#send(FIND_LOCK)).rows.length) {
      const refused = await this.#refuse("the application ended the transaction itself: its work may be committed", "25000");
      return { ...refused, mayBeCommitted: true };
    }
    if (login !== "true") {
      changesRoles.add(this.pool);
      await this.#send(LEAVE_ROLE_FOR_PREPARE);
    }
    const number = transaction ?? (await this.#send(this.isJoined ? NUMBER : NUMBER_IF_FOREIGN_WRITE)).rows[0]?.transaction;
    if (number === undefined) {
      // Its commit would deliver notifications and free locks, so it waits for the outcome.
      if (this.#state === "busy") this.#state = "read-only";
      return { vote: "READ_ONLY", staysOpen: true };
    }
    this.#number = number;
    const key = `${this.resource} ${started}`;
    const identity = identities.get(key) ?? (await this.#send(IDENTITY)).rows[0];
    identities.set(key, identity);
    if (transaction) lastServers.set(this.pool, { ...identity, startedMs: position?.split("-")[1] });
    return evidenceOf(number, identity.system, identity.timeline, position);
  }

  #leaveRole(): string {
    return changesRoles.has(this.pool) ? LEAVE_ROLE_FOR_PREPARE : "";
  }

  async #prepareChecked(payload: string): Promise<LocalVote> {
    try {
      const { command } = await this.#send(`PREPARE TRANSACTION '${this.name}'`);
      if (command === "PREPARE") return this.#votePrepared(payload);
      return await this.#refuse("a statement had failed, so PostgreSQL rolled back", "25P02");
    } catch (error) {
      if (isServerError(error) && ROLLED_BACK.test(error.code)) this.#release(false);
      const refused = await this.#refuse(error);
      return isServerError(error) ? refused : { ...refused, mayBePrepared: true, payload };
    }
  }

  /** Takes one message. Returns undefined if an assumption was wrong, and nothing is prepared. */
  async #checkAndPrepare(server: KnownServer): Promise<LocalVote | undefined> {
    try {
      const message = `${this.#leaveRole()} ${selectEvidence(server)}; PREPARE TRANSACTION '${this.name}'`;
      const payload: string = ((await this.#send(message)) as unknown as QueryResult[]).at(-2)!.rows[0].evidence;
      this.#number = payload.split("@")[0];
      return this.#votePrepared(payload);
    } catch (error) {
      if (isWrongAssumption(error)) await this.#send(UNDO);
      if (isWrongAssumption(error) || isOutsideOfTransaction(error)) return undefined;
      if (isServerError(error) && ROLLED_BACK.test(error.code) && isRaisedByPrepare(error)) this.#release(false);
      const refused = await this.#refuse(error);
      return isServerError(error) ? refused : { ...refused, mayBePrepared: true };
    }
  }

  #votePrepared(payload: string): LocalVote {
    if (this.#state === "busy") this.#state = "prepared";
    return { vote: "PREPARED", payload };
  }

  /** @internal */
  noticeSettlement(): void {
    if (this.#state === "prepared") this.#release(false);
  }

  /** Called by `Transaction.commit` and `Transaction.rollback`. */
  async settle(outcome: Outcome): Promise<Settlement | undefined> {
    this.#guard.close();
    const [state, verb] = [this.#state, outcome === "COMMITTED" ? "COMMIT" : "ROLLBACK"];
    const isDone = await this.#end(state === "open" ? "ROLLBACK" : state === "read-only" ? verb : `${verb} PREPARED '${this.name}'`);
    if (!isDone && state === "read-only" && outcome === "COMMITTED") {
      warn("VERDICT_SESSION_LOST", `${this.resource}: a branch that wrote no rows could not commit: its notifications may be lost`);
    }
    // The cluster settles the branch, and finds out how it ended if it is no longer prepared.
    return isDone ? "DONE" : undefined;
  }

  /** Called by `Transaction` if the outcome is unknown. The cluster settles a prepared branch. Any other is rolled back. */
  release(): void {
    this.#release(this.#state !== "prepared");
  }

  /** After a release, the connection may belong to another user of the pool. */
  async #send(sql: string, values?: unknown[]): Promise<QueryResult> {
    if (this.#state === "released") throw new Error("the session has ended");
    return this.lease.connection.query(sql, values);
  }

  async #refuse(error: unknown, sourceCode = isServerError(error) ? error.code : ""): Promise<LocalVote> {
    const isLost = !(await this.#end("ROLLBACK"));
    const text = `${this.resource}: ${messageOf(error)}`;
    // Deadlocks, lack of resources, and shutdowns: the same work may succeed in another transaction.
    const isTemporary = /^(08...|40...|53...|55P03|57...)$/.test(sourceCode || String((error as ServerError | undefined)?.code));
    return { vote: "REFUSED", reason: { text, sourceCode, retryable: isTemporary || (!sourceCode && isLost) } };
  }

  /** Runs the last statement, and returns the connection to its pool, or closes it after an error. */
  async #end(statement: string): Promise<boolean> {
    if (this.#state === "released") return false;
    const wasPrepared = this.#state === "prepared";
    this.#state = "busy";
    let [isDone, isClean] = [false, false];
    try {
      const role = await this.#send(statement).then(() => undefined, (error: unknown) => this.#repeatAsLogin(statement, error));
      isDone = true;
      if (role) await this.#send(RESTORE_ROLE, role);
      isClean = true;
    } catch (error) {
      if (wasPrepared && !isDone && MISSING.includes((error as ServerError).code)) await this.#recordMissing();
      // Closing the connection rolls back what is not prepared.
    }
    this.#release(!isClean);
    return isDone;
  }

  async #recordMissing(): Promise<void> {
    this.doubt = "missing";
    const evidence = await this.#send("SELECT 1 WHERE pg_xact_status($1) = 'committed'", [this.#number]).catch(() => undefined);
    if (evidence?.rows.length) this.doubt = "committed";
  }

  /** A role that was set without LOCAL is back after PREPARE, and may not end the branch. Returns what restores it. */
  async #repeatAsLogin(statement: string, error: unknown): Promise<string[]> {
    if (!isServerError(error) || error.code !== INSUFFICIENT_PRIVILEGE) throw error;
    const [before] = (await this.#send(LEAVE_ROLE)) as unknown as QueryResult[];
    await this.#send(statement);
    return [before?.rows[0].login, before?.rows[0].role];
  }

  #release(destroy: boolean): void {
    if (this.#state === "released") return;
    this.#state = "released";
    this.#guard.close();
    this.lease.end(!destroy && !this.dropsConnection);
  }
}
