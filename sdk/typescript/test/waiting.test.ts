/** Sagas that wait for a signal or a timer, and their handles. */

import assert from "node:assert/strict";
import { join } from "node:path";
import { type TestContext, after, before, describe, test } from "node:test";
import Database from "better-sqlite3";
import { BranchTable, Participants, type StepHandler, Unknown } from "verdict-client";
import { type TestNode, startNode } from "verdict-client/testing";
import { Servers, VERDICT, waitFor } from "./servers.js";

void describe("waiting", { timeout: 120_000 }, () => {
  let node: TestNode;

  before(async () => {
    node = await startNode({ binary: VERDICT, resources: { approval: "signal", pause: "timer", seats: "stream" } });
  });
  after(() => node?.stop());

  function order(key: string, time: string, keepAborted = false) {
    const saga = node.client.saga(key, { timeLimitMs: 3 * 86_400_000, keepAborted });
    saga.step("approval", null);
    saga.step("pause", time);
    return saga;
  }

  async function serveSeats(t: TestContext, handler: StepHandler<unknown, Database.Database>) {
    const files = new Servers();
    const database = new Database(join(files.folder, "seats.db"));
    const seats = await BranchTable.open(database, handler);
    const participants = new Participants(node.client, { seats }, { onError: () => undefined });
    t.after(() => participants.stop().then(() => database.close()).then(() => files.stop()));
    await participants.attach();
    return seats;
  }

  void test("another caller finds the saga and approves it", async () => {
    const saga = order("approved", "100ms");
    const started = await saga.start();
    const found = await node.client.findSaga("approved");
    const { state, decision } = await found.status();
    assert.deepEqual([found.xid, state, decision], [started.xid, "VOTING", undefined]);
    await assert.rejects(found.wait({ timeoutMs: 50 }), Unknown);
    await (await node.client.findSaga({ xid: started.xid })).approve({ result: { by: "anna" } });
    for (const { results } of [await found.wait(), await started.wait(), await saga.runOrThrow()]) {
      assert.deepEqual(results.get(1), { by: "anna" });
    }
    assert.deepEqual([(await found.reject()).decision?.committed, (await found.cancel()).committed], [true, true]);
    await assert.rejects(node.client.findSaga("unknown"), { code: "UNKNOWN_TRANSACTION" });
  });

  void test("a repeat follows the first saga, also after its rejection", async () => {
    const [first, repeat] = [order("rejected", "1d"), order("rejected", "1d")];
    const [started, repeated] = [await first.start(), await repeat.start()];
    await repeated.approve({ step: 1 });
    await repeated.reject({ reason: "no visa" });
    for (const status of [await first.run(), await repeat.run(), await repeated.wait()]) {
      assert.deepEqual([status.xid, status.decision?.sourceCode], [started.xid, "REJECTED"]);
      assert.match(status.decision?.reason ?? "", /no visa/);
    }
  });

  void test("the decision comes before the end, and the details show both", async (t) => {
    let isLocked = true;
    await serveSeats(t, { run: () => ({ seat: 7 }), undo: () => assert.ok(!isLocked, "the seats are locked") });
    const saga = node.client.saga("", { timeLimitMs: 86_400_000 });
    saga.step("seats", { trip: 1 });
    saga.step("approval", null);
    saga.retriable("seats", null);
    const handle = await saga.start();
    await waitFor("the seat is held", async () => (await handle.details())[0]?.done);
    assert.equal((await handle.cancel("no trip")).committed, false);
    for (const { state, decision } of [await handle.wait({ until: "DECISION" }), await handle.wait({ timeoutMs: 50 })]) {
      assert.deepEqual([state, decision?.committed], ["DECIDED", false]);
    }
    await waitFor("the undo has failed", async () => (await handle.details())[0]?.undo?.lastError.includes("locked"));
    isLocked = false;
    const { state, decision } = await handle.wait();
    assert.deepEqual([state, decision?.committed], ["ENDED", false]);
    await waitFor("the history has it", async () => (await handle.details()).length > 0);
    const [seat, , last] = await handle.details();
    assert.deepEqual([seat?.input, seat?.result, seat?.settlement], [{ trip: 1 }, { seat: 7 }, "DONE"]);
    const { run, undo, confirm } = seat!;
    assert.ok(run?.endedMs && undo?.endedMs && run.startedMs <= run.endedMs && run.endedMs <= undo.endedMs && undo.attempts > 1);
    assert.deepEqual([confirm, last?.kind, last?.run], [undefined, "RETRIABLE", undefined]);
  });

  void test("an aborted saga keeps its key on request", async () => {
    for (const keeps of [false, true]) {
      const first = await order(`kept ${keeps}`, "1d", keeps).start();
      await first.reject();
      assert.equal((await first.wait()).decision?.committed, false);
      const repeat = await order(`kept ${keeps}`, "1d", keeps).start();
      assert.deepEqual([repeat.xid === first.xid, (await repeat.status()).state], [keeps, keeps ? "ENDED" : "VOTING"]);
    }
    assert.throws(() => node.client.saga("", { keepAborted: true }), /keepAborted needs a key/);
  });

  void test("a step of a long saga has a postdated xid, and does not inquire early", async (t) => {
    const calls = t.mock.method((node.client as unknown as { caller: { call(path: string): unknown } }).caller, "call");
    const inquiries = () => calls.mock.calls.filter((call) => call.arguments[0] === "Branches/Inquire");
    const seats = await serveSeats(t, { run: () => undefined, undo: () => undefined, confirm: () => undefined });
    const sweeps = t.mock.method(seats, "recover");
    const saga = node.client.saga("", { timeLimitMs: 3 * 86_400_000 });
    saga.step("seats", null);
    saga.step("approval", null);
    const handle = await saga.start();
    assert.ok(Number.parseInt(handle.xid.replace("-", "").slice(0, 12), 16) > Date.now() + 3 * 86_400_000);
    await waitFor("it has inquired", () => inquiries().length > 0);
    assert.ok(((await inquiries()[0]?.result) as { retryAfterMs: number }).retryAfterMs > 60_000);
    sweeps.mock.resetCalls();
    await waitFor("three more sweeps", () => sweeps.mock.callCount() > 3);
    assert.equal(inquiries().length, 1);
    await handle.approve();
    assert.deepEqual([(await handle.wait()).decision?.committed, await seats.recover()], [true, []]);
  });
});
