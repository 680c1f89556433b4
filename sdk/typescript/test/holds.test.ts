/** Which holds and probes a client sends, to nodes that reply as the test says. */

import assert from "node:assert/strict";
import { execFileSync, spawn, spawnSync } from "node:child_process";
import { cpSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import * as grpc from "@grpc/grpc-js";
import { Client, type ConnectionOptions, type LocalBranch } from "verdict-client";
import { service, xidText } from "#internal/rpc/api.js";
import { VERDICT, waitFor } from "./servers.js";

type Handler = grpc.handleUnaryCall<{ xid: Buffer; xids: Buffer[] }, object>;
const local: LocalBranch = { prepare: () => Promise.resolve({ vote: "PREPARED" }), settle: () => Promise.resolve("DONE") };

async function startNode(t: TestContext, credentials = grpc.ServerCredentials.createInsecure()) {
  const node = { address: "", health: "serving", headers: new grpc.Metadata(), holds: [] as string[][], token: "", commits: 0, probes: 0 };
  const hold: Handler = (call, reply) => {
    node.holds.push(call.request.xids.map(xidText));
    node.token = call.metadata.get("authorization").join();
    call.sendMetadata(node.headers);
    reply(null, {});
  };
  const commit: Handler = (call, reply) => {
    node.commits += 1;
    if (node.health !== "serving") return;
    call.sendMetadata(node.headers);
    reply(null, { xid: call.request.xid, state: "ENDED", outcome: "COMMITTED" });
  };
  const clusterStatus: Handler = (_call, reply) => {
    node.probes += 1;
    if (node.health !== "silent") reply(null, { notServing: node.health === "serving" ? "" : "its disk hangs" });
  };
  const server = new grpc.Server();
  for (const name of ["Holds", "Transactions", "Operator"]) server.addService(service(name), { hold, commit, clusterStatus });
  const port = await new Promise<number>((resolve) => server.bindAsync("127.0.0.1:0", credentials, (_error, bound) => resolve(bound)));
  t.after(() => server.forceShutdown());
  node.address = `127.0.0.1:${port}`;
  return node;
}

function connect(t: TestContext, address: string, options: ConnectionOptions = {}): Client {
  const client = new Client({ nodes: [address], ...options });
  t.after(() => client.close());
  return client;
}

function newFolder(t: TestContext): string {
  const folder = mkdtempSync("build/holds-");
  t.after(() => rmSync(folder, { recursive: true }));
  return folder;
}

test("quick commits cause no hold and no probe", async (t) => {
  const node = await startNode(t);
  const client = connect(t, node.address);
  // On an overloaded machine, a round may not be quick.
  await waitFor("a round is without them", async () => {
    [node.holds, node.probes] = [[], 0];
    for (const by = performance.now() + 600; performance.now() < by; ) {
      await client.atomic((order) => order.driveLocally(order.add("bank", ""), local));
    }
    await sleep(700);
    return node.holds.length + node.probes === 0;
  });
});

test("all members get the xids that were handed out, with TLS and the token", async (t) => {
  const folder = `${newFolder(t)}/shop`;
  execFileSync(VERDICT, ["init", "--cluster", "shop", "--nodes", "127.0.0.1:1", "--out", folder]);
  execFileSync(VERDICT, ["certs", "create", "client", "till", "--folder", folder]);
  const read = (file: string) => readFileSync(`${folder}/${file}`);
  const pair = { cert_chain: read("node-1/node.pem"), private_key: read("node-1/node.key") };
  const credentials = grpc.ServerCredentials.createSsl(read("ca.pem"), [pair], true);
  const [seed, member] = [await startNode(t, credentials), await startNode(t, credentials)];
  seed.headers.set("verdict-members", member.address.replace("127.0.0.1", "localhost"));
  const tls = { ca: `${folder}/ca.pem`, cert: `${folder}/till.pem`, key: `${folder}/till.key`, serverName: "nodes.shop" };
  const client = connect(t, seed.address, { tls, token: "abc" });
  const [unread, ...orders] = Array.from({ length: 5001 }, () => client.transaction());
  for (const order of orders) order.callContext();
  await waitFor("all are held", () => new Set(member.holds.flat()).size === orders.length);
  assert.deepEqual([Math.max(...member.holds.map(({ length }) => length)), member.token], [4096, "Bearer abc"]);
  assert.ok(!member.holds.flat().includes(unread!.xid));
});

test("the thread starts although the event loop is blocked", async (t) => {
  const node = await startNode(t);
  const program = `new (await import("verdict-client")).Client({ nodes: ["${node.address}"] }).transaction().callContext();
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 60_000);`;
  const child = spawn(process.execPath, ["--input-type=module", "-e", program]);
  t.after(() => child.kill("SIGKILL"));
  await waitFor("a hold arrives", () => node.holds.length > 0);
  const madeAt = parseInt(node.holds[0]![0]!.replace("-", ""), 16);
  t.diagnostic(`the first hold came after ${Date.now() - madeAt} ms`);
});

test("a dropped handle is no longer held", async (t) => {
  setFlagsFromString("--expose-gc");
  const collect = runInNewContext("gc") as () => void;
  const node = await startNode(t);
  const client = connect(t, node.address);
  const orders = [client.transaction(), client.transaction()];
  orders.forEach((order) => order.driveLocally(order.add("bank", ""), local));
  await waitFor("both are held", () => node.holds.at(-1)?.length === 2);
  orders.length = 1;
  await waitFor("one is held", () => {
    collect();
    return node.holds.at(-1)?.join() === orders[0]?.xid;
  });
});

test("if the thread's program fails, the client warns once and does not mark", async (t) => {
  const [cwd, { address }] = [newFolder(t), await startNode(t)];
  cpSync("dist", `${cwd}/dist`, { recursive: true });
  const embedded = `${cwd}/dist/core/embedded.js`;
  writeFileSync(embedded, readFileSync(embedded, "utf8").replace('HOLD_WORKER = "', "$&throw new Error('broken');"));
  const program = `const client = new (await import("./dist/index.js")).Client({ nodes: ["${address}"] });
    while (client.transaction().xid.includes("-7fd1-b01")) await new Promise((resolve) => setTimeout(resolve, 10));
    client.transaction();`;
  const { status, stderr } = spawnSync(process.execPath, ["--input-type=module", "-e", program], { cwd, timeout: 60_000 });
  assert.deepEqual([status, stderr.toString().match(/VERDICT_NO_HOLDS/g)?.length], [0, 1]);
});

for (const health of ["silent", "not serving"]) {
  test(`a leader that is ${health} is left, and gets no calls until a probe succeeds`, { timeout: 40_000 }, async (t) => {
    const [leader, follower] = [await startNode(t), await startNode(t)];
    leader.headers.set("verdict-members", follower.address);
    follower.headers.set("verdict-leader-address", leader.address);
    const client = connect(t, leader.address);
    const commit = () => client.atomic(() => undefined, { voteTimeoutMs: 60_000 });
    await commit();
    leader.health = health;
    await Promise.all(Array.from({ length: 20 }, commit));
    const { commits, probes } = leader;
    assert.ok(probes < 10);
    await waitFor("it is probed again", () => commit().then(() => leader.probes > probes));
    assert.equal(leader.commits, commits);
    leader.health = "serving";
    await waitFor("it gets calls again", () => commit().then(() => leader.commits > commits));
  });
}
