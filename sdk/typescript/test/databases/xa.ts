/** XA branches on MariaDB, and what the node does with those that the application leaves. */

import assert from "node:assert/strict";
import { beforeEach, describe, test } from "node:test";
import { MysqlResource, Refused } from "verdict-client";
import { execute, waitFor } from "../servers.js";
import { LIMIT, client, column, mysqlPool, shop, shopUrl } from "./shared.js";

const items = () => column(shopUrl, "SELECT name FROM item ORDER BY name");

async function insert(name: string) {
  const transaction = client.transaction();
  const session = await shop.enlist(transaction);
  await session.query("INSERT INTO item VALUES (?)", [name]);
  return { transaction, session };
}

describe("XA", LIMIT, () => {
  beforeEach(() => execute(shopUrl, "DELETE FROM item"));

  for (const fault of ["closes its session", "hangs", "commits without a report"]) {
    test(`the node finishes the branch of an application that ${fault}`, async (context) => {
      const { transaction, session } = await insert("a");
      const settle = session.settle.bind(session);
      context.after(session.release.bind(session));
      session.settle = async (outcome) => void (fault.startsWith("commits") && (await settle(outcome)));
      if (fault === "hangs") session.release = () => undefined;
      assert.equal((await transaction.commit()).committed, true);
      await waitFor("the transaction has ended", async () => (await client.get(transaction.xid)).state === "ENDED", 60);
      const { branches } = await client.get(transaction.xid);
      assert.deepEqual(branches.filter(({ settlement }) => settlement !== "DONE"), [], "no heuristic outcome");
      assert.deepEqual([await items(), await execute(shopUrl, "XA RECOVER")], [["a"], []]);
    });
  }

  test("the node finds and rolls back a prepared branch that was never reported", async () => {
    const { transaction, session } = await insert("a");
    assert.equal((await session.prepare()).vote, "PREPARED");
    session.release();
    assert.deepEqual(await column(shopUrl, "XA RECOVER"), ["1448232020"]);
    await client.rollback(transaction.xid);
    await waitFor("nothing is prepared", async () => (await execute(shopUrl, "XA RECOVER")).length === 0, 60);
    assert.deepEqual(await items(), []);
  });

  test("a lost session and the victim of a deadlock refuse, and may try again", async () => {
    const lost = await insert("lost");
    await execute(shopUrl, `KILL ${lost.session.connection.threadId}`);
    const both = [await insert("0"), await insert("1")];
    await Promise.allSettled(both.map(({ session }, own) => session.query("INSERT INTO item VALUES (?)", [`${1 - own}`])));
    const decisions = await Promise.all([lost, ...both].map(({ transaction }) => transaction.commit()));
    const seen = decisions.map(({ outcome, retryable }) => `${outcome} ${retryable}`).sort();
    assert.deepEqual([seen, await items()], [["ABORTED true", "ABORTED true", "COMMITTED false"], ["0", "1"]]);
  });

  test("a rollback and a read-only branch write nothing", async () => {
    await (await insert("a")).transaction.rollback();
    await client.atomic(async (transaction) => {
      const session = await shop.enlist(transaction, { readOnly: true });
      await assert.rejects(session.query("INSERT INTO item VALUES ('b')"), /READ ONLY/);
    });
    assert.deepEqual(await items(), []);
  });

  test("open refuses what could lose a branch", async (context) => {
    const pool = mysqlPool(shopUrl);
    await assert.rejects(MysqlResource.open(client, "unknown", pool), Refused);
    await assert.rejects(MysqlResource.open(client, "r".repeat(61), pool), /longer than 60/);
    await assert.rejects(MysqlResource.open(client, "shop", mysqlPool(shopUrl.replace(/shop$/, ""))), /names no database/);
    context.after(() => pool.query("SET GLOBAL innodb_flush_log_at_trx_commit = 1"));
    await pool.query("SET GLOBAL innodb_flush_log_at_trx_commit = 2");
    await assert.rejects(MysqlResource.open(client, "shop", pool), /innodb_flush_log_at_trx_commit is 2/);
  });
});

test("the driver's error for DDL and TRUNCATE has the cause and the remedy", LIMIT, async () => {
  for (const statement of ["TRUNCATE item", "CREATE TABLE late (id int)"]) {
    const expected = { code: "ER_XAER_RMFAIL", errno: 1399, sql: statement, message: /^XAER_RMFAIL.*such as DDL.*outside the transaction/ };
    await assert.rejects(client.atomic(async (order) => (await shop.enlist(order)).query(statement)), expected);
  }
});
