/**
 * XA branches in the application's own MariaDB or MySQL sessions, over the package `mysql2`.
 *
 * Each branch writes a row into `verdict_branches` at its start, or else before it is prepared. If the application dies, the cluster
 * finds the branch by its name. The row shows which session holds the branch, and later whether it was committed.
 */

import { connectMysql, dropUnreadRows, identityOf, probeMysql2, runControl } from "../../adapters/drivers/mysql2.js";
import type { Borrow } from "../../adapters/joined-clients.js";
import type { Client } from "../../client/client.js";
import { messageOf } from "../../core/report.js";
import { Guard } from "../../guards/guard.js";
import { type CallHistory, ProcedureWatch, UNCOUNTED_CALL, hasSuspectProcedure } from "../../guards/procedures.js";
import { type Outcome, type Settlement, xidBytes } from "../../rpc/api.js";
import type { Doubt } from "../../transaction/doubtful-ends.js";
import type { LocalBranch, LocalVote, Transaction } from "../../transaction/transaction.js";
import { type Driver, type SqlResult, type SqlValue, mysqlDriver } from "../driver.js";
import { type Connect, type Lease, type MysqlPool, type MysqlPoolConnection, isConnectionLost, takeLive } from "../lease.js";
import {
  COMMIT, DEADLOCK, LOCK_WAIT_TIMEOUT, XAER_RMFAIL, checkServer, createTables, hasErrno, isEmptyDatabase, isMysqlError, probe,
  sourceCodeOf,
} from "../mysql-server.js";
import { isolate } from "./isolation.js";
import { borrowing, joiningMysqlPool, plainly } from "./joining.js";
import { KEPT_WRITES, hasRollbackWarning, isOnlyTemporary } from "./kept-writes.js";

/** "VRDT". */
const FORMAT_ID = 0x56524454;
/** A bqual has 64 bytes, of which the branch number takes four. */
const MAX_RESOURCE = 60;
const XAER_NOTA = 1397;
const READ_ONLY_TRANSACTION = 1792;
/** XA_RBROLLBACK, XA_RBTIMEOUT and XA_RBDEADLOCK. */
const XA_ROLLED_BACK = [1402, 1613, 1614];
/** Bit 62 of `connection_id`. */
const WRITTEN_AT_START = 1n << 62n;
/** Older servers lack the setting, and keep a prepared branch in its session. */
const DETACHES = "SELECT 1 FROM DUAL WHERE /*!80029 @@xa_detach_on_prepare OR */ 0";
const STILL_ATTACHED = "the server keeps a prepared branch in its session, so a called service cannot use it";

/** The MariaDB servers that were seen to release a prepared branch from its session. */
const detachingServers = new Set<string>();

interface XaBranch {
  /** Quoted. */
  database: string;
  key: string;
  readOnly: boolean;
  takesCompounds: boolean;
  isMariadb: boolean;
  /** Whether a called service prepares it, and leaves its end to the cluster. */
  isJoined: boolean;
  /** Whether it writes its row at the start. */
  isNamed: boolean;
  /** The end of its payload: the server. */
  origin: string;
}

/** The state of a branch's row. A read-only transaction needs none. */
type Evidence = "written" | "due" | "read-only";

/** The gtrid and the bqual of a branch, as two literals. */
function xaKey(cluster: string, xid: string, number: number, resource: string): string {
  const bqual = number.toString(16).padStart(8, "0") + Buffer.from(resource).toString("hex");
  return `X'${cluster}${xidBytes(xid).toString("hex")}',X'${bqual}'`;
}

function insertEvidence({ database, key }: XaBranch, session: string): string {
  return `INSERT INTO ${database}.verdict_branches (gtrid, bqual, connection_id) VALUES (${key}, ${session})`;
}

function compound(statements: string[]): string {
  return `IF 1 THEN ${statements.join("; ")}; END IF`;
}

/** Queues all up to XA START at once, so that no other statement comes between. `settings` are SET TRANSACTION statements. */
async function startBranch(branch: XaBranch, send: (sql: string) => Promise<unknown>, settings: string[] = []): Promise<Evidence> {
  const start = `XA START ${branch.key},${FORMAT_ID}`;
  const applied = [...settings, ...(branch.readOnly ? ["SET TRANSACTION READ ONLY"] : [])].map(send);
  if (!branch.isNamed) {
    await Promise.all([...applied, send(start)]);
    return branch.readOnly ? "read-only" : "due";
  }
  const insert = insertEvidence(branch, `CONNECTION_ID() + ${WRITTEN_AT_START}`);
  const write = (sql: string) => send(sql).then((): Evidence => "written", (error: unknown): Evidence => {
    if (!isMysqlError(error) || isConnectionLost(error) || error.sqlState.startsWith("XA")) throw error;
    return error.errno === READ_ONLY_TRANSACTION ? "read-only" : "due";
  });
  if (!branch.takesCompounds) {
    // Queued behind an XA START that fails, the row would commit by itself.
    await Promise.all([...applied, send(start)]);
    return write(insert);
  }
  const [evidence] = await Promise.all([write(compound([start, insert])), ...applied]);
  if (evidence === "written") return evidence;
  // The error does not show which statement has failed. In a branch that has begun, this one is refused.
  return send(start).then(() => "due", (error: unknown) => {
    if (!hasErrno(error, XAER_RMFAIL)) throw error;
    return evidence;
  });
}

