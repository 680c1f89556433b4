/** Stored procedures in XA branches. Each pool has one connection, so later branches follow its earlier rollbacks. */

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { before, beforeEach, describe, test } from "node:test";
import mariadb, { type PoolConnection } from "mariadb";
import type { Connection } from "mysql2";
import { MysqlResource, type Transaction } from "verdict-client";
import { MYSQL, execute } from "../servers.js";
import { openPrisma, openSequelize, openTypeOrm } from "./orm-stacks.js";
import { LIMIT, client, closing, column, mysqlPool, servers, shopUrl } from "./shared.js";

/** In a branch, START TRANSACTION fails, so that the procedure reaches its ROLLBACK. */
const PROCEDURE = `CREATE PROCEDURE pay(begins int) BEGIN
  DECLARE bad int DEFAULT 0;
  DECLARE CONTINUE HANDLER FOR SQLEXCEPTION SET bad = 1;
  IF begins THEN START TRANSACTION; END IF;
  INSERT INTO paid VALUES (begins);
  SAVEPOINT own; ROLLBACK TO SAVEPOINT own;
  IF bad THEN ROLLBACK; SELECT 'rolled back'; END IF;
END`;
const HIDE = "BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0; IF 1 THEN ROLLBACK; END IF; END";
const REFUSED = /a procedure has run ROLLBACK/;
const UNCOUNTED = /run the transaction again/;

const paid = () => column(shopUrl, "SELECT n FROM paid");

async function openMysql() {
  const pool = mysqlPool(shopUrl, { connectionLimit: 1, multipleStatements: true });
  const resource = await MysqlResource.open(client, "shop", pool);
  const run = (...statements: string[]) => client.atomic(async (order) => {
    const session = await resource.enlist(order);
    for (const sql of statements) await session.query(sql);
  });
  return { pool, resource, run };
}

function openMariadb() {
  const pool = mariadb.createPool(`${shopUrl.replace(/^\w+/, "mariadb")}?connectionLimit=1&allowPublicKeyRetrieval=true`);
  closing.push(() => pool.end());
  return MysqlResource.open(client, "shop", pool);
}

async function check<Handle>(
  resource: { enlist(order: Transaction): Promise<Handle> }, send: (db: Handle, sql: string) => Promise<unknown>,
) {
  await execute(shopUrl, "DELETE FROM paid");
  const run = (sql: string) => client.atomic(async (order) => send(await resource.enlist(order), sql));
  await assert.rejects(run("CALL pay(1)"), REFUSED);
  await run("CALL pay(0)");
  assert.deepEqual(await paid(), ["0"]);
}

