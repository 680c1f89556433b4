/** A client learns the members from replies, and goes on when its configured node is gone. */

import assert from "node:assert/strict";
import { test } from "node:test";
import * as grpc from "@grpc/grpc-js";
import { Client } from "verdict-client";

async function serve(members: string, calls: string[], name: string): Promise<[grpc.Server, string]> {
  const server = new grpc.Server();
  const asIs = (bytes: Buffer) => bytes;
  const status: grpc.handleUnaryCall<Buffer, Buffer> = (call, reply) => {
    calls.push(name);
    const headers = new grpc.Metadata();
    headers.set("verdict-members", members);
    call.sendMetadata(headers);
    // A status whose first field is the xid, as in the request.
    reply(null, call.request);
  };
  server.register("/verdict.v1.Transactions/Get", status, asIs, asIs, "unary");
  const port = await new Promise<number>((resolve, reject) => {
    const credentials = grpc.ServerCredentials.createInsecure();
    server.bindAsync("127.0.0.1:0", credentials, (error, port) => (error ? reject(error) : resolve(port)));
  });
  return [server, `127.0.0.1:${port}`];
}

test("a client outlives its configured node", async (t) => {
  const calls: string[] = [];
  const [second, added] = await serve("", calls, "added");
  const [first, seed] = await serve(added, calls, "seed");
  const client = new Client({ nodes: [seed] });
  t.after(() => {
    client.close();
    for (const server of [first, second]) server.forceShutdown();
  });
  const xid = client.transaction().xid;
  await client.get(xid);
  first.forceShutdown();
  await client.get(xid);
  assert.deepEqual([...new Set(calls)], ["seed", "added"]);
});
