/** Clients and participants after a restore, with a scripted node. Also PostgreSQL that behaves like Aurora or Neon. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { after, test } from "node:test";
import { promisify } from "node:util";
import * as grpc from "@grpc/grpc-js";
import { loadFileDescriptorSetFromBuffer } from "@grpc/proto-loader";
import Database from "better-sqlite3";
import mysql from "mysql2/promise";
import pg from "pg";
import { Aborted, BranchTable, Client, type Decision, ExternalStep, PostgresResource } from "verdict-client";
import { bornMs, xidText } from "#internal/rpc/api.js";
import { XidClock } from "#internal/rpc/dating.js";
import { errorWith } from "./error-details.js";
import { Servers, execute, freePort, waitFor } from "./servers.js";

const api = loadFileDescriptorSetFromBuffer(readFileSync("verdict.binpb"), { enums: String });
const servers = new Servers();
const closing: (() => unknown)[] = [() => servers.stop()];
after(async () => {
  for (const close of closing.reverse()) await close();
});
const [bank = "", aurora = ""] = await servers.startPostgres(["bank", "aurora"]);
const [shop = ""] = await servers.startMariadb(["shop"]);
await execute(aurora, readFileSync("../python/tests/aurora.sql", "utf8"));
const never = () => assert.fail("the service's code was called");

function pool(connectionString: string, options?: string) {
  const made = new pg.Pool({ connectionString, options }).on("error", () => undefined);
  closing.push(() => made.end());
  return made;
}

interface Request {
  xid: Buffer;
  branches?: { vote: string; payload: Buffer }[];
}

type NodeError = "interrupted" | "frozen";
/** In ErrorDetail.Code. */
const INTERRUPTED = 8;

/** The node commits whatever is not frozen. The next calls fail with `errors`, which all have one text. */
async function startNode(...otherNodes: string[]) {
  const frozenBefore = Date.now() + 290_000;
  const header = `${frozenBefore},${frozenBefore}`;
  const node = { frozenBefore, header, sendsHeadersFirst: false, errors: [] as NodeError[], requests: [] as Request[] };
  const answer: grpc.handleUnaryCall<Request, object> = (call, reply) => {
    const [{ xid }, metadata] = [call.request, new grpc.Metadata()];
    node.requests.push(call.request);
    metadata.set("verdict-xid-date", node.header);
    const failure = node.errors.shift() ?? (bornMs(xidText(xid)) < node.frozenBefore ? "frozen" : undefined);
    if (!failure || node.sendsHeadersFirst) call.sendMetadata(metadata);
    if (!failure) return reply(null, { xid, state: "ENDED", outcome: "COMMITTED" });
    const error = errorWith(grpc.status.UNAVAILABLE, INTERRUPTED, "", { frozen: failure === "frozen" });
    if (!node.sendsHeadersFirst) error.metadata?.merge(metadata);
    reply({ ...error, details: "FROZEN: restored" });
  };
  const clusterStatus: grpc.handleUnaryCall<object, object> = (_call, reply) => reply(null, { cluster: Buffer.alloc(16, 7) });
  const server = new grpc.Server();
  const methods = { begin: answer, enlist: answer, commit: answer, rollback: answer, runSaga: answer };
  server.addService(api["verdict.v1.Transactions"] as grpc.ServiceDefinition, methods);
  server.addService(api["verdict.v1.Operator"] as grpc.ServiceDefinition, { clusterStatus });
  const checkDatabase: grpc.handleUnaryCall<object, object> = (_call, reply) => reply(null, {});
  server.addService(api["verdict.v1.Databases"] as grpc.ServiceDefinition, { checkDatabase });
  const port = await promisify(server.bindAsync.bind(server))("127.0.0.1:0", grpc.ServerCredentials.createInsecure());
  const client = new Client({ nodes: [...otherNodes, `127.0.0.1:${port}`] });
  closing.push(() => server.forceShutdown(), () => client.close());
  return { node, client };
}

