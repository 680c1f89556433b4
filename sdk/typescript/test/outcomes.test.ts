/** What an application learns about outcomes, results and errors, at a node of `verdict-client/testing`. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { type AddressInfo, createServer } from "node:net";
import { join } from "node:path";
import { after, before, describe, test } from "node:test";
import { inspect, promisify } from "node:util";
import Database from "better-sqlite3";
import { Aborted, BranchTable, Client, Participants, Refusal, type StepCall, Unknown } from "verdict-client";
import { type TestNode, startNode } from "verdict-client/testing";
import { Servers, VERDICT } from "./servers.js";

type Input = { hex?: string; refuse?: string; bug?: boolean };

describe("outcomes", { timeout: 120_000 }, () => {
  const servers = new Servers();
  const [ran, undone]: [StepCall<Input>[], StepCall<Input>[]] = [[], []];
  let node: TestNode;
  let client: Client;
  let participants: Participants;

  before(async () => {
    node = await startNode({ binary: VERDICT, resources: { steps: "stream" } });
    client = node.client;
    const steps = await BranchTable.open(new Database(join(servers.folder, "steps.db")), {
      run(_db, call: StepCall<Input>) {
        const { hex = "", refuse, bug } = call.input;
        ran.push(call);
        if (refuse) throw new Refusal(refuse, "SOLD_OUT");
        if (bug && ran.filter(({ key }) => key === call.key).length < 3) throw new Error("a bug\n\x1b[31m\udcff");
        return Buffer.from(hex, "hex");
      },
      undo: (_db, call) => void undone.push(call),
    });
    participants = new Participants(client, { steps });
    await participants.attach();
  });
  after(async () => {
    await participants?.stop();
    await node?.stop();
    await servers.stop();
  });

  const returning = (result: string | Buffer) => ({ hex: Buffer.from(result).toString("hex") });
  const sagaOf = (...inputs: Input[]) => {
    const saga = client.saga();
    for (const input of inputs) saga.step("steps", input);
    return saga;
  };
  const isSoldOut = (error: unknown) =>
    error instanceof Aborted && error.decision.code === "REFUSED" && error.decision.sourceCode === "SOLD_OUT";
  const runProgram = (code: string, env = {}) => {
    const program = `import { Client } from "verdict-client"; const client = new Client(); ${code}; await client.close();`;
    const flags = ["--expose-gc", "--input-type=module", "-e", program];
    return promisify(execFile)(process.execPath, flags, { env: { VERDICT_NODES: node.address, ...env }, timeout: 60_000 });
  };

  test("atomic returns the function's value, or throws with the participant's code", async () => {
    assert.equal(await client.atomic((order) => order.add("steps", "{}")), 1);
    await assert.rejects(client.atomic((order) => order.add("steps", '{"refuse":"no"}')), isSoldOut);
    await assert.rejects(client.atomic((order) => order.rollback()), Aborted);
  });

  test("a rollback without an answer does not become a commit", async (context) => {
    context.mock.method(client, "rollback", () => Promise.reject(new Unknown("lost")), { times: 1 });
    await assert.rejects(client.atomic(async (order) => {
      order.add("steps", "{}");
      await assert.rejects(order.rollback("not wanted"), Unknown);
    }), /Aborted.*not wanted/);
  });

  test("an abort that is never read causes a warning", async () => {
    const { stderr } = await runProgram(`
      const refused = (refuse) => client.run((order) => order.add("steps", JSON.stringify({ refuse })));
      const warned = new Promise((resolve) => process.once("warning", resolve));
      await refused("collected");
      (await refused("read")).committed;
      const collecting = setInterval(gc, 100);
      await warned;
      clearInterval(collecting);
      const saga = client.saga();
      saga.step("steps", { refuse: "kept" });
      globalThis.status = await saga.run()`);
    assert.deepEqual(stderr.match(/(?<=never read: )\w+/g), ["collected", "kept"]);
    const decision = await client.run((order) => order.add("steps", '{"refuse":"no"}'));
    assert.deepEqual(decision, structuredClone(decision));
    assert.match(inspect(decision), /committed: false/);
  });

  test("results are exact for the caller, the next step and the undo", async () => {
    const raw = ['{"id":9007199254740993}', "TKT-4711", '"\xff"'].map((text) => Buffer.from(text, "latin1"));
    const read = [{ id: 9007199254740993n }, raw[1], raw[2]];
    const status = await sagaOf(...raw.map(returning)).runOrThrow();
    assert.deepEqual([[...status.results.values()], [...status.rawResults.values()], status.resultsDropped], [read, raw, false]);
    const second = ran.find(({ key }) => key === `${status.xid}/2`);
    assert.deepEqual([second?.results.get(1), second?.rawResults?.get(1)], [read[0], raw[0]]);

    const saga = sagaOf(returning(raw[0]!), { refuse: "no \udcff" }, {});
    await assert.rejects(saga.runOrThrow(), isSoldOut);
    const undo = undone.find(({ key }) => key === `${saga.xid}/1`);
    assert.deepEqual([undo?.result, undo?.rawResult], [read[0], raw[0]]);
    assert.ok(!ran.some(({ key }) => key === `${saga.xid}/3`), "a step follows the one before it");
  });

  test("the caller that waits gets large results, and a later one learns that they were dropped", async () => {
    const large = "x".repeat(300);
    const status = await sagaOf(returning(`"${large}"`)).runOrThrow();
    assert.deepEqual([status.results.get(1), status.resultsDropped], [large, false]);
    const later = await client.get(status.xid);
    assert.deepEqual([later.results.size, later.resultsDropped], [0, true]);
    assert.equal((await client.get((await sagaOf({}).runOrThrow()).xid)).resultsDropped, false);
  });

  test("whatever is thrown, the transaction is rolled back and the same value is thrown again", async () => {
    for (const thrown of [new Error("\udcff"), new Error("🚌".repeat(3_000_000)), Object.create(null), Symbol("s")]) {
      let xid = "";
      await assert.rejects(client.atomic(async (order) => {
        xid = order.xid;
        await order.enlist("steps", "{}");
        throw thrown;
      }), (error) => error === thrown);
      assert.equal((await client.get(xid)).decision?.code, "ROLLBACK");
    }
    await assert.rejects(client.beginOnce("order \udcff"), /valid Unicode/);
  });

  test("a bug in a step is logged with its stack", async (context) => {
    const log = context.mock.method(console, "error", () => undefined);
    await sagaOf({ bug: true }).runOrThrow();
    assert.match(String(log.mock.calls[0]?.arguments[0]), /of steps failed.*a bug\\n\ufffd\[31m.*outcomes\.test\.js:\d+/);
  });

  test("the proxy in the environment is used only on request", async (context) => {
    let connections = 0;
    const proxy = createServer((socket) => {
      connections += 1;
      socket.destroy();
    }).listen(0, "127.0.0.1");
    context.after(() => proxy.close());
    await once(proxy, "listening");
    const url = `http://127.0.0.1:${(proxy.address() as AddressInfo).port}`;
    const env = { http_proxy: url, https_proxy: url };
    await runProgram('await client.atomic((order) => order.add("steps", "{}"))', env);
    assert.equal(connections, 0);
    await assert.rejects(runProgram("await new Client({ useProxy: true, deadlineMs: 1 }).list().next()", env), /Unknown/);
    assert.ok(connections > 0);
  });

  test("a test node explains why it cannot start, and is gone after stop", async () => {
    await assert.rejects(startNode({ binary: join(servers.folder, "missing") }), /set VERDICT_BINARY/);
    await assert.rejects(startNode({ binary: VERDICT, resources: { rooms: "no address" } }), /rooms/);
    const second = await startNode({ binary: VERDICT });
    await second.stop();
    const late = new Client({ nodes: [second.address], deadlineMs: 1 });
    await assert.rejects(late.list().next(), Unknown);
    await late.close();
  });
});
