/** What the package refuses without being told to. */

import assert from "node:assert/strict";
import { join } from "node:path";
import { describe, test } from "node:test";
import * as grpc from "@grpc/grpc-js";
import Database from "better-sqlite3";
import { drizzle } from "drizzle-orm/node-postgres";
import mysql from "mysql2/promise";
import pg from "pg";
import {
  type AnyDatabase, BranchTable, Client, type Driver, ExternalStep, Inbox, MysqlResource, Outbox, Participants, PostgresResource,
} from "verdict-client";
import { eventOf } from "../messages.js";
import { execute } from "../servers.js";
import { LIMIT, bankUrl, client, column, createDatabase, mysqlPool, postgresPool, servers, shopUrl, stepCall } from "./shared.js";

const EVENT = { key: "k", payload: {} };
const ROWS = `SELECT (SELECT count(*) FROM verdict_inbox) + (SELECT count(*) FROM verdict_outbox)
  + (SELECT count(*) FROM verdict_inbox_key) + (SELECT count(*) FROM verdict_inbox_log)`;
/** It is no loopback address, but a connection to it stays on this machine. */
const NOT_LOOPBACK = "0.0.0.0";
const nothing = async () => undefined;

async function withOutbox(beside: string, name: string): Promise<string> {
  const url = await createDatabase(beside, name);
  servers.operate(url, "outbox", "init");
  return url;
}

async function assertNeedsTransaction(db: AnyDatabase): Promise<void> {
  const inbox = new Inbox("careless");
  const calls = [
    () => inbox.once(db as pg.Client, eventOf("k")), () => inbox.apply(db, eventOf("k"), "any", () => undefined),
    () => inbox.newer(db, "k", 1), () => inbox.advance(db, "log", 0, 1), () => new Outbox().add(db as pg.Client, "t", EVENT),
  ];
  for (const call of calls) await assert.rejects(async () => await call(), /no open transaction.*run BEGIN/);
}

/** A node that answers Get, and names a leader. */
async function startPointer(leader: string, onCall: () => void): Promise<{ server: grpc.Server; port: number }> {
  const [server, asIs] = [new grpc.Server(), (bytes: Buffer) => bytes];
  const get: grpc.handleUnaryCall<Buffer, Buffer> = (call, reply) => {
    onCall();
    call.sendMetadata(grpc.Metadata.fromHttp2Headers({ "verdict-leader-address": leader, "verdict-members": leader }));
    reply(null, call.request);
  };
  server.register("/verdict.v1.Transactions/Get", get, asIs, asIs, "unary");
  const port = await new Promise<number>((resolve) => {
    server.bindAsync("127.0.0.1:0", grpc.ServerCredentials.createInsecure(), (_error, bound) => resolve(bound));
  });
  return { server, port };
}

