/** Late, repeated and reordered messages at a branch table, as docs/protocol.md lists them. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, describe, test } from "node:test";
import Database from "better-sqlite3";
import mysql from "mysql2/promise";
import pg from "pg";
import { BranchTable, Event, Inbox, Outbox, type PrepareCall, Refusal } from "verdict-client";
import { Servers, VERDICT, execute } from "./servers.js";

const servers = new Servers();
const stamp = { cluster: Buffer.alloc(16, 7), incarnation: 1, term: 5, horizonMs: 0 };
const bornAt = Date.now().toString(16).padStart(12, "0");
const xid = `${bornAt.slice(0, 8)}-${bornAt.slice(8)}-7000-8000-000000000001`;

function call(number: number, seat = "A1", changes: Partial<PrepareCall> = {}) {
  const base = { stamp, branch: { xid, number }, resource: "seats", payload: Buffer.from(seat), voteTimeoutMs: 5000 };
  return { ...base, step: null, fence: false, ...changes };
}

/** A branch table for the tests. */
interface Service {
  table: BranchTable;
  /** Returns the seats that are taken. */
  seats(): Promise<unknown[]>;
  close(): unknown;
}

async function openPostgres(): Promise<Service> {
  const [url = ""] = await servers.startPostgres(["seats"]);
  await execute(url, "CREATE TABLE seat (name text PRIMARY KEY, sold boolean NOT NULL)");
  const pool = new pg.Pool({ connectionString: url });
  const table = await BranchTable.open(pool, {
    async reserve(db, _branch, seat) {
      await db.query("INSERT INTO seat VALUES ($1, false)", [seat.toString()]);
      if (seat.toString() === "broken") throw new Refusal("the seat is broken", "BROKEN");
      return seat.toString() === "read" ? "READ_ONLY" : undefined;
    },
    async confirm(db, _branch, seat) {
      await db.query("UPDATE seat SET sold = true WHERE name = $1", [seat.toString()]);
    },
    async cancel(db, _branch, seat) {
      await db.query("DELETE FROM seat WHERE name = $1", [seat.toString()]);
    },
  });
  return { table, seats: () => execute(url, "SELECT name, sold FROM seat ORDER BY name"), close: () => pool.end() };
}

async function openMariadb(): Promise<Service> {
  const [url = ""] = await servers.startMariadb(["seats"]);
  await execute(url, "CREATE TABLE seat (name varchar(20) PRIMARY KEY, sold boolean NOT NULL)");
  const pool = mysql.createPool(url);
  const table = await BranchTable.open(pool, {
    async reserve(db, _branch, seat) {
      await db.query("INSERT INTO seat VALUES (?, false)", [seat.toString()]);
      if (seat.toString() === "broken") throw new Refusal("the seat is broken", "BROKEN");
      return seat.toString() === "read" ? "READ_ONLY" : undefined;
    },
    async confirm(db, _branch, seat) {
      await db.execute("UPDATE seat SET sold = true WHERE name = ?", [seat.toString()]);
    },
    async cancel(db, _branch, seat) {
      await db.query("DELETE FROM seat WHERE name = ?", [seat.toString()]);
    },
  });
  const seats = async () => {
    const rows = await execute(url, "SELECT name, sold FROM seat ORDER BY name");
    return rows.map(({ name, sold }) => ({ name, sold: sold === 1 }));
  };
  return { table, seats, close: () => pool.end() };
}

async function openSqlite(): Promise<Service> {
  const database = new Database(join(servers.folder, "seats.db"));
  database.exec("CREATE TABLE seat (name text PRIMARY KEY, sold text NOT NULL)");
  const table = await BranchTable.open(database, {
    reserve(db, _branch, seat) {
      db.prepare("INSERT INTO seat VALUES (?, 'false')").run(seat.toString());
      if (seat.toString() === "broken") throw new Refusal("the seat is broken", "BROKEN");
      return seat.toString() === "read" ? "READ_ONLY" : undefined;
    },
    confirm(db, _branch, seat) {
      db.prepare("UPDATE seat SET sold = 'true' WHERE name = ?").run(seat.toString());
    },
    cancel(db, _branch, seat) {
      db.prepare("DELETE FROM seat WHERE name = ?").run(seat.toString());
    },
  });
  const seats = async () => {
    const rows = database.prepare("SELECT name, sold FROM seat ORDER BY name").all() as { name: string; sold: string }[];
    return rows.map(({ name, sold }) => ({ name, sold: sold === "true" }));
  };
  return { table, seats, close: () => database.close() };
}

after(() => servers.stop());