function assertNotRun(decision?: Decision) {
  assert.deepEqual([decision?.outcome, decision?.code, decision?.retryable], ["ABORTED", "FROZEN", true]);
}

for (const [kind, url] of [["postgres", bank], ["mysql", shop], ["sqlite", ""]] as const) {
  test(`records are listed from ${kind}`, async () => {
    const [file, shopPool] = [new Database(join(servers.folder, `${kind}.db`)), mysql.createPool(shop)];
    closing.push(() => file.close(), () => shopPool.end());
    const database = { postgres: pool(bank), mysql: shopPool, sqlite: file }[kind] as pg.Pool;
    const run = async (sql: string) => (url ? execute(url, sql) : file.exec(sql));
    for (const vector of JSON.parse(readFileSync("../vectors.json", "utf8")).record_listings) {
      const isTable = vector.participant === "branch table";
      const participant = await (isTable
        ? BranchTable.open(database, { run: never, undo: never })
        : ExternalStep.open(database, { call: never, undo: never }));
      const list = (payload: string, incarnation = 2) => participant.commitOnePhase({
        stamp: { cluster: Buffer.alloc(16, 7), incarnation, term: 1, horizonMs: 0 }, resource: "steps", fence: true, step: null,
        branch: { xid: "00000000-0000-7000-8000-000000000000", number: 1 }, payload: Buffer.from(payload, "hex"),
      });
      const fill = async (rows: [string, number, number][]) => {
        const prefix = kind === "postgres" ? "'\\x" : "X'";
        const values = rows.map(([xid, number, state]) => `(${prefix}${xid.replaceAll("-", "")}', ${number}, ${state}, '', 0)`);
        await run(`INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms) VALUES ${values.reverse().join()}`);
      };
      await run(`DELETE FROM verdict_branch; UPDATE verdict_${url ? "horizon" : "stamp"} SET horizon_ms = ${vector.horizon_ms}`);
      await fill(vector.rows);
      // These rows are not listed. After them, the first read ends between a step's record and the intentions.
      const padding = "019b2dcd-7c7a-7000-8000-000000000000";
      if (!isTable) await fill(Array.from({ length: 1999 }, (_, index) => [padding, 0xff00_0000 + index, 6]));
      for (const { payload, result } of vector.pages) {
        assert.deepEqual(await list(payload), { conclusion: "COMMITTED", result: Buffer.from(result, "hex") });
      }
      for (const bad of ["", "00".repeat(23), `${"00".repeat(20)}07d1`]) await assert.rejects(list(bad), /a request for records/);
      await assert.rejects(list("00".repeat(22), 1), /was restored/);
    }
  });
}

test("the date advances at half speed until the clock passes it", ({ mock }) => {
  let now = 0;
  for (const owner of [Date, performance]) mock.method(owner, "now", () => now);
  const [clock, metadata] = [new XidClock(), new grpc.Metadata()];
  const read = (at: number, header = "") => {
    now = at;
    metadata.set("verdict-xid-date", header);
    clock.learn(metadata);
    return clock.nowMs();
  };
  assert.deepEqual([read(1000, "5000,9000"), read(3001), read(3001, "5000,8000")], [9000, 10_000, 8000]);
  for (const bad of ["9", "1,2,3", "1,-2", "x,9000", "1,9e9", `1,${"9".repeat(15)}`]) assert.equal(read(3001, bad), 8000);
  assert.equal(read(20_000), 20_000);
});

test("begin starts over, but only once", async () => {
  const { node, client } = await startNode();
  const { header } = node;
  node.header = `${node.frozenBefore},1`;
  await assert.rejects(client.beginOnce("order"), Aborted);
  Object.assign(node, { header, sendsHeadersFirst: true });
  const xid = await client.atomic((transaction) => transaction.xid, { timeoutMs: 1000 });
  assert.deepEqual(node.requests.map((each) => xidText(each.xid) === xid), [false, false, false, true, true]);
  assert.ok(bornMs((await startNode()).client.saga().xid) <= Date.now());
});

