/** The options of `ExternalStep`, and the references of web steps. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import { type TestContext, after, test } from "node:test";
import Database from "better-sqlite3";
import { Client, DoNotRetry, type ExternalOptions, ExternalStep, Participants } from "verdict-client";
import { startNode } from "verdict-client/testing";
import { Servers, VERDICT, waitFor } from "./servers.js";

const HOUR_MS = 3_600_000;
const LOST = { message: "lost" };
const EXPIRED = { message: /^VERDICT_PARK: .* has expired: resolve the step by hand, or raise/ };
const CALL = {
  stamp: { cluster: Buffer.alloc(16, 7), incarnation: 1, term: 1, horizonMs: 0 },
  branch: { xid: "0190a3c2-7b1e-7000-8a4f-2d9c6e5b7f10", number: 2 }, resource: "payments", payload: Buffer.from("850"),
  voteTimeoutMs: 0, fence: false, step: { results: [], retriable: false, byHand: false },
};

const files = new Servers();
after(() => files.stop());

function setUp(t: TestContext) {
  const db = new Database(`${files.folder}/${t.name}.db`);
  t.after(() => db.close());
  const sent: string[] = [];
  const provider: { error?: Error } = { error: new Error("lost") };
  const send = async (what: string) => {
    sent.push(what);
    if (provider.error) throw provider.error;
    return "receipt";
  };
  const call = () => send("call");
  const open = (options?: ExternalOptions) => ExternalStep.open(db, { call, undo: (_step, _key, result) => send(`undo ${result}`) }, options);
  return { db, sent, provider, send, open, withoutUndo: (options?: ExternalOptions) => ExternalStep.open(db, { call, undo: null }, options) };
}

function clock(t: TestContext) {
  let now = Date.now();
  t.mock.method(Date, "now", () => now);
  return (hours: number) => (now += hours * HOUR_MS);
}

void test("a step that never connected is not called", async (t) => {
  const { open, send, sent } = setUp(t);
  const step = await open({ connect: () => send("connect") });
  await assert.rejects(step.prepare(CALL), LOST);
  await step.rollback(CALL);
  assert.deepEqual([(await step.prepare(CALL)).vote, sent], ["REFUSED", ["connect"]]);
});

void test("connect runs only before the intention", async (t) => {
  const { open, sent } = setUp(t);
  const step = await open({ connect: () => sent.push("connect") });
  for (const name of ["prepare", "prepare", "rollback"] as const) await assert.rejects(step[name](CALL), LOST);
  assert.deepEqual(sent, ["connect", "call", "call", "call"]);
});

void test("without an undo, an abort bars even a request that has begun", async (t) => {
  const { withoutUndo, sent } = setUp(t);
  const warnings = t.mock.method(process, "emitWarning", () => undefined);
  const other = await withoutUndo();
  const step = await withoutUndo({ connect: () => other.prepare(CALL).catch(() => other.rollback(CALL)) });
  assert.deepEqual([(await step.prepare(CALL)).vote, sent], ["REFUSED", ["call"]]);
  assert.match(String(warnings.mock.calls[0]?.arguments[0]), /may have happened/);
});

void test("a safe undo needs no answer", async (t) => {
  const { open, sent, provider } = setUp(t);
  const step = await open({ safeUndo: true });
  for (const name of ["prepare", "rollback"] as const) await assert.rejects(step[name](CALL), LOST);
  delete provider.error;
  for (const name of ["prepare", "rollback", "rollback"] as const) await step[name](CALL);
  assert.deepEqual(sent, ["call", "undo undefined", "undo undefined"]);
});

void test("a pivot needs its answer", async (t) => {
  const { withoutUndo, send, sent } = setUp(t);
  const step = await withoutUndo({ safeUndo: true, connect: () => send("connect") });
  for (const fence of [false, true]) await assert.rejects(step.commitOnePhase({ ...CALL, fence }), LOST);
  assert.deepEqual(sent, ["call", "call"]);
});

void test("an expired key is not sent, and that of an undo lives from its first attempt", async (t) => {
  const [{ open, sent, provider, db }, pass] = [setUp(t), clock(t)];
  await assert.rejects((await open()).prepare(CALL), LOST);
  pass(23.1);
  for (const name of ["prepare", "rollback"] as const) await assert.rejects((await open())[name](CALL), EXPIRED);
  delete provider.error;
  await (await open({ keyLifetimeMs: 24 * HOUR_MS })).prepare(CALL);
  assert.equal(db.prepare("SELECT * FROM verdict_branch").all().length, 2);
  provider.error = new Error("lost");
  for (const error of [LOST, LOST, EXPIRED]) {
    pass(22);
    await assert.rejects((await open()).rollback(CALL), error);
  }
  assert.deepEqual(sent, ["call", "call", "undo receipt", "undo receipt"]);
});

void test("an intention without a time counts from its next attempt", async (t) => {
  const [{ open, db }, pass] = [setUp(t), clock(t)];
  for (const error of [LOST, LOST, EXPIRED]) {
    await assert.rejects((await open()).prepare(CALL), error);
    db.exec("UPDATE verdict_branch SET result = x'3a00' WHERE number = 0x80000002");
    pass(24);
  }
});

void test("attempts start anew after parking", async (t) => {
  const step = await setUp(t).open({ attempts: 2, safeUndo: true });
  for (const name of ["prepare", "prepare", "rollback"] as const) {
    await assert.rejects(step[name](CALL), LOST);
    const how = name === "prepare" ? "_UNTIL_ABORT" : "";
    await assert.rejects(step[name](CALL), { message: `VERDICT_PARK${how}: attempt 2 was the last: lost` });
  }
});

void test("do not retry", async (t) => {
  const { open, provider } = setUp(t);
  const step = await open({ safeUndo: true, undoEarlierWhenParked: true });
  provider.error = new DoNotRetry("closed");
  await assert.rejects(step.prepare(CALL), { message: "VERDICT_PARK_UNTIL_ABORT: closed" });
  await assert.rejects(step.rollback(CALL), { message: "VERDICT_PARK_AND_UNDO_EARLIER: closed" });
});

void test("a step without an undo is not shown as undone", async (t) => {
  const step = await ExternalStep.open(setUp(t).db, { call: () => "sent", undo: null });
  const node = await startNode({ binary: VERDICT, resources: { mail: "stream", approval: "signal" } });
  const participants = new Participants(node.client, { mail: step });
  t.after(() => participants.stop().finally(node.stop));
  await participants.attach();
  const saga = node.client.saga();
  saga.step("mail", 1);
  saga.step("approval", 2);
  const handle = await saga.start();
  await waitFor("the mail is sent", async () => (await handle.details())[1]?.run);
  await handle.cancel("too late");
  await waitFor("it is shown", async () => JSON.stringify(await handle.details()).includes("has no undo"));
});

void test("with a node, only the SDK parks a step", async (t) => {
  const { open, provider, sent } = setUp(t);
  const node = await startNode({ binary: VERDICT, resources: { payments: "stream" } });
  const participants = new Participants(node.client, { payments: await open() }, { onError: () => undefined });
  t.after(() => participants.stop().finally(node.stop));
  await participants.attach();
  provider.error = new Error("VERDICT_PARK: quoted");
  const saga = node.client.saga();
  saga.step("payments", 850);
  const handle = await saga.start();
  await waitFor("it is repeated", () => sent.length > 2);
  provider.error = new DoNotRetry("closed");
  await waitFor("it is parked", async () => (await handle.details())[0]?.run?.lastError.startsWith("parked: closed"));
});

void test("with a node, references fill in payloads", async (t) => {
  const [bodies, servers] = [[] as unknown[], new Servers()];
  const service = createServer((request, reply) => void text(request).then((body) => reply.end(`{"id":${bodies.push(JSON.parse(body))}}`)));
  t.after(() => servers.stop().finally(() => service.close()));
  await once(service.listen(0, "127.0.0.1"), "listening");
  const url = `http://127.0.0.1:${(service.address() as AddressInfo).port}/`;
  const client = new Client({ nodes: await servers.startCluster({}, `web.pay = { action = "${url}", undo = "${url}" }`) });
  t.after(() => client.close());
  const [saga, literal] = [client.saga(), { text: { $result: "1/id" } }];
  saga.step("pay", {});
  saga.step("pay", literal, { references: {} });
  saga.pivot("pay", {}, { references: { charge: "1/id" } });
  saga.retriable("pay", {}, { references: { charge: "3/id" } });
  await saga.runOrThrow();
  assert.deepEqual(bodies, [{}, literal, { charge: 1 }, { charge: 3 }]);
});