describe("a procedure's ROLLBACK", LIMIT, () => {
  before(() => Promise.all([execute(shopUrl, "CREATE TABLE paid (n int)"), execute(shopUrl, PROCEDURE)]));
  beforeEach(() => execute(shopUrl, "DELETE FROM paid"));

  test("refuses a branch of mysql2", async () => {
    const { resource, run } = await openMysql();
    await check(resource, (db, sql) => db.execute(sql));
    await check(resource, async (db, sql) => (await db.connection.prepare(sql)).execute([]));
    await check(resource, async (db, sql) => void db.query(sql));
    for (const sql of ["/* a */ call`pay`(1)", "SELECT 1; CALL pay(1)", "/*!50000CALL pay(1) */", "PREPARE s FROM 'CALL pay(1)'; EXECUTE s"]) {
      await assert.rejects(run(sql, "CALL pay(0)"), REFUSED, sql);
    }
  });

  test("refuses a branch of TypeORM", async () => {
    const { resource } = await openTypeOrm(shopUrl);
    await check(resource, (db, sql) => db.query(sql));
    await check(resource, async (db, sql) => (await db.queryRunner!.stream(sql)).toArray());
  });

  for (const dialect of ["mysql", "mariadb"]) {
    test(`refuses a branch of Sequelize with ${dialect}`, async () => {
      const { resource, orm } = await openSequelize(shopUrl, dialect);
      await check(resource, (transaction, sql) => orm.query(sql, { transaction }));
    });
  }

  test("refuses a branch of Prisma", async () => check((await openPrisma(shopUrl)).resource, (db, sql) => db.$executeRawUnsafe(sql)));

  test("does not count after the branch has begun anew", async () => {
    const { run } = await openMysql();
    await assert.rejects(run("BEGIN", "CALL pay(0)", "ROLLBACK", "CALL pay(1)"), REFUSED);
    await run("BEGIN", "CALL pay(1)", "ROLLBACK", "CALL pay(0)");
    assert.deepEqual(await paid(), ["0"]);
  });

  test("is looked for without resetting ROW_COUNT()", async () => {
    await execute(shopUrl, "CREATE PROCEDURE keep_count() INSERT INTO paid VALUES (ROW_COUNT())");
    const { run } = await openMysql();
    await assert.rejects(run("SELECT 1", "CALL pay(FOUND_ROWS())"), REFUSED);
    await run("INSERT INTO paid VALUES (2), (2)", "CALL keep_count()");
    assert.deepEqual(await paid(), ["2", "2", "2"]);
  });

  for (const [sql, mode = "DEFAULT"] of [
    [`BEGIN NOT ATOMIC ${HIDE}; END`],
    [`IF 1 THEN ${HIDE}; END IF`],
    [`CASE WHEN 1 THEN ${HIDE}; END CASE`],
    [`REPEAT ${HIDE}; UNTIL 1. END REPEAT`],
    [`FOR i IN 1..1 DO ${HIDE}; END FOR`],
    [`WHILE @done IS NULL DO SET @done = 1; ${HIDE}; END WHILE`],
    ["SET STATEMENT max_statement_time = 60 FOR EXECUTE IMMEDIATE 'CALL pay(1)'"],
    ["BEGIN pay(1); END", "ORACLE"],
    ["DECLARE n int := 1; BEGIN pay(n); END", "ORACLE"],
    [`IF '\\' <> '' THEN ${HIDE}; END IF`, "NO_BACKSLASH_ESCAPES"],
  ] as [string, string?][]) {
    test(`is noticed in ${sql}`, { skip: MYSQL === "mysql" }, async () => {
      const { run } = await openMysql();
      await assert.rejects(run(`SET sql_mode = ${mode}`, sql), REFUSED);
    });
  }

  test("is noticed on the inner connection of mysql2", async () => {
    const { resource } = await openMysql();
    const inner = (db: { connection: object }) => (db.connection as { connection: Connection }).connection;
    await check(resource, (db, sql) => inner(db).query(sql).stream().toArray());
    await check(resource, (db, sql) => inner(db).promise().execute(sql));
  });

  test("is noticed through handles of mysql2 that are older than the branch", async () => {
    const { pool, resource } = await openMysql();
    const kept = await pool.getConnection();
    const statement = await kept.prepare("CALL pay(?)");
    kept.release();
    await check(resource, (_db, sql) => statement.execute([Number(sql.includes("1"))]));
    await check(resource, (_db, sql) => kept.query(sql));
  });

  test("is noticed in a file that the package mariadb imports", async () => {
    const file = join(servers.folder, "pay.sql");
    await check(await openMariadb(), (db, sql) => {
      writeFileSync(file, `${sql};\n`);
      return db.connection.importFile({ file });
    });
  });

  test("of a nested transaction keeps the earlier bulk work of the package mariadb", async () => {
    const [resource, file, insert] = [await openMariadb(), join(servers.folder, "paid.sql"), "INSERT INTO paid VALUES (7)"];
    writeFileSync(file, `${insert};\n`);
    const ways: ((db: PoolConnection) => Promise<unknown>)[] = [
      (db) => db.batch("INSERT INTO paid VALUES (?)", [[7]]), (db) => db.queryStream(insert).toArray(), (db) => db.importFile({ file }),
    ];
    for (const write of ways) {
      const ended = await client.atomic(async (order) => {
        const { connection } = await resource.enlist(order);
        await write(connection);
        for (const sql of ["BEGIN", "ROLLBACK"]) await connection.query(sql);
        return { connection };
      });
      await assert.rejects(async () => write(ended.connection), /has ended/);
    }
    assert.deepEqual(await paid(), ["7", "7", "7"]);
  });

  test("is noticed in a statement that the package mariadb has prepared in an earlier branch", async () => {
    const resource = await openMariadb();
    const statement = await client.atomic(async (order) => (await resource.enlist(order)).connection.prepare("CALL pay(?)"));
    await check(resource, (_db, sql) => statement.execute([Number(sql.includes("1"))]));
  });

  test("is assumed after a resource's first call, if its text or a new procedure can lead to one", async () => {
    await execute(shopUrl, "DROP PROCEDURE pay");
    const open = async () => {
      const opened = await openMysql();
      await opened.pool.query("ROLLBACK");
      return opened;
    };
    await (await open()).run("CALL keep_count()");
    const suspects = [["DEFAULT", "CALL unlisted()"], ["DEFAULT", "EXECUTE s"]];
    if (MYSQL === "mariadb") {
      await (await open()).run("IF 1 THEN SAVEPOINT a; ROLLBACK TO a; ROLLBACK WORK TO a; END IF");
      await assert.rejects((await open()).run(`IF 1 THEN ${HIDE}; END IF`), UNCOUNTED);
      suspects.push(["ORACLE", "AS BEGIN unlisted; END"]);
    }
    for (const [mode, body] of suspects) {
      const { pool, run } = await open();
      await pool.query(`SET sql_mode = ${mode}`);
      await pool.query(`CREATE PROCEDURE suspect() ${body}`);
      await assert.rejects(run("CALL keep_count()"), UNCOUNTED, body);
      await run("CALL keep_count()");
      await pool.query("DROP PROCEDURE suspect");
    }
  });

  test("is not looked for without a suspect procedure or a call", async () => {
    const { pool, run } = await openMysql();
    await run("SELECT '; call p' AS `call`, @call AS execute -- call", "INSERT INTO paid VALUES (0)");
    await run("SELECT CASE WHEN 1 THEN 'it\\'s; the end' END AS execute;");
    // The watch ends with its branch.
    await pool.query("DO 0; SELECT CASE WHEN 1 THEN 1 END");
    const [rows] = await pool.query("SHOW SESSION STATUS LIKE 'Com_show_status'");
    assert.deepEqual([rows, await paid()], [[{ Variable_name: "Com_show_status", Value: "1" }], ["0"]]);
  });
});
