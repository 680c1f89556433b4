/**
 * XA branches in the application's own MariaDB or MySQL sessions, over the package `mysql2`.
 *
 * Each branch writes a row into `verdict_branches` before it is prepared. If the application dies, the cluster finds the branch
 * by its name. The row shows which session holds the branch, and later whether it was committed.
 */

import { type Outcome, type Settlement, xidBytes } from "./api.js";
import type { Client } from "./client.js";
import type { Doubt } from "./doubtful-ends.js";
import { type Driver, type SqlResult, type SqlValue, hasMethod, mysqlDriver } from "./driver.js";
import { Guard } from "./guard.js";
import { type Connect, type Lease, type MysqlPool, type MysqlPoolConnection, connectMysql, takeLive } from "./lease.js";
import {
  COMMIT, DEADLOCK, LOCK_WAIT_TIMEOUT, checkServer, createTables, hasErrno, isEmptyDatabase, isMysqlError, probe, sourceCodeOf,
} from "./mysql-server.js";
import { type CallHistory, ProcedureWatch, UNCOUNTED_CALL, hasSuspectProcedure } from "./procedures.js";
import { messageOf } from "./report.js";
import type { LocalBranch, LocalVote, Transaction } from "./transaction.js";

/** "VRDT". */
const FORMAT_ID = 0x56524454;
/** A bqual has 64 bytes, of which the branch number takes four. */
const MAX_RESOURCE = 60;
const XAER_NOTA = 1397;
const XAER_RMFAIL = 1399;
const READ_ONLY_TRANSACTION = 1792;
/** XA_RBROLLBACK, XA_RBTIMEOUT and XA_RBDEADLOCK. */
const XA_ROLLED_BACK = [1402, 1613, 1614];

/** The gtrid and the bqual of a branch, as two literals. */
function xaKey(cluster: string, xid: string, number: number, resource: string): string {
  const bqual = number.toString(16).padStart(8, "0") + Buffer.from(resource).toString("hex");
  return `X'${cluster}${xidBytes(xid).toString("hex")}',X'${bqual}'`;
}

/** The statements that begin a branch. `settings` are SET TRANSACTION statements. */
function startStatements(key: string, readOnly: boolean, settings: string[] = []): string[] {
  return [...settings, ...(readOnly ? ["SET TRANSACTION READ ONLY"] : []), `XA START ${key},${FORMAT_ID}`];
}

/** Runs a statement that returns no rows. With a callback, because `mysql2/promise` takes a stack trace for each. */
function control(connection: MysqlPoolConnection, sql: string): Promise<unknown> {
  const core = (connection as { connection?: { query(options: object, done: (error: Error | null) => void): void } }).connection;
  if (!core || !hasMethod(core, "promise")) return mysqlDriver(connection).run(sql, []);
  return new Promise<void>((resolve, reject) => core.query({ sql, namedPlaceholders: false }, (error) => (error ? reject(error) : resolve())));
}

/** Queues all statements at once, so that no other comes between them. */
function runAll(connection: MysqlPoolConnection, statements: string[]): Promise<unknown> {
  return Promise.all(statements.map((statement) => control(connection, statement)));
}

function verifyDatabase(client: Client, resource: string, connection: MysqlPoolConnection): Promise<void> {
  // The pools of `mysql2/promise` and `mariadb` wrap the same connection anew each time.
  const { connection: core, info } = connection as { connection?: object; info?: object };
  return client.databases.verify(resource, mysqlDriver(connection), core ?? info ?? connection);
}

/** Looks first, because CREATE TABLE needs a privilege even if the table exists. */
async function createBranchesTable(db: Driver): Promise<void> {
  if (!(await probe(db, "SELECT 1 FROM verdict_branches LIMIT 0"))) await createTables(db, "verdict_branches_mysql.sql");
}

