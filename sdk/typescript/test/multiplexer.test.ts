/** A busy client's stream of calls, at real nodes. */

import assert from "node:assert/strict";
import { after, before, mock, test } from "node:test";
import * as grpc from "@grpc/grpc-js";
import { Client } from "verdict-client";
import { Servers, waitFor } from "./servers.js";

const servers = new Servers();
const singles = mock.method(grpc.Client.prototype, "makeUnaryRequest").mock;
const streams = mock.method(grpc.Client.prototype, "makeBidiStreamRequest").mock;
let client: Client;
let keys = 0;

before(async () => void (client = new Client({ nodes: await servers.startCluster(), deadlineMs: 60_000 })));
after(() => client.close().finally(() => servers.stop()));

/** `beginOnce` throws if it gets the reply to another call. */
async function commitMany(): Promise<void> {
  await Promise.all(Array.from({ length: 50 }, async () => {
    assert.equal((await (await client.beginOnce(`key ${++keys}`)).commit()).outcome, "COMMITTED");
  }));
}

function throughTheStream(work: () => Promise<void>): Promise<void> {
  return waitFor("no call is made by itself", async () => {
    await commitMany();
    singles.resetCalls();
    await work();
    return singles.callCount() === 0;
  }, 60);
}

void test("replies and refusals are those of single calls, and an idle stream is closed", async () => {
  const refusal = () => {
    const transaction = client.transaction();
    transaction.add("missing", "");
    return transaction.commit().then(() => "none", String);
  };
  const single = await refusal();
  assert.match(single, /INVALID: .* no resource missing/);
  await throughTheStream(commitMany);
  await throughTheStream(async () => assert.equal(await refusal(), single));
  const stream = streams.calls.at(-1)!.result!;
  await new Promise((resolve) => stream.on("status", resolve));
});

void test("the calls of a broken stream are repeated", async () => {
  await throughTheStream(commitMany);
  const running = commitMany();
  setImmediate(() => streams.calls.at(-1)!.result!.cancel());
  await running;
});

void test("the calls go on when the stream's node is frozen", async () => {
  for (const node of [1, 2, 3]) {
    await throughTheStream(commitMany);
    servers.signalNode(node, "SIGSTOP");
    await commitMany().finally(() => servers.signalNode(node, "SIGCONT"));
  }
});
