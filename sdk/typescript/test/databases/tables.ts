/** Branch tables: formats, slow steps and dead connections. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import type { Socket } from "node:net";
import { join } from "node:path";
import { describe, test } from "node:test";
import Database from "better-sqlite3";
import type pg from "pg";
import { BranchTable, type StepCall } from "verdict-client";
import { execute, waitFor } from "../servers.js";
import { LIMIT, bankUrl, closing, column, createDatabase, mysqlPool, postgresPool, servers, shopUrl, stepCall } from "./shared.js";

for (const [kind, server] of [["postgres", bankUrl], ["mysql", shopUrl], ["sqlite", ""]] as const) {
  const sqlite = (path: string) => {
    const db = new Database(path);
    closing.push(() => db.close());
    return db;
  };
  const connect = { postgres: postgresPool, mysql: mysqlPool, sqlite }[kind];
  const run = async (url: string, sql: string) => (server ? execute(url, sql) : sqlite(url).exec(sql));
  const first = async (url: string, sql: string) =>
    (server ? (await execute(url, sql))[0] : sqlite(url).prepare(sql).get()) as Record<string, unknown>;
  const format = async (url: string) => Number((await first(url, "SELECT format FROM verdict_stamp")).format);
  const open = (url: string, step: (db: never, call: StepCall<unknown>) => unknown = () => undefined) =>
    BranchTable.open(connect(url) as never, { run: step, undo: step } as never);
  const old = stepCall(7);

  /** A database of format 1 with a prepared branch. */
  const createOld = async (name: string) => {
    const url = server ? await createDatabase(server, name) : join(servers.folder, `${name}.db`);
    const bytes = (hex: string) => (kind === "postgres" ? `'\\x${hex}'` : `X'${hex}'`);
    await run(url, `${readFileSync(`test/databases/format-1-${kind}.sql`, "utf8")}
      INSERT INTO verdict_branch VALUES (${bytes(old.branch.xid.replaceAll("-", ""))}, 1, 0, ${bytes("37")}, NULL, NULL, NULL, 0)`);
    return url;
  };

  describe(`branch table in ${kind}`, LIMIT, () => {
    for (const state of ["whole", "interrupted"]) {
      test(`format 1 is migrated, and an undo gets its result: ${state}`, async () => {
        const url = await createOld(state);
        const type = kind === "postgres" ? "bytea" : "BLOB";
        if (state === "interrupted") await run(url, `ALTER TABLE verdict_branch ADD COLUMN result ${type}`);
        const calls: unknown[] = [];
        const [table] = await Promise.all([open(url, (_db, { input, result }) => calls.push([input, result])), open(url)]);
        assert.deepEqual([await format(url), await table.recover()], [2, [old.branch]]);
        await table.rollback(old);
        const call = stepCall(8);
        await table.prepare(call);
        await table.rollback(call);
        assert.deepEqual(calls, [[7, undefined], [8, undefined], [8, 2]]);
      });
    }

    test("a newer format is refused untouched", async () => {
      const url = await createOld("newer");
      await run(url, "UPDATE verdict_stamp SET format = 3; DROP TABLE verdict_branch");
      await assert.rejects(open(url), /has format 3/);
      assert.equal(await format(url), 3);
      await assert.rejects(first(url, "SELECT * FROM verdict_branch"), /exist|no such table/);
    });

    for (const method of ["prepare", "rollback"] as const) {
      test(`a function that commits blocks its branch: ${method}`, async () => {
        const url = await createOld(`blocked_${method}`);
        await run(url, "CREATE TABLE debit (n int); CREATE TABLE scratch (n int)");
        const debit = "INSERT INTO debit VALUES (1)";
        const table = await open(url, {
          // The guard refuses a COMMIT, so this uses the driver's connection beneath it.
          postgres: (db: pg.Client) => (db.valueOf() as pg.Client).query(`${debit}; COMMIT`),
          mysql: (db: { query(sql: string): Promise<unknown> }) => db.query(debit).then(() => db.query("TRUNCATE scratch")),
          sqlite: (db: Database.Database) => void db.exec(`${debit}; COMMIT`),
        }[kind]);
        const [call, fixed] = [method === "prepare" ? stepCall() : old, await open(url)];
        await assert.rejects(table[method](call), /ended the local transaction/);
        await assert.rejects(table[method](call), /is blocked/);
        await assert.rejects(fixed.rollback(call), /is blocked/);
        assert.equal(Number((await first(url, "SELECT count(*) AS n FROM debit")).n), 1);
        await run(url, "UPDATE verdict_branch SET keep_until_ms = 0 WHERE keep_until_ms = 9000000000000000");
        assert.equal((await fixed.rollback(call)).settlement, "DONE");
      });
    }

    for (const last of ["SELECT 1", "FAIL"]) {
      test(`work after a function's rollback is not repeated: ${last}`, async () => {
        const url = await createOld(`rolled_back_${last.length}`);
        await run(url, "CREATE TABLE debit (n int)");
        const work = ["ROLLBACK", "INSERT INTO debit VALUES (1)", last];
        const query = async (db: pg.Client) => {
          for (const sql of work) await db.query(sql);
        };
        const table = await open(url, server ? query : (db: Database.Database) => void db.exec(work.join(";")));
        const call = stepCall();
        for (let repeat = 0; repeat < 3; repeat++) await assert.rejects(table.prepare(call));
        assert.equal(Number((await first(url, "SELECT count(*) AS n FROM debit")).n), server ? 0 : 1);
      });
    }

    const skip = !server && "needs a database server";

    test("without the right to migrate, the error has SQL that does it", { skip }, async () => {
      const url = await createOld("locked");
      const tables = kind === "postgres" ? "ALL TABLES IN SCHEMA public" : "locked.*";
      await run(url, `CREATE USER app; GRANT SELECT, INSERT, UPDATE, DELETE ON ${tables} TO app`);
      const asApp = url.replace(/\w+@/, "app@");
      const message = await open(asApp).then(() => "", (error: Error) => error.message);
      assert.equal(await format(url), 1);
      await run(url, message.split("run:\n")[1]!);
      assert.equal((await (await open(asApp)).rollback(old)).settlement, "DONE");
    });

    test("repeats of a slow step or undo leave connections for other calls", { skip }, async () => {
      let [gate, runs] = [Promise.resolve(), 0];
      const table = await open(server, (_db, { input }) => input === "slow" && ++runs && gate);
      const slow = stepCall("slow");
      for (const method of ["prepare", "rollback"] as const) {
        let finish = () => {};
        gate = new Promise((resolve) => (finish = resolve));
        const repeats = Array.from({ length: 30 }, () => table[method](slow));
        assert.equal((await table.prepare(stepCall())).vote, "PREPARED");
        finish();
        await Promise.all(repeats);
      }
      assert.equal(runs, 2);
    });

    test("the connection of a call has TCP keepalive", { skip }, async () => {
      const table = await open(server, async (db: { connection: { stream: Socket } }) => {
        const port = db.connection.stream.localPort!.toString(16).toUpperCase().padStart(4, "0");
        // Timer 2 is that of keepalive. Its time is in hundredths of a second.
        const timer = new RegExp(`: 0100007F:${port} \\S+ 01 \\S+ 02:00000`);
        await waitFor("a probe is due within 41 s", () => timer.test(readFileSync("/proc/net/tcp", "utf8")));
      });
      assert.equal((await table.prepare(stepCall())).vote, "PREPARED");
    });

    test("one call gets past all dead connections, and old rows are purged", { skip }, async () => {
      const url = await createDatabase(server, "dead");
      const table = await open(url);
      await Promise.all(Array.from({ length: 10 }, () => table.prepare(stepCall())));
      const kills = await column(server, kind === "postgres"
        ? "SELECT 'SELECT pg_terminate_backend(' || pid || ')' FROM pg_stat_activity WHERE datname = 'dead'"
        : "SELECT CONCAT('KILL ', id) FROM information_schema.processlist WHERE db = 'dead'");
      assert.equal(kills.length, 10);
      // This process waits synchronously, so its pool does not notice.
      const script = `const [, url, sql] = process.argv;
        const db = url.startsWith("mysql") ? require("mysql2").createPool({ uri: url, multipleStatements: true })
          : new (require("pg").Pool)({ connectionString: url });
        db.query(sql, (error) => process.exit(error ? 1 : 0));`;
      execFileSync(process.execPath, ["-e", script, server, kills.join(";")]);
      assert.equal((await table.prepare(stepCall())).vote, "PREPARED");
      await table.rollback({ ...old, stamp: { ...old.stamp, horizonMs: Date.now() + 60_000 } });
      await waitFor("the rows are purged", async () => (await column(url, "SELECT 1 FROM verdict_branch")).length === 0);
    });

    test("a reservation that returns its query's result is kept", { skip }, async () => {
      const reserve = (db: { query(sql: string): unknown }) => db.query("INSERT INTO item VALUES ('kept')");
      const table = await BranchTable.open(connect(server) as never, { reserve } as never);
      assert.equal((await table.prepare({ ...stepCall(), step: null })).vote, "PREPARED");
      assert.deepEqual(await column(server, "SELECT name FROM item WHERE name = 'kept'"), ["kept"]);
    });
  });
}