describe("defaults", LIMIT, () => {
  test("inbox and outbox need a transaction", async (context) => {
    const [postgresUrl, mysqlUrl] = [await withOutbox(bankUrl, "careless"), await withOutbox(shopUrl, "careless")];
    const file = join(servers.folder, "careless.db");
    servers.operate(file, "outbox", "init");
    const [postgres, maria, sqlite] = [new pg.Client(postgresUrl), await mysql.createConnection(mysqlUrl), new Database(file)];
    await postgres.connect();
    context.after(() => Promise.all([postgres.end(), maria.end(), sqlite.close()]));
    // It does not show whether it has a transaction.
    const own: Driver = {
      dialect: "postgres",
      run: (sql, values) => postgres.query(sql, values).then(({ rows, rowCount }) => ({ rows, changed: rowCount ?? 0 })),
    };
    for (const db of [postgres, drizzle(postgres), own, maria, sqlite]) await assertNeedsTransaction(db);
    assert.throws(() => new Inbox("careless").once(postgresPool(postgresUrl), eventOf("k")), /outside your transaction/);
    assert.deepEqual([await column(postgresUrl, ROWS), await column(mysqlUrl, ROWS), sqlite.prepare(ROWS).pluck().get()], [["0"], ["0"], 0]);

    const cases = [
      { db: own, url: postgresUrl, send: (sql: string) => postgres.query(sql) },
      { db: maria, url: mysqlUrl, send: (sql: string) => maria.query(sql) },
    ];
    for (const { db, url, send } of cases) {
      const [inbox, event] = [new Inbox("careful"), eventOf("k")];
      // Neither call may wait for its check, and then write after the ROLLBACK.
      const calls = [send("BEGIN"), inbox.once(db, event).then(nothing), new Outbox().add(db, "t", EVENT)];
      await Promise.all([...calls, send("ROLLBACK")]);
      assert.deepEqual(await column(url, ROWS), ["0"]);
      await send("BEGIN");
      assert.deepEqual([await inbox.once(db, event), await inbox.once(db, event)], [true, false]);
      await new Outbox().add(db, "t", EVENT);
      await send("COMMIT");
      assert.deepEqual(await column(url, ROWS), ["2"]);
    }
  });

  test("a caught error of a handler leaves nothing, and version 0 is parked", async (context) => {
    const [postgresUrl, mysqlUrl] = [await withOutbox(bankUrl, "caught"), await withOutbox(shopUrl, "caught")];
    const [postgres, maria] = [new pg.Client(postgresUrl), await mysql.createConnection(mysqlUrl)];
    await postgres.connect();
    context.after(() => Promise.all([postgres.end(), maria.end()]));
    for (const [db, url] of [[postgres, postgresUrl], [maria as unknown as pg.Client, mysqlUrl]] as const) {
      await db.query("CREATE TABLE debit (n int)");
      const fail = () => db.query("INSERT INTO debit VALUES (1)").then(() => Promise.reject(new RangeError("no")));
      for (const order of ["any", "arrival", "version"] as const) {
        const [inbox, event] = [new Inbox(order), eventOf("k", 1)];
        await db.query("BEGIN");
        await assert.rejects(inbox.apply(db, event, order, fail), RangeError);
        await db.query("COMMIT");
        await db.query("BEGIN");
        assert.equal(await inbox.apply(db, event, order, nothing), "now");
        assert.equal(await inbox.apply(db, eventOf("new", 0), "version", nothing), "parked");
        await db.query("COMMIT");
      }
      assert.deepEqual(await column(url, "SELECT n FROM debit"), []);
    }
  });

  test("a misplaced key is refused", async () => {
    await assert.rejects(client.atomic(nothing, "order 1" as never), /options must be an object/);
    await assert.rejects(client.atomic(nothing, { idempotencyKey: "order 1" } as never), /no option idempotencyKey, only .*key/);
    await assert.rejects(client.run(nothing, { key: "order 1" } as never), /no option key/);
    assert.throws(() => client.transaction(nothing as never), /not a function/);
    assert.throws(() => client.saga({ key: "order 1" } as never), /first argument/);
  });

  test("a resource ends no branch of another one in its table", async () => {
    const pools = [postgresPool(await createDatabase(bankUrl, "together")), mysqlPool(await createDatabase(shopUrl, "together"))];
    for (const database of [...pools, new Database(join(servers.folder, "together"))]) {
      const ended: string[] = [];
      const handler = { reserve() {}, confirm: () => void ended.push("confirm"), cancel: () => void ended.push("cancel") };
      const table = await BranchTable.open(database as pg.Pool, handler as never);
      const seat = { ...stepCall(), resource: "seats", step: null };
      await table.prepare(seat);
      await assert.rejects(table.commit({ ...seat, resource: "wallet" }), /belongs to seats/);
      await assert.rejects(table.rollback({ ...seat, resource: "wallet" }), /belongs to seats/);
      await table.commit(seat);
      assert.deepEqual(ended, ["confirm"]);
    }
  });

  test("an external step tells when it has no record to undo", async () => {
    const step = await ExternalStep.open(new Database(join(servers.folder, "journal")), { call: nothing, undo: nothing });
    const [known, unknown] = [stepCall(), stepCall()];
    await step.prepare(known);
    for (let repeat = 0; repeat < 2; repeat++) {
      assert.equal((await step.rollback(known)).reason, undefined);
      assert.equal((await step.rollback(unknown)).reason?.text, "VERDICT_NO_RECORD");
    }
  });

  test("a step's input and result are not in the text of PostgreSQL's statements", async () => {
    const url = await createDatabase(bankUrl, "unlogged");
    const table = await BranchTable.open(postgresPool(url), { run: async () => "tok_result", undo: nothing });
    await execute(url, `CREATE TABLE seen (query text);
      CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO seen VALUES (current_query()); RETURN NULL; END';
      CREATE TRIGGER see AFTER UPDATE ON verdict_branch FOR EACH ROW EXECUTE FUNCTION see()`);
    await table.prepare({ ...stepCall(), payload: Buffer.from('"tok_input"') });
    const seen = (await column(url, "SELECT query FROM seen")).join();
    assert.match(seen, /verdict_/);
    assert.doesNotMatch(seen, new RegExp(`tok_|${Buffer.from("tok_").toString("hex")}`));
  });

  test("false from reserve refuses the branch", async () => {
    const url = await createDatabase(bankUrl, "sold_out");
    await execute(url, "CREATE TABLE seat (number int)");
    const reserve = async (db: pg.Client) => (await db.query("INSERT INTO seat VALUES (7)")).rowCount === 0;
    const table = await BranchTable.open(postgresPool(url), { reserve: reserve as never, confirm: nothing, cancel: nothing });
    const reply = await table.prepare({ ...stepCall(), step: undefined } as never);
    assert.deepEqual([reply.vote, reply.reason?.sourceCode, await column(url, "SELECT 1 FROM seat")], ["REFUSED", "RETURNED_FALSE", []]);
  });

  test("a hung transfer is aborted by the cluster's timeout", async (context) => {
    const resources = { bank: await createDatabase(bankUrl, "hung"), shop: await createDatabase(shopUrl, "hung") };
    const create = "CREATE TABLE account (id int PRIMARY KEY, balance int); INSERT INTO account VALUES (1, 100)";
    for (const url of Object.values(resources)) await execute(url, create);
    const own = new Client({ nodes: await servers.startCluster(resources, '[timeouts]\ntransaction = "2s"') });
    context.after(() => own.close());
    const bank = new PostgresResource(own, "bank", postgresPool(resources.bank));
    const shop = await MysqlResource.open(own, "shop", mysqlPool(resources.shop));
    const hung = own.atomic(async (transfer) => {
      await (await bank.enlist(transfer)).query("UPDATE account SET balance = balance - 5 WHERE id = 1");
      await (await shop.enlist(transfer)).query("UPDATE account SET balance = balance + 5 WHERE id = 1");
      // This waits until the cluster has freed the rows.
      for (const url of Object.values(resources)) assert.deepEqual(await column(url, "SELECT balance FROM account FOR UPDATE"), ["100"]);
    });
    await assert.rejects(hung, { name: "Aborted", message: /timeouts\.transaction/ });
  });

  test("without TLS, no token goes beyond loopback", async (context) => {
    const nodes = ["localhost:7401", "127.8.0.1:7401", "[::1]:7401", "192.0.2.1:7401"];
    assert.throws(() => new Client({ nodes, token: "secret" }), /go to 192.0.2.1:7401 without TLS.*insecure: true/);
    await new Client({ nodes, token: "secret", insecure: true }).close();
    for (const insecure of [false, true]) {
      let hasCalledLeader = false;
      const leader = await startPointer("", () => (hasCalledLeader = true));
      const follower = await startPointer(`${NOT_LOOPBACK}:${leader.port}`, () => undefined);
      const own = new Client({ nodes: [`127.0.0.1:${follower.port}`], token: "secret", insecure });
      context.after(() => Promise.all([own.close(), leader.server.forceShutdown(), follower.server.forceShutdown()]));
      for (let calls = 0; calls < 2; calls++) await own.get(client.transaction().xid);
      assert.equal(hasCalledLeader, insecure);
    }
  });

  test("without TLS, no participant listens beyond loopback", async (context) => {
    // The port is taken, so that nothing ever listens there.
    const { server, port } = await startPointer("", () => undefined);
    context.after(() => server.forceShutdown());
    for (const insecure of [false, true]) {
      const participants = new Participants(new Client({ insecure }), {});
      await assert.rejects(participants.listen(`${NOT_LOOPBACK}:${port}`), insecure ? /EADDRINUSE/ : /without TLS.*insecure: true/);
      await participants.stop();
    }
  });
});
