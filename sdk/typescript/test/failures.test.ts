/** Applications and leaders that die, freeze or are slow, with default settings. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { type TestContext, after, test } from "node:test";
import { fileURLToPath } from "node:url";
import { Client, type Participant, Participants } from "verdict-client";
import type { Caller } from "#internal/rpc/call.js";
import { Servers, execute, waitFor } from "./servers.js";

const servers = new Servers();
after(() => servers.stop());
const [[bank = ""], [shop = ""]] = await Promise.all([servers.startPostgres(["bank"]), servers.startMariadb(["shop"])]);
for (const url of [bank, shop]) await execute(url, "CREATE TABLE sale (name varchar(50))");
const nodes = await servers.startCluster({ bank, shop, rooms: "stream" });

async function startStalling(t: TestContext, stall: string) {
  const child = spawn(process.execPath, [fileURLToPath(new URL("stalling.js", import.meta.url)), nodes.join(), bank, shop, stall]);
  t.after(() => child.kill("SIGKILL"));
  let text = "";
  for (const stream of [child.stdout, child.stderr]) stream.on("data", (data: Buffer) => (text += data.toString()));
  const output = once(child, "close").then(() => text);
  await waitFor("the application has prepared", () => text, 60);
  assert.match(text, /^prepared/);
  return { child, output };
}

async function salesOnceUnlocked(t: TestContext, name: string): Promise<number[]> {
  const started = performance.now();
  const prepared = () => Promise.all([execute(bank, "SELECT gid FROM pg_prepared_xacts"), execute(shop, "XA RECOVER")]);
  await waitFor("no branch is prepared", async () => (await prepared()).flat().length === 0, 40);
  t.diagnostic(`no locks after ${Math.round(performance.now() - started)} ms`);
  return Promise.all([bank, shop].map(async (url) => (await execute(url, `SELECT 1 FROM sale WHERE name = '${name}'`)).length));
}

test("a slow PREPARE commits although the event loop is blocked", async (t) => {
  const stall = process.env.VERDICT_TEST_FULL ? "30000" : "4000";
  const { output } = await startStalling(t, stall);
  assert.equal(await output, "prepared\nCOMMITTED  false\n");
  assert.deepEqual(await salesOnceUnlocked(t, stall), [2, 1]);
});

test("a killed application loses its locks", async (t) => {
  await startStalling(t, "SIGKILL");
  assert.deepEqual(await salesOnceUnlocked(t, "SIGKILL"), [0, 0]);
});

test("a frozen application loses its locks, and gets a retryable abort without a warning", async (t) => {
  const { child, output } = await startStalling(t, "SIGSTOP");
  await salesOnceUnlocked(t, "SIGSTOP");
  child.kill("SIGCONT");
  assert.equal(await output, "prepared\nABORTED PRESUMED true\n");
  assert.deepEqual(await salesOnceUnlocked(t, "SIGSTOP"), [0, 0]);
});

test("commits, sagas, waits, watches and participants leave a frozen leader", async (t) => {
  const connect = async (addresses: string[]) => {
    const client = new Client({ nodes: addresses });
    t.after(() => client.close());
    await client.transaction().rollback();
    return client;
  };
  const leader = ((await connect(nodes)) as unknown as { caller: Caller }).caller.routes.pick();
  // Each has to notice the silence by itself.
  const atLeader = () => connect([leader]);
  const [commits, sagas, waits, watches, serves] = await Promise.all([atLeader(), atLeader(), atLeader(), atLeader(), atLeader()]);
  const [arrivals, gate] = [new Set<string>(), new EventTarget()];
  const frozen = once(gate, "open");
  const rooms: Participant = {
    prepare: async ({ branch }) => {
      arrivals.add(branch.xid);
      await frozen;
      return { vote: "PREPARED" };
    },
    commit: () => Promise.resolve({ settlement: "DONE" }),
    rollback: () => Promise.resolve({ settlement: "DONE" }),
    commitOnePhase: () => Promise.resolve({ conclusion: "COMMITTED" }),
    recover: () => Promise.resolve([]),
  };
  const participants = new Participants(serves, { rooms });
  t.after(() => participants.stop());
  await participants.attach();
  const events = watches.watch({ outcome: "COMMITTED" })[Symbol.asyncIterator]();
  await events.next();
  const watch = async () => {
    for await (const { kind } of events) if (kind === "transition") break;
  };
  const commit = () => commits.atomic((order) => [order.add("rooms", "1"), order.add("rooms", "2")]);
  const saga = (client: Client) => {
    const trip = client.saga();
    for (const room of [1, 2]) trip.step("rooms", room);
    return trip;
  };
  const handle = await saga(waits).start();
  const running = Promise.all([commit(), saga(sagas).runOrThrow(), handle.wait(), watch()]);
  await waitFor("all have reached the participant", () => arrivals.size === 3);

  servers.signalNode(nodes.indexOf(leader) + 1, "SIGSTOP");
  const started = performance.now();
  gate.dispatchEvent(new Event("open"));
  await Promise.all([running, commit(), saga(sagas).runOrThrow()]);
  t.diagnostic(`all have ended after ${Math.round(performance.now() - started)} ms`);
  assert.equal((await handle.status()).decision?.committed, true);
});