/** A MariaDB or MySQL database that the cluster has as a resource. */
export class MysqlResource<Connection extends MysqlPoolConnection = MysqlPoolConnection> {
  private constructor(
    /** Its name in the cluster's configuration. */
    readonly resource: string,
    private readonly client: Client,
    private readonly cluster: string,
    private readonly database: string,
    private readonly connect: Connect<Connection>,
    private readonly takesCompounds: boolean,
    private hasTable: boolean,
    private readonly history: CallHistory,
  ) {}

  /**
   * Checks that the cluster has the resource, and that the server's settings make votes durable. Creates the table
   * `verdict_branches` if it is missing; in an empty database, the first branch does. The pool must name the same database as the
   * cluster does.
   */
  static async open<Connection extends MysqlPoolConnection>(
    client: Client, resource: string, pool: MysqlPool<Connection>,
  ): Promise<MysqlResource<Connection>> {
    return MysqlResource.openWith(client, resource, connectMysql(pool));
  }

  /** @internal */
  static async openWith<Connection extends MysqlPoolConnection>(
    client: Client, resource: string, connect: Connect<Connection>,
  ): Promise<MysqlResource<Connection>> {
    if (Buffer.byteLength(resource) > MAX_RESOURCE) {
      throw new RangeError(`${resource}: the name is longer than ${MAX_RESOURCE} bytes, the maximum in an XA name`);
    }
    const cluster = await client.clusterId();
    const [lease, { database, takesCompounds, isEmpty, expectsCalls }] = await takeLive(connect, async (connection) => {
      const db = mysqlDriver(connection);
      const name = await checkServer(db, resource, true);
      await verifyDatabase(client, resource, connection);
      // Some migration tools refuse a database that has tables, but none of their own.
      const isEmpty = await isEmptyDatabase(db);
      if (!isEmpty) await createBranchesTable(db);
      // MySQL has no compound statements. A proxy, which has ids of its own, may look for XA at the start of a statement.
      const { threadId = null } = connection as { threadId?: number };
      const direct = await db.run("SELECT 1 FROM DUAL WHERE VERSION() LIKE '%MariaDB%' AND CONNECTION_ID() = ?", [threadId]);
      const expectsCalls = await hasSuspectProcedure(db);
      // Without autocommit, the queries have begun a transaction.
      await db.run(COMMIT, []);
      return { database: name, takesCompounds: direct.rows.length > 0, isEmpty, expectsCalls };
    });
    lease.end(true);
    // A branch of an unknown resource could stay prepared for ever. An older cluster checks the name only when a branch registers.
    const trial = client.transaction();
    await trial.enlist(resource, "");
    // If the rollback gets lost, the transaction's timeout has the same effect.
    await trial.rollback("a program has checked whether the resource is configured").catch(() => undefined);
    return new MysqlResource(resource, client, cluster, database, connect, takesCompounds, !isEmpty, { expectsCalls });
  }

  /** Begins a branch in a session of the database. With `readOnly` the server rejects writes, and nothing is prepared. */
  enlist(transaction: Transaction, { readOnly = false } = {}): Promise<MysqlSession<Connection>> {
    return transaction.beginLocal(this.resource, (number) => this.begin(transaction, number, readOnly));
  }

  /** @internal */
  async begin(transaction: Transaction, number: number, readOnly = false): Promise<MysqlSession<Connection>> {
    const key = xaKey(this.cluster, transaction.id, number, this.resource);
    const [lease] = await takeLive(this.connect, async (connection) => {
      await verifyDatabase(this.client, this.resource, connection);
      if (!this.hasTable && !readOnly) await this.#createTable(mysqlDriver(connection));
      await runAll(connection, startStatements(key, readOnly));
    });
    return new MysqlSession(this.resource, lease, this.database, key, readOnly, this.takesCompounds, this.history);
  }