test("a saga starts over, but work without a key keeps an xid that was read", async () => {
  const { node, client } = await startNode();
  const [run, started, enlisting] = [client.saga(), client.saga(), client.transaction()];
  const unread = client.saga();
  assert.ok([run, started, enlisting].every(({ xid }) => bornMs(xid) < node.frozenBefore));
  await client.saga("order", { timeLimitMs: 7_200_000 }).runOrThrow();
  assertNotRun((await run.run()).decision);
  await assert.rejects(started.start(), /run it again/);
  await assert.rejects(enlisting.enlist("seats", ""), Aborted);
  assertNotRun(await enlisting.commit());
  await unread.runOrThrow();
  assert.equal(node.requests.length, 7);
});

test("a refused connection is no attempt", async ({ mock }) => {
  const closed = `127.0.0.1:${await freePort()}`;
  mock.method(Math, "random", () => 0);
  const { client } = await startNode(closed);
  assertNotRun(await client.transaction().rollback());
});

test("an xid from after the loss has not run despite a silent node", async () => {
  const { node, client } = await startNode();
  node.header = `${node.frozenBefore},${node.frozenBefore + 60_000}`;
  node.errors = ["interrupted"];
  assertNotRun(await client.transaction().commit());
});

test("the text of an error does not freeze an xid", async () => {
  const { node, client } = await startNode();
  node.frozenBefore = 0;
  node.errors = ["interrupted"];
  assert.ok((await client.transaction().commit()).committed);
  assert.equal(node.requests.length, 2);
});

test("work that may have run is repeated", async () => {
  const { node, client } = await startNode();
  const [lost, called, enlisted, unoffered] = [client.transaction(), client.transaction(), client.transaction(), client.transaction()];
  node.frozenBefore = 0;
  assert.notEqual(lost.xid, unoffered.xid, "an xid that was read is not replaced");
  called.callContext();
  await enlisted.enlist("seats", "");
  for (const transaction of [client.transaction(), lost, called, enlisted, unoffered]) {
    node.errors = transaction === lost ? ["interrupted", "frozen"] : ["frozen"];
    if (transaction === unoffered) node.header = "";
    assert.ok((await transaction.commit()).committed);
  }
});

test("a frozen commit rolls its branch in Aurora back, and is never sent again", async () => {
  const { node, client } = await startNode();
  const transaction = client.transaction();
  const session = await new PostgresResource(client, "aurora", pool(aurora)).enlist(transaction);
  await session.query("CREATE TABLE item ()");
  assertNotRun(await transaction.commit());
  assert.deepEqual(await execute(aurora, "SELECT 1 FROM pg_prepared_xacts UNION SELECT 1 FROM pg_class WHERE relname = 'item'"), []);
  node.frozenBefore = 0;
  assertNotRun(await transaction.commit());
  const sent = node.requests.flatMap(({ branches = [] }) => branches.map(({ vote, payload }) => `${vote} ${payload.toString()}`));
  assert.match(sent.join(), /^PREPARED \d+@-?\d+\/1$/);
});

test("durable storage replaces fsync and full_page_writes, but not synchronous_commit", async () => {
  const open = (url: string, options?: string) => BranchTable.open(pool(url, options), { run: never, undo: never });
  for (const name of ["fsync", "full_page_writes"]) {
    for (const sql of ["ALTER SYSTEM RESET ALL", `ALTER SYSTEM SET ${name} = off`, "SELECT pg_reload_conf()"]) await execute(bank, sql);
    await waitFor(`${name} is off`, async () => (await execute(bank, `SHOW ${name}`))[0]?.[name] === "off");
    await assert.rejects(open(bank), new RegExp(`${name} is off.*verdict.durable_storage`));
    await Promise.all([open(bank, "-cverdict.durable_storage=on"), open(bank, "-cneon.timeline_id=4b45"), open(aurora)]);
    await assert.rejects(open(aurora, "-csynchronous_commit=off"), /synchronous_commit is off/);
  }
});
