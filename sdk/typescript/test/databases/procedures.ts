/** Stored procedures in XA branches. Each pool has one connection, so later branches follow its earlier rollbacks. */

import assert from "node:assert/strict";
import { before, beforeEach, describe, test } from "node:test";
import { MysqlResource, type Transaction } from "verdict-client";
import { MYSQL, execute } from "../servers.js";
import { openPrisma, openSequelize, openTypeOrm } from "./orm-stacks.js";
import { LIMIT, client, column, mysqlPool, shopUrl } from "./shared.js";

/** In a branch, START TRANSACTION fails, so that the procedure reaches its ROLLBACK. */
const PROCEDURE = `CREATE PROCEDURE pay(begins int) BEGIN
  DECLARE bad int DEFAULT 0;
  DECLARE CONTINUE HANDLER FOR SQLEXCEPTION SET bad = 1;
  IF begins THEN START TRANSACTION; END IF;
  INSERT INTO paid VALUES (begins);
  SAVEPOINT own; ROLLBACK TO SAVEPOINT own;
  IF bad THEN ROLLBACK; SELECT 'rolled back'; END IF;
END`;
const REFUSED = /a procedure has run ROLLBACK/;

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

  test("is assumed after a call with ROW_COUNT(), if the session has had one", async () => {
    const { run } = await openMysql();
    await run("DELETE FROM paid", "CALL pay(ROW_COUNT())");
    await assert.rejects(run("DELETE FROM paid", "CALL pay(ROW_COUNT())", "CALL pay(0)"), /in a statement of its own/);
    await assert.rejects(run("SELECT 1", "CALL pay(FOUND_ROWS())"), /in a statement of its own/);
    await run("DO 0", "SET @n = ROW_COUNT()", "CALL pay(@n)");
    assert.deepEqual(await paid(), ["0", "0"]);
  });

  test("is noticed in a compound statement", { skip: MYSQL === "mysql" }, async () => {
    const { run } = await openMysql();
    await assert.rejects(run("BEGIN NOT ATOMIC DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0; IF 1 THEN ROLLBACK; END IF; END"), REFUSED);
  });

  test("is not looked for without a call", async () => {
    const { pool, run } = await openMysql();
    await run("SELECT '; call p' AS `call`, @call AS execute -- call", "INSERT INTO paid VALUES (0)");
    const [rows] = await pool.query("SHOW SESSION STATUS LIKE 'Com_show_status'");
    assert.deepEqual([rows, await paid()], [[{ Variable_name: "Com_show_status", Value: "1" }], ["0"]]);
  });
});
