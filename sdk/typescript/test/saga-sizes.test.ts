/** Steps with the longest inputs and results. databases/sagas.ts has them in each database. */

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { after, before, describe, test } from "node:test";
import * as grpc from "@grpc/grpc-js";
import { method, newXid, xidBytes } from "#internal/rpc/api.js";
import { type Participant, Participants, type PrepareReply } from "verdict-client";
import { type TestNode, startNode } from "verdict-client/testing";
import { VERDICT } from "./servers.js";

const LONGEST = 65_535;

function participant(prepare: Participant["prepare"]): Participant {
  const done = async () => ({ settlement: "DONE" as const });
  return { prepare, commit: done, rollback: done, commitOnePhase: () => assert.fail(), recover: async () => [] };
}

void describe("sizes", { timeout: 120_000 }, () => {
  let node: TestNode;

  before(async () => {
    node = await startNode({ binary: VERDICT, resources: { mirror: "stream" } });
  });
  after(() => node?.stop());

  void test("a longer input is refused", async () => {
    const saga = node.client.saga();
    saga.step("mirror", Buffer.alloc(LONGEST + 1));
    await assert.rejects(saga.run(), { code: "INVALID", message: /65,?535/ });
  });

  void test("200 sagas at once", async (t) => {
    const inputs = Array.from({ length: 200 }, () => randomBytes(LONGEST));
    const frames = t.mock.method(method("Branches/Attach"), "requestSerialize");
    const waiting: (() => void)[] = [];
    // It replies to all steps at the same moment.
    const mirror = participant(({ payload }) => new Promise((resolve) => {
      waiting.push(() => resolve({ vote: "PREPARED", result: payload, noConfirm: true }));
      if (waiting.length >= inputs.length) waiting.forEach((reply) => reply());
    }));
    const participants = new Participants(node.client, { mirror });
    t.after(() => participants.stop());
    await participants.attach();
    await Promise.all(inputs.map(async (input) => {
      const saga = node.client.saga();
      saga.step("mirror", input);
      assert.ok((await saga.runOrThrow()).rawResults?.get(1)?.equals(input));
    }));
    const longest = Math.max(...frames.mock.calls.map(({ result }) => result?.length ?? 0));
    assert.ok(longest > LONGEST && longest < 2 ** 20, `the longest frame has ${longest} bytes`);
  });

  void test("a participant accepts a message of 4 MiB", async (t) => {
    const mirror = participant(async ({ step }) => ({ vote: "PREPARED", result: Buffer.from(`${step?.results[0]?.value.length}`) }));
    const participants = new Participants(node.client, { mirror });
    const address = `127.0.0.1:${await participants.listen("127.0.0.1:0")}`;
    const connection = new grpc.Client(address, grpc.credentials.createInsecure(), { "grpc.enable_http_proxy": 0 });
    t.after(() => connection.close());
    t.after(() => participants.stop());
    const size = 4 * 2 ** 20 - 100;
    const step = { results: [{ number: 1, value: Buffer.alloc(size) }] };
    const request = { stamp: { cluster: Buffer.alloc(16) }, branch: { xid: xidBytes(newXid()), number: 2 }, resource: "mirror", step };
    const { path, requestSerialize, responseDeserialize } = method<PrepareReply>("Participant/Prepare");
    const reply = await new Promise<PrepareReply | undefined>((resolve, reject) => {
      connection.makeUnaryRequest(path, requestSerialize, responseDeserialize, request, (error, value) => {
        if (error) reject(error);
        else resolve(value);
      });
    });
    assert.equal(Number(reply?.result), size);
  });
});