  async #createTable(db: Driver): Promise<void> {
    try {
      await createBranchesTable(db);
      this.hasTable = true;
    } catch (error) {
      // A read-only session prepares nothing.
      if (!hasErrno((error as Error).cause, READ_ONLY_TRANSACTION)) throw error;
    }
    await db.run(COMMIT, []);
  }
}

/** A session in which the application works on its branch. */
export class MysqlSession<Connection extends MysqlPoolConnection = MysqlPoolConnection> implements LocalBranch {
  readonly dialect = "mysql";
  /** The connection, for Knex, Drizzle and other libraries. Their transactions become savepoints. */
  readonly connection: Connection;
  /** `query` of `mysql2`, in the branch. */
  readonly query: Connection["query"];
  /** `execute` of `mysql2`, in the branch. */
  readonly execute: Connection["execute"];
  /** @internal */
  doubt: Doubt | undefined = undefined;
  readonly #guard: Guard<Connection>;
  readonly #procedures: ProcedureWatch<Connection>;
  /** "busy" while a statement of ours runs that ends or prepares the branch. "read-only" after that vote. */
  #state: "open" | "busy" | "read-only" | "prepared" | "released" = "open";

  /** @internal */
  constructor(
    private readonly resource: string,
    private readonly lease: Lease<Connection>,
    private readonly database: string,
    private readonly key: string,
    private readonly readOnly: boolean,
    private readonly takesCompounds: boolean,
    history: CallHistory,
  ) {
    this.#procedures = new ProcedureWatch(lease.connection, history);
    this.#guard = new Guard(this.#procedures.connection, resource, (settings) => this.#restart(settings));
    this.connection = this.#guard.connection;
    this.query = this.connection.query;
    this.execute = this.connection.execute;
  }

  /** Makes the session a `Driver`, for the outbox and the inbox. */
  run(sql: string, values: SqlValue[]): Promise<SqlResult> {
    return mysqlDriver(this.connection).run(sql, values);
  }