for (const [name, open, duplicate] of [
  ["PostgreSQL", openPostgres, "23505"], ["MariaDB", openMariadb, "1062 (23000)"], ["SQLite", openSqlite, "1555"],
] as const) {
  describe(name, () => {
    let service: Service;
    let table: BranchTable;
    const seats = () => service.seats();
    before(async () => {
      service = await open();
      table = service.table;
    });
    after(() => service?.close());

    test("a repeated call has the same answer and no second effect", async () => {
      for (let attempt = 0; attempt < 2; attempt++) assert.equal((await table.prepare(call(1))).vote, "PREPARED");
      assert.deepEqual(await table.recover(), [{ xid, number: 1 }]);
      const twice = await Promise.all([table.commit(call(1)), table.commit(call(1))]);
      assert.deepEqual(twice.map(({ settlement }) => settlement), ["DONE", "DONE"]);
      assert.equal((await table.prepare(call(1))).vote, "PREPARED");
      assert.equal((await table.rollback(call(1))).settlement, "HEURISTIC_COMMIT");
      assert.deepEqual(await seats(), [{ name: "A1", sold: true }]);
    });

    test("a refusal is recorded, and its work is undone", async () => {
      for (let attempt = 0; attempt < 2; attempt++) {
        assert.equal((await table.prepare(call(2))).reason?.sourceCode, duplicate);
        assert.equal((await table.prepare(call(3, "broken"))).reason?.sourceCode, "BROKEN");
        assert.equal((await table.prepare(call(4, "read"))).vote, "READ_ONLY");
      }
      assert.equal((await table.commit(call(2))).settlement, "HEURISTIC_ROLLBACK");
      assert.deepEqual(await seats(), [{ name: "A1", sold: true }]);
    });

    test("an unknown branch is never committed, and a rollback refuses a late prepare", async () => {
      assert.equal((await table.commit(call(5))).settlement, "HEURISTIC_HAZARD");
      assert.equal((await table.rollback(call(5))).settlement, "DONE");
      assert.equal((await table.prepare(call(5, "B5"))).vote, "REFUSED");
    });

    test("one branch decides: it commits, or never can", async () => {
      assert.equal((await table.commitOnePhase(call(6, "B6"))).conclusion, "COMMITTED");
      assert.equal((await table.commitOnePhase({ ...call(6, "B6"), fence: true })).conclusion, "COMMITTED");
      assert.equal((await table.commitOnePhase({ ...call(7, "B7"), fence: true })).conclusion, "FENCED");
      assert.equal((await table.commitOnePhase(call(7, "B7"))).conclusion, "FENCED");
      assert.deepEqual(await seats(), [{ name: "A1", sold: true }, { name: "B6", sold: true }]);
    });

    test("messages of other clusters, older incarnations and former leaders are not answered", async () => {
      assert.equal((await table.prepare(call(8, "B8"))).vote, "PREPARED");
      await assert.rejects(table.prepare(call(9, "B9", { stamp: { ...stamp, term: 4 } })), /former leader/);
      await assert.rejects(table.rollback(call(8, "", { stamp: { ...stamp, cluster: Buffer.alloc(16) } })), /belongs to cluster/);
      const restored = { ...stamp, incarnation: 2, term: 1 };
      assert.equal((await table.rollback(call(8, "", { stamp: restored }))).settlement, "DONE");
      await assert.rejects(table.commit(call(1)), /restored/);
      // The transaction is behind the horizon. Its records are deleted, and it can't be prepared any more.
      const horizon = { ...restored, horizonMs: Date.now() + 3_600_000 };
      assert.equal((await table.prepare(call(10, "B10", { stamp: horizon }))).vote, "REFUSED");
    });
  });
}

test("MariaDB: work after a rollback by the server, as after an ignored deadlock, does not commit by itself", async (context) => {
  const [url = ""] = await servers.startMariadb(["unnoticed"]);
  const pool = mysql.createPool({ uri: url, connectionLimit: 1 });
  context.after(() => pool.end());
  await pool.query("CREATE TABLE seat (n int)");
  await pool.query("CREATE PROCEDURE lose() BEGIN ROLLBACK; INSERT INTO seat VALUES (1); END");
  const table = await BranchTable.open(pool, { run: (db) => db.query("CALL lose()"), undo: async () => undefined });
  await assert.rejects(table.prepare(call(1)), /ended the local transaction/);
  assert.deepEqual((await pool.query("SELECT (SELECT count(*) FROM seat) AS seats, @@autocommit AS auto"))[0], [{ seats: 0, auto: 1 }]);
});

test("SQLite: a function that ends the transaction, or returns a promise, has no vote", async () => {
  const database = new Database(join(servers.folder, "wrong.db"));
  const ignore = () => undefined;
  const end = (db: Database.Database) => void db.exec("COMMIT; BEGIN");
  const ending = await BranchTable.open(database, { reserve: end, confirm: ignore, cancel: ignore });
  await assert.rejects(ending.prepare(call(1)), /ended the local transaction/);
  const reserve = (async () => undefined) as unknown as () => undefined;
  const waiting = await BranchTable.open(database, { reserve, confirm: ignore, cancel: ignore });
  await assert.rejects(waiting.prepare(call(2)), /must be synchronous/);
  assert.deepEqual([database.inTransaction, await waiting.recover()], [false, []]);
  database.close();
});

