/** How the client repeats calls, against nodes that reply as the test says. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { afterEach, test } from "node:test";
import * as grpc from "@grpc/grpc-js";
import { loadFileDescriptorSetFromBuffer } from "@grpc/proto-loader";
import { Client, Refused, Unknown } from "verdict-client";
import { errorWith } from "./error-details.js";

const api = loadFileDescriptorSetFromBuffer(readFileSync("verdict.binpb"), { enums: String });
const closing: (() => void)[] = [];

afterEach(() => {
  for (const close of closing.splice(0)) close();
});

type Call = grpc.ServerUnaryCall<{ xid: Buffer }, object>;
/** Replies to Transactions.Get: with an error, or with the status COMMITTED. */
type Get = (call: Call) => Partial<grpc.ServiceError> | undefined;

/** Starts a node. Returns its address, and how many calls it has got. */
async function startNode(get: Get): Promise<{ address: string; calls: number }> {
  const node = { address: "", calls: 0 };
  const server = new grpc.Server();
  server.addService(api["verdict.v1.Transactions"] as grpc.ServiceDefinition, {
    get: (call: Call, reply: grpc.sendUnaryData<object>) => {
      node.calls += 1;
      const error = get(call);
      reply(error ?? null, error ? null : { xid: call.request.xid, state: "ENDED", outcome: "COMMITTED" });
    },
  });
  const port = await new Promise((resolve, reject) => {
    const credentials = grpc.ServerCredentials.createInsecure();
    server.bindAsync("127.0.0.1:0", credentials, (error, bound) => (error ? reject(error) : resolve(bound)));
  });
  closing.push(() => server.forceShutdown());
  node.address = `127.0.0.1:${port}`;
  return node;
}

function connect(nodes: string[], options = {}): Client {
  const client = new Client({ nodes, deadlineMs: 1000, ...options });
  closing.push(() => void client.close());
  return client;
}

const XID = new Client({ nodes: ["127.0.0.1:1"] }).transaction().xid;

test("the client goes to the leader that a node names, and stays there", async () => {
  const leader = await startNode(() => undefined);
  const other = await startNode(() => errorWith(grpc.status.UNAVAILABLE, 1, leader.address));
  const client = connect([other.address]);
  for (let call = 0; call < 3; call++) assert.equal((await client.get(XID)).decision?.committed, true);
  assert.deepEqual([leader.calls, other.calls], [3, 1]);
});

test("a refusal is not repeated", async () => {
  const node = await startNode(() => errorWith(grpc.status.FAILED_PRECONDITION, 15));
  await assert.rejects(connect([node.address]).get(XID), (error) => error instanceof Refused && error.code === "FENCED");
  assert.equal(node.calls, 1);
});

test("an error without a detail is repeated until the deadline", async () => {
  let failures = 3;
  const node = await startNode(() => (failures-- > 0 ? { code: grpc.status.INTERNAL } : undefined));
  assert.equal((await connect([node.address]).get(XID)).state, "ENDED");
  failures = Infinity;
  await assert.rejects(connect([node.address]).get(XID), Unknown);
  const full = await startNode(() => errorWith(grpc.status.RESOURCE_EXHAUSTED, 6));
  await assert.rejects(connect([full.address]).get(XID), (error) => error instanceof Refused && error.code === "OVERLOADED");
});

test("a token is sent with each call", async () => {
  const node = await startNode(({ metadata }) => {
    return metadata.get("authorization")[0] === "Bearer abc" ? undefined : errorWith(grpc.status.UNAUTHENTICATED, 16);
  });
  assert.equal((await connect([node.address], { token: "abc" }).get(XID)).state, "ENDED");
  await assert.rejects(connect([node.address]).get(XID), (error) => error instanceof Refused && error.code === "FORBIDDEN");
});