  /** Called by `Transaction.commit`. */
  async prepare(): Promise<LocalVote> {
    const fault = await this.#guard.finish();
    this.#procedures.stop();
    if (fault) {
      await this.#rollBack();
      const { cause } = this.#guard;
      const [sourceCode, retryable] = [isMysqlError(cause) ? sourceCodeOf(cause) : "25000", hasErrno(cause, DEADLOCK, LOCK_WAIT_TIMEOUT)];
      return { vote: "REFUSED", reason: { text: `${this.resource}: ${fault}`, sourceCode, retryable } };
    }
    // The connection's number is for operators. The cluster reads it from the branch's row.
    const payload = String((this.lease.connection as { threadId?: number }).threadId ?? "");
    try {
      const callFault = this.#state === "open" && this.#procedures.hasCalls && (await this.#procedures.findFault());
      if (callFault) {
        await this.#rollBack();
        const retryable = callFault === UNCOUNTED_CALL;
        return { vote: "REFUSED", reason: { text: `${this.resource}: ${callFault}`, sourceCode: "25000", retryable } };
      }
      if (this.readOnly || !(await this.#prepareWithEvidence())) {
        await this.#xa("END");
        // It keeps its locks until the outcome.
        if (this.#state === "busy") this.#state = "read-only";
        return { vote: "READ_ONLY", staysOpen: true };
      }
      if (this.#state === "busy") this.#state = "prepared";
      return { vote: "PREPARED", payload };
    } catch (error) {
      const text = `${this.resource}: ${messageOf(error)}`;
      if (!isMysqlError(error) || !(await this.#rollBack())) {
        this.#release(false);
        return { vote: "REFUSED", reason: { text, retryable: true }, mayBePrepared: !this.readOnly, payload };
      }
      const hadDeadlock = error.errno === XAER_RMFAIL && error.message.includes("ROLLBACK ONLY");
      const retryable = hadDeadlock || hasErrno(error, DEADLOCK, LOCK_WAIT_TIMEOUT, ...XA_ROLLED_BACK);
      const hint = hadDeadlock ? ": an earlier statement met a deadlock" : "";
      return { vote: "REFUSED", reason: { text: text + hint, sourceCode: sourceCodeOf(error), retryable } };
    }
  }

  /** Called by `Transaction.commit` and `Transaction.rollback`. */
  async settle(outcome: Outcome): Promise<Settlement | undefined> {
    this.#guard.close();
    const verb = outcome === "COMMITTED" ? "COMMIT" : "ROLLBACK";
    const isDone = await (this.#state === "open" ? this.#rollBack() : this.#end(this.#finish(verb)));
    // "No such branch" does not show how it ended. The cluster finds that out from the branch's row.
    return isDone ? "DONE" : undefined;
  }

  /** Called if the outcome is unknown. Closes the connection: on MariaDB no other session can settle the branch before. */
  release(): void {
    this.#release(false);
  }

  /** False if the transaction is read-only. The server does not show that in another way. */
  async #prepareWithEvidence(): Promise<boolean> {
    const insert = `INSERT INTO ${this.database}.verdict_branches (gtrid, bqual, connection_id) VALUES (${this.key}, CONNECTION_ID())`;
    const statements = [insert, ...["END", "PREPARE"].map((verb) => `XA ${verb} ${this.key},${FORMAT_ID}`)];
    try {
      for (const sql of this.takesCompounds ? [`IF 1 THEN ${statements.join("; ")}; END IF`] : statements) await this.#send(sql);
      return true;
    } catch (error) {
      if (hasErrno(error, READ_ONLY_TRANSACTION)) return false;
      throw error;
    }
  }

  async #restart(settings: string[]): Promise<unknown> {
    const { connection } = this.lease;
    const name = `${this.key},${FORMAT_ID}`;
    // Fails in a branch that a deadlock has ended.
    runAll(connection, [`XA END ${name}`]).catch(() => undefined);
    const rolledBack = connection.query({ sql: `XA ROLLBACK ${name}` });
    const started = runAll(connection, startStatements(this.key, this.readOnly, settings));
    // The work of earlier calls is undone.
    this.#procedures.start();
    return (await Promise.all([rolledBack, started]))[0];
  }

  async #finish(verb: string): Promise<void> {
    const state = this.#state;
    try {
      await this.#xa(verb, state === "read-only" && verb === "COMMIT" ? " ONE PHASE" : "");
    } catch (error) {
      if (state === "prepared" && hasErrno(error, XAER_NOTA, ...XA_ROLLED_BACK)) {
        this.doubt = "missing";
        const evidence = `SELECT 1 FROM ${this.database}.verdict_branches WHERE (gtrid, bqual) = (${this.key})`;
        const { rows } = await mysqlDriver(this.lease.connection).run(evidence, []);
        if (rows.length > 0) this.doubt = "committed";
      }
      throw error;
    }
  }

  async #rollBack(): Promise<boolean> {
    // Fails in a branch that a deadlock has ended.
    await this.#xa("END").catch(() => undefined);
    return this.#end(this.#xa("ROLLBACK"));
  }

  /** Waits for the last statement, and returns the connection to its pool, or closes it after an error. */
  async #end(statement: Promise<void>): Promise<boolean> {
    const isDone = await statement.then(() => true, () => false);
    this.#release(isDone);
    return isDone;
  }

  async #xa(verb: string, option = ""): Promise<void> {
    await this.#send(`XA ${verb} ${this.key},${FORMAT_ID}${option}`);
  }

  async #send(sql: string): Promise<void> {
    if (this.#state === "released") throw new Error("the session has ended");
    this.#state = "busy";
    await control(this.lease.connection, sql);
  }

  #release(isClean: boolean): void {
    if (this.#state === "released") return;
    this.#state = "released";
    this.#guard.close();
    this.#procedures.stop();
    this.lease.end(isClean);
  }
}
