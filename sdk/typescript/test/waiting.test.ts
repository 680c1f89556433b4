/** Sagas that wait for a signal or a timer. */

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { type TestNode, startNode } from "verdict-client/testing";
import { VERDICT } from "./servers.js";

void describe("waiting", { timeout: 120_000 }, () => {
  let node: TestNode;

  before(async () => {
    node = await startNode({ binary: VERDICT, resources: { approval: "signal", pause: "timer" } });
  });
  after(() => node?.stop());

  function order(key: string, time: string) {
    const saga = node.client.saga(key, { timeLimitMs: 3 * 86_400_000 });
    saga.step("approval", null);
    saga.step("pause", time);
    return saga;
  }

  void test("another caller finds the saga and approves it", async () => {
    const saga = order("approved", "100ms");
    const started = await saga.start();
    const found = await node.client.findSaga("approved");
    assert.deepEqual([found.xid, found.state, found.decision], [started.xid, "VOTING", undefined]);
    await node.client.approve(found.xid, { result: { by: "anna" } });
    assert.deepEqual((await saga.runOrThrow()).results.get(1), { by: "anna" });
    assert.equal((await node.client.reject(found.xid)).decision?.committed, true);
    await assert.rejects(node.client.findSaga("unknown"), { code: "UNKNOWN_TRANSACTION" });
  });

  void test("a repeat follows the first saga, also after its rejection", async () => {
    const [first, repeat] = [order("rejected", "1d"), order("rejected", "1d")];
    const { xid } = await first.start();
    assert.equal((await repeat.start()).xid, xid);
    await node.client.approve(xid, { step: 1 });
    await node.client.reject(xid, { reason: "no visa" });
    for (const saga of [first, repeat]) {
      const status = await saga.run();
      assert.deepEqual([status.xid, status.decision?.sourceCode], [xid, "REJECTED"]);
      assert.match(status.decision?.reason ?? "", /no visa/);
    }
  });
});