test("SQLite: a step of a saga is undone", async () => {
  const database = new Database(join(servers.folder, "steps.db"));
  database.exec("CREATE TABLE car (name text PRIMARY KEY, taken_by text NOT NULL)");
  const table = await BranchTable.open(database, {
    run(db, { input, key }: { input: { car: string }; key: string }) {
      db.prepare("INSERT INTO car VALUES (?, ?)").run(input.car, key);
      return { keys: `box ${input.car}` };
    },
    undo(db, { key }) {
      db.prepare("DELETE FROM car WHERE taken_by = ?").run(key);
    },
  });
  const step = { results: [], retriable: false, byHand: false };
  const run = { ...call(1), payload: Buffer.from('{"car":"red"}'), step };
  for (let attempt = 0; attempt < 2; attempt++) {
    const { vote, result } = await table.prepare(run);
    assert.deepEqual([vote, String(result)], ["PREPARED", '{"keys":"box red"}']);
  }
  assert.equal(database.prepare("SELECT * FROM car").all().length, 1);
  assert.equal((await table.rollback(run)).settlement, "DONE");
  assert.equal(database.prepare("SELECT * FROM car").all().length, 0);
  database.close();
});

test("SQLite: events are written and applied in the transactions of their callers", () => {
  const path = join(servers.folder, "shop.db");
  writeFileSync(join(servers.folder, "relay.toml"), '[database]\nkind = "sqlite"\npath = "shop.db"\n');
  execFileSync(VERDICT, ["outbox", "init"], { cwd: servers.folder });
  const database = new Database(path);
  const [outbox, inbox] = [new Outbox(), new Inbox("wallet")];
  const event = { key: "trip 7", payload: { seat: "A3" }, version: 3, headers: { a: "b" } };
  const id = database.transaction(() => outbox.add(database, "trip.booked", event))();
  const failing = database.transaction(() => {
    outbox.add(database, "trip.booked", event);
    throw new Error("no seats left");
  });
  assert.throws(failing, /no seats left/);
  const written = database.prepare("SELECT id, key, version, payload, headers, at / 1000 AS at FROM verdict_outbox");
  const rows = written.all() as { at: number }[];
  const at = rows[0]?.at ?? 0;
  assert.ok(Math.abs(Date.now() - at) < 60_000);
  assert.deepEqual(rows, [{ id, key: "trip 7", version: 3, payload: Buffer.from('{"seat":"A3"}'), headers: '{"a":"b"}', at }]);

  const published = Event.read({
    "verdict-id": id, "verdict-topic": "trip.booked", "verdict-key": "trip 7", "verdict-time": String(Date.now() * 1000),
    "verdict-source": "s", "verdict-position": "1",
  }, "{}");
  const once = database.transaction(() => inbox.once(database, published));
  assert.deepEqual([once(), once()], [true, false]);
  database.close();
});

test("the package has the present schema for SQLite", () => {
  const schema = readFileSync("../../client/participant/src/sqlite/verdict_branch.sql", "utf8");
  assert.equal(readFileSync("verdict_branch_sqlite.sql", "utf8"), schema, "copy verdict_branch_sqlite.sql again");
});

test("the package has the present schemas for MySQL", () => {
  for (const [copy, file] of [["verdict_branch", "table/verdict_branch"], ["verdict_branches", "verdict_branches"]]) {
    const schema = readFileSync(`../../client/participant/src/mysql/${file}.sql`, "utf8");
    assert.equal(readFileSync(`${copy}_mysql.sql`, "utf8"), schema, `copy ${copy}_mysql.sql again`);
  }
});

void test("steps in PostgreSQL use prepared statements, and go on when the session loses them", async (t) => {
  const [url = ""] = await servers.startPostgres(["prepared"]);
  const pool = new pg.Pool({ connectionString: url, max: 1 });
  t.after(() => pool.end());
  const text = "it's \\ $1";
  for (const [index, discardsInStep] of [false, true].entries()) {
    const run = async (db: pg.PoolClient, { input }: { input: unknown }) => {
      if (input === 1) await db.query("DEALLOCATE ALL");
      return text;
    };
    const table = await BranchTable.open<pg.PoolClient>(pool, { run, undo: async () => undefined });
    await table.prepare(call(10 + index, "0"));
    const used = await pool.query("SELECT name FROM pg_prepared_statements WHERE generic_plans + custom_plans > 0");
    assert.equal(used.rowCount, 2);
    if (!discardsInStep) await pool.query("DISCARD ALL");
    assert.equal((await table.prepare(call(20 + index, String(index)))).vote, "PREPARED");
  }
  const { rows } = await pool.query("SELECT convert_from(result, 'utf8') AS result FROM verdict_branch");
  assert.deepEqual(rows, Array(4).fill({ result: JSON.stringify(text) }));
});