function verifyDatabase(client: Client, resource: string, connection: MysqlPoolConnection): Promise<string> {
  return client.databases.verify(resource, mysqlDriver(connection), identityOf(connection));
}

/** Looks first, because CREATE TABLE needs a privilege even if the table exists. */
async function createBranchesTable(db: Driver): Promise<void> {
  if (!(await probe(db, "SELECT 1 FROM verdict_branches LIMIT 0"))) await createTables(db, "verdict_branches_mysql.sql");
}

/** A MariaDB or MySQL database that the cluster has as a resource. */
export class MysqlResource<Connection extends MysqlPoolConnection = MysqlPoolConnection, Pool = MysqlPool<Connection>> {
  /** The pool, but within a transaction its statements and connections work in that transaction's branch. */
  declare readonly pool: Pool;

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
    private readonly isMariadb: boolean,
  ) {}

  /**
   * Checks that the cluster has the resource, and that the server's settings make votes durable. Creates the table
   * `verdict_branches` if it is missing; in an empty database, the first branch does. The pool must name the same database as the
   * cluster does.
   */
  static async open<Connection extends MysqlPoolConnection, Pool = MysqlPool<Connection>>(
    client: Client, resource: string, pool: Pool & MysqlPool<Connection>,
  ): Promise<MysqlResource<Connection, Pool>> {
    const opened = await MysqlResource.openWith(client, resource, plainly(connectMysql(pool)));
    return Object.assign(opened, { pool: joiningMysqlPool(pool, opened.borrowing()) });
  }

  /** @internal */
  borrowing(): Borrow {
    return borrowing(this.client, this.resource, this, (transaction, number) => this.begin(transaction, number));
  }

  /** @internal */
  static async openWith<Connection extends MysqlPoolConnection>(
    client: Client, resource: string, connect: Connect<Connection>,
  ): Promise<MysqlResource<Connection>> {
    if (Buffer.byteLength(resource) > MAX_RESOURCE) {
      throw new RangeError(`${resource}: the name is longer than ${MAX_RESOURCE} bytes, the maximum in an XA name`);
    }
    const cluster = await client.clusterId();
    const [lease, { database, takesCompounds, isEmpty, expectsCalls, isMariadb }] = await takeLive(connect, async (connection) => {
      probeMysql2(connection);
      const db = mysqlDriver(connection);
      const name = await checkServer(db, resource, true);
      await verifyDatabase(client, resource, connection);
      // Some migration tools refuse a database that has tables, but none of their own.
      const isEmpty = await isEmptyDatabase(db);
      if (!isEmpty) await createBranchesTable(db);
      // MySQL has no compound statements. A proxy, which has ids of its own, may look for XA at the start of a statement.
      const { threadId = null } = connection as { threadId?: number };
      const direct = await db.run("SELECT 1 FROM DUAL WHERE VERSION() LIKE '%MariaDB%' AND CONNECTION_ID() = ?", [threadId]);
      const isMariadb = (await db.run("SELECT 1 FROM DUAL WHERE VERSION() LIKE '%MariaDB%'", [])).rows.length > 0;
      const expectsCalls = await hasSuspectProcedure(db);
      // Without autocommit, the queries have begun a transaction.
      await db.run(COMMIT, []);
      return { database: name, takesCompounds: direct.rows.length > 0, isEmpty, expectsCalls, isMariadb };
    });
    lease.end(true);
    return new MysqlResource(resource, client, cluster, database, connect, takesCompounds, !isEmpty, { expectsCalls }, isMariadb);
  }

  /** Begins a branch in a session of the database. With `readOnly` the server rejects writes, and nothing is prepared. */
  enlist(transaction: Transaction, { readOnly = false } = {}): Promise<MysqlSession<Connection>> {
    const begin = () => transaction.beginLocal(this.resource, (number) => this.begin(transaction, number, readOnly));
    // A writer must not get a read-only session.
    return readOnly ? begin() : transaction.sessions.enlist(this, {}, begin);
  }

  /** @internal */
  async begin(transaction: Transaction, number: number, readOnly = false): Promise<MysqlSession<Connection>> {
    const key = xaKey(this.cluster, transaction.id, number, this.resource);
    const { database, takesCompounds, isMariadb } = this;
    const isNamed = this.client.caller.namesBranches && !readOnly;
    const branch = { database, key, readOnly, takesCompounds, isMariadb, isJoined: transaction.isJoined, isNamed, origin: "" };
    const [lease, evidence] = await takeLive(transaction.limitWait(this.resource, this.connect), async (connection) => {
      const server = await verifyDatabase(this.client, this.resource, connection);
      branch.origin = `@${server}`;
      if (!this.hasTable && !readOnly) await this.#createTable(mysqlDriver(connection));
      return startBranch(branch, (sql) => runControl(connection, sql));
    });
    const kept = branch.isNamed ? transaction.kept.wrap(lease) : lease;
    return isolate(transaction, new MysqlSession(this.resource, kept, branch, evidence, this.history));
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
  /** @internal */
  dropsConnection = false;
  /** @internal */
  damage: string | undefined = undefined;
  readonly #guard: Guard<Connection>;
  readonly #procedures: ProcedureWatch<Connection>;
  /** "busy" while a statement of ours runs that ends or prepares the branch. "read-only" after that vote. */
  #state: "open" | "busy" | "read-only" | "prepared" | "released" = "open";
  #restarts = 0;
  /** Whether PREPARE releases the branch from its session. */
  #detaches = false;

  /** @internal */
  constructor(
    private readonly resource: string,
    private readonly lease: Lease<Connection>,
    private readonly branch: XaBranch,
    private evidence: Evidence,
    history: CallHistory,
  ) {
    this.#procedures = new ProcedureWatch(lease.connection, history);
    this.#guard = new Guard(this.#procedures.connection, resource, (settings) => this.#restart(settings), lease.connection);
    this.connection = this.#guard.connection;
    this.query = this.connection.query;
    this.execute = this.connection.execute;
  }

  /** @internal */
  get errors(): unknown[] {
    return this.#guard.errors;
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
    const payload = String((this.lease.connection as { threadId?: number }).threadId ?? "") + this.branch.origin;
    try {
      const callFault = this.#state === "open" && this.#procedures.hasCalls && (await this.#procedures.findFault());
      if (callFault) {
        await this.#rollBack();
        const retryable = callFault === UNCOUNTED_CALL;
        return { vote: "REFUSED", reason: { text: `${this.resource}: ${callFault}`, sourceCode: "25000", retryable } };
      }
      if (this.evidence === "read-only" || !(await this.#prepareWithEvidence())) {
        await this.#xa("END");
        // It keeps its locks until the outcome.
        if (this.#state === "busy") this.#state = "read-only";
        return { vote: "READ_ONLY", staysOpen: true };
      }
      if (this.#state === "busy") this.#state = "prepared";
      if (!this.#detaches) return { vote: "PREPARED", payload };
      if (await this.#hasDetached()) {
        // Only the end of a transaction undoes a SET TRANSACTION. Without it, the pool's next user would inherit the level.
        if (this.#restarts > 0) await runControl(this.lease.connection, COMMIT);
        return { vote: "PREPARED", payload: `0${this.branch.origin}` };
      }
      await this.settle("ABORTED");
      return { vote: "REFUSED", reason: { text: `${this.resource}: ${STILL_ATTACHED}` } };
    } catch (error) {
      const text = `${this.resource}: ${messageOf(error)}`;
      if (!isMysqlError(error) || !(await this.#rollBack())) {
        this.#release(false);
        return { vote: "REFUSED", reason: { text, retryable: true }, mayBePrepared: !this.branch.readOnly, payload };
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

  /**
   * A pool may reset a connection. With a branch still in it, a later XA COMMIT would report success and commit nothing.
   * @internal
   */
  forget(): void {
    this.#release(this.#detaches);
  }

  async #hasDetached(): Promise<boolean> {
    const { isMariadb, origin } = this.branch;
    if (!isMariadb || detachingServers.has(origin)) return true;
    const { rows } = await mysqlDriver(this.lease.connection).run("SELECT 1 FROM DUAL WHERE @@in_transaction = 0", []);
    if (rows.length > 0) detachingServers.add(origin);
    return rows.length > 0;
  }

  /** The statements that prepare a branch and release it from its session. Its row names no session, so that no agent kills one. */
  #detachingStatements(): string[] {
    const { database, key, isMariadb } = this.branch;
    const [gtrid, bqual] = key.split(",");
    const update = `UPDATE ${database}.verdict_branches SET connection_id = 0 WHERE gtrid = ${gtrid} AND bqual = ${bqual}`;
    return [
      this.evidence === "due" ? insertEvidence(this.branch, "0") : update,
      `XA END ${key},${FORMAT_ID}`,
      `${isMariadb ? "SET STATEMENT pseudo_slave_mode=1 FOR " : ""}XA PREPARE ${key},${FORMAT_ID}`,
    ];
  }

  /** False if the transaction is read-only. The server does not show that in another way. */
  async #prepareWithEvidence(): Promise<boolean> {
    let statements = ["END", "PREPARE"].map((verb) => `XA ${verb} ${this.branch.key},${FORMAT_ID}`);
    if (this.evidence === "due") statements.unshift(insertEvidence(this.branch, "CONNECTION_ID()"));
    try {
      if (this.branch.isJoined && this.#state === "open") {
        this.#detaches = this.branch.isMariadb || (await mysqlDriver(this.lease.connection).run(DETACHES, [])).rows.length > 0;
      }
      if (this.#detaches) statements = this.#detachingStatements();
      for (const sql of this.branch.takesCompounds ? [compound(statements)] : statements) await this.#send(sql);
      return true;
    } catch (error) {
      if (hasErrno(error, READ_ONLY_TRANSACTION)) return false;
      throw error;
    }
  }

  async #restart(settings: string[]): Promise<unknown> {
    const { connection } = this.lease;
    const name = `${this.branch.key},${FORMAT_ID}`;
    // Fails in a branch that a deadlock has ended.
    runControl(connection, `XA END ${name}`).catch(() => undefined);
    const rolledBack = connection.query({ sql: `XA ROLLBACK ${name}` });
    const warned = hasRollbackWarning(mysqlDriver(connection));
    const restart = ++this.#restarts;
    const send = async (sql: string) => {
      // After a rollback in between, the row would be written outside the branch.
      if (this.#state !== "open" || restart !== this.#restarts) throw new Error("the session has ended");
      return runControl(connection, sql);
    };
    this.evidence = "due";
    const started = startBranch(this.branch, send, settings).then((evidence) => (this.evidence = evidence));
    // The work of earlier calls is undone.
    this.#procedures.start();
    const [reply, wasWarned] = await Promise.all([rolledBack, warned, started]);
    if (wasWarned) await this.#inspectRollback(true);
    return reply;
  }

  async #finish(verb: string): Promise<void> {
    const state = this.#state;
    try {
      await this.#xa(verb, state === "read-only" && verb === "COMMIT" ? " ONE PHASE" : "");
    } catch (error) {
      if (state === "prepared" && hasErrno(error, XAER_NOTA, ...XA_ROLLED_BACK)) {
        this.doubt = "missing";
        const evidence = `SELECT 1 FROM ${this.branch.database}.verdict_branches WHERE (gtrid, bqual) = (${this.branch.key})`;
        const { rows } = await mysqlDriver(this.lease.connection).run(evidence, []);
        if (rows.length > 0) this.doubt = "committed";
      }
      throw error;
    }
    if (verb === "ROLLBACK" && state === "prepared") await this.#inspectRollback(false);
  }

  async #rollBack(): Promise<boolean> {
    // The rollback of a deadlock's victim has its warning at the statement that failed.
    const warned = this.#state !== "released" && hasRollbackWarning(mysqlDriver(this.lease.connection));
    // Fails in a branch that a deadlock has ended.
    await this.#xa("END").catch(() => undefined);
    return this.#end(this.#xa("ROLLBACK").then(async () => this.#inspectRollback(await warned)));
  }

  async #inspectRollback(wasWarned: boolean): Promise<void> {
    const db = mysqlDriver(this.lease.connection);
    const isIncomplete = wasWarned || (await hasRollbackWarning(db));
    if (isIncomplete && !(await isOnlyTemporary(db))) this.damage = KEPT_WRITES;
  }

  /** Waits for the last statement, and returns the connection to its pool, or closes it after an error. */
  async #end(statement: Promise<void>): Promise<boolean> {
    const isDone = await statement.then(() => true, () => false);
    this.#release(isDone);
    return isDone;
  }

  async #xa(verb: string, option = ""): Promise<void> {
    await this.#send(`XA ${verb} ${this.branch.key},${FORMAT_ID}${option}`);
  }

  async #send(sql: string): Promise<void> {
    if (this.#state === "released") throw new Error("the session has ended");
    this.#state = "busy";
    await runControl(this.lease.connection, sql);
  }

  #release(isClean: boolean): void {
    if (this.#state === "released") return;
    this.#state = "released";
    this.#guard.close();
    this.#procedures.stop();
    this.lease.end(isClean && !this.dropsConnection);
    if (!isClean) dropUnreadRows(this.lease.connection);
  }
}
