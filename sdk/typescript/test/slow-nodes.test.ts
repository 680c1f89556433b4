/** Calls and streams with nodes that answer no probe in time. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, createConnection, createServer } from "node:net";
import { type TestContext, describe, test } from "node:test";
import { promisify } from "node:util";
import * as grpc from "@grpc/grpc-js";
import { Client, Participants } from "verdict-client";
import { service } from "#internal/rpc/api.js";
import { errorWith } from "./error-details.js";
import { waitFor } from "./servers.js";

const SLOW_MS = 2500;
type Stream = grpc.ServerDuplexStream<object, object>;

/** Starts a mock node behind a proxy that delays all that it sends, also its replies to pings. */
async function startNode(t: TestContext, delayMs: number, methods: grpc.UntypedServiceImplementation): Promise<string> {
  const server = new grpc.Server();
  for (const name of ["Transactions", "Branches", "Holds"]) server.addService(service(name), methods);
  server.addService(service("Operator"), { clusterStatus: methods.clusterStatus ?? (() => undefined) });
  const port = await promisify(server.bindAsync.bind(server))("127.0.0.1:0", grpc.ServerCredentials.createInsecure());
  const proxy = createServer((client) => {
    const node = createConnection(port, "127.0.0.1");
    client.pipe(node).on("data", (data: Buffer) => setTimeout(() => client.write(data), delayMs).unref());
    for (const socket of [client, node]) socket.on("error", () => undefined).on("close", () => [client.destroy(), node.destroy()]);
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  t.after(() => {
    proxy.close();
    server.forceShutdown();
  });
  return `127.0.0.1:${(proxy.address() as AddressInfo).port}`;
}

function connect(t: TestContext, node: string, deadlineMs = 40_000): Client {
  const client = new Client({ nodes: [node], deadlineMs });
  t.after(() => client.close());
  return client;
}

const notLeader = (leader = "") => ({ ...errorWith(grpc.status.UNAVAILABLE, 1, leader), details: "this is no leader" });

/** Attaches through a follower. Returns the times of its redirects. */
async function attach(t: TestContext, delayMs: number, atLeader: (stream: Stream) => unknown): Promise<number[]> {
  const redirects: number[] = [];
  const leader = await startNode(t, delayMs, { attach: atLeader });
  const redirect = (stream: Stream) => [redirects.push(performance.now()), stream.emit("error", notLeader(leader))];
  const participants = new Participants(connect(t, await startNode(t, delayMs, { attach: redirect })), {});
  t.after(() => participants.stop());
  participants.attach().catch(() => undefined);
  return redirects;
}

describe("slow nodes", { concurrency: true }, () => {
  test("holds pause only for the node that asks", async (t) => {
    const counts = { overloaded: 0, idle: 0 };
    const start = (node: keyof typeof counts, pauseMs: number) => startNode(t, 0, {
      hold: (_: unknown, reply: grpc.sendUnaryData<object>) => [counts[node] += 1, reply(null, { pauseMs })],
    });
    const client = new Client({ nodes: [await start("overloaded", 4000), await start("idle", 0)] });
    t.after(() => client.close());
    assert.ok(client.transaction().xid);
    await waitFor("a pause", () => counts.idle > counts.overloaded + 5);
    const before = counts.overloaded;
    await waitFor("its end", () => counts.overloaded > before);
  });

  test("a call gets through", async (t) => {
    const get: grpc.handleUnaryCall<object, object> = ({ request }, reply) => reply(null, { ...request, state: "ACTIVE" });
    const client = connect(t, await startNode(t, SLOW_MS, { get }));
    assert.equal((await client.get(client.transaction().xid)).state, "ACTIVE");
  });

  test("a cluster that answers nothing gets few probes", async (t) => {
    let [tries, probes] = [0, 0];
    const start = () => startNode(t, 0, { get: () => ++tries, clusterStatus: () => ++probes });
    const client = new Client({ nodes: [await start(), await start(), await start()], deadlineMs: 15_000 });
    t.after(() => client.close());
    await assert.rejects(client.get("01900000-0000-7000-8000-000000000001"), { name: "Unknown" });
    assert.ok(probes > 0 && probes <= tries + 3, `${probes} probes for ${tries} attempts`);
  });

  test("a watch gets through", async (t) => {
    const node = await startNode(t, SLOW_MS, { watch: (stream: Stream) => stream.write({ index: 7, mark: {} }) });
    const events = connect(t, node).watch()[Symbol.asyncIterator]();
    assert.deepEqual((await events.next()).value, { kind: "mark", index: 7 });
    await events.return();
  });

  test("a timeout does not hide the last reply", async (t) => {
    let calls = 0;
    const get: grpc.handleUnaryCall<object, object> = (_, reply) => {
      if (++calls <= 3) reply(notLeader());
    };
    const client = connect(t, await startNode(t, 0, { get }), 8000);
    await assert.rejects(client.get(client.transaction().xid), { name: "Unknown", message: /this is no leader/ });
  });

  test("a participant stays attached", async (t) => {
    let longest = 0;
    await attach(t, SLOW_MS, (stream) => {
      let frames = 0;
      stream.write({ welcome: { heartbeatMs: 400 } });
      const timer = setInterval(() => stream.write({}), 400).unref();
      stream.on("data", () => (longest = Math.max(longest, ++frames))).on("cancelled", () => clearInterval(timer));
    });
    await waitFor("a stream outlasts a ping", () => longest > 12, 60);
  });

  test("a participant tries a silent leader and a follower in turn", async (t) => {
    let tries = 0;
    const redirects = await attach(t, 0, () => ++tries);
    await waitFor("the leader is tried", () => tries >= 7, 40);
    const [first = 0, second = 0, third = 0] = redirects.slice(-3);
    // The full time for a welcome is 4 s by now.
    assert.ok(Math.min(second - first, third - second) < 3000);
  });
});
