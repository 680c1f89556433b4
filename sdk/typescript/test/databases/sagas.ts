/** Steps of sagas in each database: those whose effect is at a payment provider, and those with the longest results. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { join } from "node:path";
import { type TestContext, before, describe, test } from "node:test";
import Database from "better-sqlite3";
import {
  BranchTable, ExternalStep, type Participant, Participants, type Queryable, type SagaHandle, type Status, type StepCall,
} from "verdict-client";
import { type TestNode, startNode } from "verdict-client/testing";
import { type Charge, Provider, payments } from "../payments.js";
import { VERDICT, execute, waitFor } from "../servers.js";
import { LIMIT, bankUrl, closing, createDatabase, mysqlPool, postgresPool, servers, shopUrl, stepCall } from "./shared.js";

const LONGEST = 65_535;

function sqlite(path: string) {
  const db = new Database(path);
  closing.push(() => db.close());
  return db;
}

for (const [kind, server] of [["postgres", bankUrl], ["mysql", shopUrl], ["sqlite", ""]] as const) {
  const connect = { postgres: postgresPool, mysql: mysqlPool, sqlite }[kind];
  const create = async (name: string) => (server ? createDatabase(server, name) : join(servers.folder, `${name}.db`));

  void describe(`saga steps in ${kind}`, LIMIT, () => {
    let node: TestNode;
    let url: string;
    let database: ReturnType<typeof connect>;

    before(async () => {
      node = await startNode({ binary: VERDICT, resources: { payments: "stream", approval: "signal" } });
      closing.push(() => node.stop());
      url = await create("external_steps");
      database = connect(url);
    });

    async function attach(t: TestContext, participant: Participant) {
      const participants = new Participants(node.client, { payments: participant }, { onError: () => undefined });
      t.after(() => participants.stop());
      await participants.attach();
    }

    async function setUp(t: TestContext, isServed = true, records = database) {
      const provider = new Provider();
      t.after(() => provider.stop());
      const address = await provider.listen();
      const step = await ExternalStep.open(records, payments(address));
      const [rollback, onePhase] = [t.mock.method(step, "rollback"), t.mock.method(step, "commitOnePhase")];
      if (isServed) await attach(t, step);

      /** The charge is step 2, and its request contains the result of step 1. */
      const start = async (as: "step" | "pivot" | "retriable", charge: Charge, fault?: Provider["fault"], result = "by anna") => {
        provider.fault = fault;
        const [saga, earlier] = [node.client.saga(), provider.requests.length];
        saga.step("approval", null);
        saga[as]("payments", charge);
        const handle = await saga.start();
        if (!result) return handle;
        await handle.approve({ result });
        await waitFor("the provider is called", () => provider.requests.length > earlier);
        return handle;
      };
      /** The provider recovers once the undo or the fence has come. */
      const cancel = async (handle: SagaHandle) => {
        const cancelled = handle.cancel();
        const calls = () => [...rollback.mock.calls, ...onePhase.mock.calls.filter((call) => call.arguments[0].fence)];
        await waitFor("the undo has come", () => calls().some((call) => call.arguments[0].branch.xid === handle.xid));
        provider.fault = undefined;
        await cancelled;
        return handle.wait({ timeoutMs: 30_000 });
      };
      const assertEnded = ({ state, decision }: Status, outcome: string, book: number[]) => {
        assert.deepEqual([state, decision?.outcome, provider.book], ["ENDED", outcome, book]);
      };
      return { provider, address, step, start, cancel, assertEnded };
    }

    void test("a charge is made once, or declined", async (t) => {
      const { start, assertEnded } = await setUp(t);
      const { xid, results } = await (await start("step", { cents: 850 })).wait();
      assert.deepEqual(results.get(2), { id: `${xid}/2`, note: "" });
      const declined = await (await start("step", { cents: 1001 })).wait();
      assertEnded(declined, "ABORTED", [850]);
      assert.equal(declined.decision?.sourceCode, "DECLINED");
    });

    void test("a charge whose reply is lost is refunded, and a lost refusal is not", async (t) => {
      const { provider, start, cancel, assertEnded } = await setUp(t);
      const handle = await start("step", { cents: 850 }, "lose");
      assertEnded(await cancel(handle), "ABORTED", [850, -850]);
      assert.deepEqual([...provider.answers.keys()], [`${handle.xid}/2`, `${handle.xid}/2/undo`]);
      assertEnded(await cancel(await start("step", { cents: 1001 }, "lose")), "ABORTED", [850, -850]);
    });

    void test("a charge arrives after its undo", async (t) => {
      const { provider, start, cancel, assertEnded } = await setUp(t);
      const status = await cancel(await start("step", { cents: 850 }, "delay"));
      provider.arrive!();
      assertEnded(status, "ABORTED", [850, -850]);
    });

    void test("the process is killed between the intention and the reply", async (t) => {
      const { provider, address, step, start, assertEnded } = await setUp(t, false);
      const program = ["build/test/payments-service.js", node.address, url, address];
      const service = spawn(process.execPath, program, { stdio: ["pipe", "inherit", "inherit"] });
      t.after(() => service.kill("SIGKILL"));
      const handle = await start("step", { cents: 850 }, "delay");
      // An open transaction would block this.
      const writes = "UPDATE verdict_stamp SET incarnation = incarnation; UPDATE verdict_branch SET state = state";
      await (server ? execute(url, writes) : sqlite(url).exec(writes));
      service.kill("SIGKILL");
      await once(service, "exit");
      await handle.cancel();
      provider.fault = undefined;
      provider.arrive!();
      await attach(t, step);
      assertEnded(await handle.wait({ timeoutMs: 30_000 }), "ABORTED", [850, -850]);
    });

    void test("a cancel before the turn of the step calls nothing", async (t) => {
      const { provider, start, assertEnded } = await setUp(t);
      const handle = await start("step", { cents: 850 }, undefined, "");
      await assert.rejects(handle.approve({ result: NaN }), /cannot be written as JSON/);
      await handle.cancel();
      assertEnded(await handle.wait(), "ABORTED", []);
      assert.deepEqual(provider.requests, []);
    });

    void test("a fenced pivot replies what the provider says", async (t) => {
      const { start, cancel, assertEnded } = await setUp(t);
      assertEnded(await cancel(await start("pivot", { cents: 850 }, "lose")), "COMMITTED", [850]);
      assertEnded(await cancel(await start("pivot", { cents: 1001 }, "lose")), "ABORTED", [850]);
    });

    void test("a retriable step is repeated until it is done", async (t) => {
      const { provider, start, assertEnded } = await setUp(t);
      const handle = await start("retriable", { cents: 850 }, "lose");
      await waitFor("it is repeated", () => provider.requests.length > 1);
      provider.fault = undefined;
      assertEnded(await handle.wait(), "COMMITTED", [850]);
    });

    void test("an undo repeats the call with long earlier results", async (t) => {
      const { start, cancel, assertEnded } = await setUp(t);
      assertEnded(await cancel(await start("step", { cents: 850 }, "lose", "x".repeat(LONGEST - 2))), "ABORTED", [850, -850]);
    });

    void test("a charge with too long a result is refunded, unless it is the pivot", async (t) => {
      const { start, assertEnded } = await setUp(t);
      const status = await (await start("step", { cents: 850, note: LONGEST })).wait();
      assertEnded(status, "ABORTED", [850, -850]);
      assert.equal(status.decision?.sourceCode, "RESULT_TOO_LONG");
      const warnings = t.mock.method(process, "emitWarning", () => undefined);
      assertEnded(await (await start("pivot", { cents: 850, note: LONGEST })).wait(), "COMMITTED", [850, -850, 850]);
      assert.ok(warnings.mock.calls.some((call) => /dropped the result/.test(String(call.arguments[0]))));
    });

    void test("a charge whose result is not JSON is refunded, unless it is the pivot", async (t) => {
      const { address, start, assertEnded } = await setUp(t, false);
      const { call, undo } = payments(address);
      const withRate = async (step: StepCall<Charge>) => ({ ...(await call(step)), rate: NaN });
      await attach(t, await ExternalStep.open(database, { call: withRate, undo }));
      const status = await (await start("step", { cents: 850 })).wait({ timeoutMs: 30_000 });
      assertEnded(status, "ABORTED", [850, -850]);
      assert.equal(status.decision?.sourceCode, "RESULT_NOT_JSON");
      const warnings = t.mock.method(process, "emitWarning", () => undefined);
      assertEnded(await (await start("pivot", { cents: 850 })).wait({ timeoutMs: 30_000 }), "COMMITTED", [850, -850, 850]);
      assert.ok(warnings.mock.calls.some((each) => /dropped the result.*NaN/.test(String(each.arguments[0]))));
    });

    void test("a branch table refuses a result that is not JSON, and rolls its work back", async (t) => {
      const own = sqlite(server ? ":memory:" : url);
      const query = async (sql: string) => (server ? execute(url, sql) : own.prepare(sql)[sql.startsWith("SELECT") ? "all" : "run"]());
      await query("CREATE TABLE rate (id int)");
      const [insert, result] = ["INSERT INTO rate VALUES (1)", { rate: NaN }];
      const run = server ? (db: Queryable) => db.query(insert).then(() => result) : (db: Database.Database) => db.exec(insert) && result;
      await attach(t, await BranchTable.open(database as never, { run, undo: () => undefined } as never));
      for (const as of ["step", "pivot"] as const) {
        const saga = node.client.saga();
        saga[as]("payments", null);
        const { decision } = await (await saga.start()).wait({ timeoutMs: 30_000 });
        assert.deepEqual([decision?.outcome, decision?.sourceCode], ["ABORTED", "RESULT_NOT_JSON"]);
      }
      assert.deepEqual(await query("SELECT id FROM rate"), []);
    });

    void test("late calls and steps that were finished by hand do not reach the provider", async (t) => {
      const { provider, step } = await setUp(t, false, connect(await create("late")));
      const charge = () => ({ ...stepCall({ cents: 850 }), fence: false });
      const [undone, fenced, byHand] = [charge(), charge(), charge()];
      assert.equal((await step.rollback(undone)).settlement, "DONE");
      assert.equal((await step.prepare(undone)).vote, "REFUSED");
      assert.equal((await step.commitOnePhase({ ...fenced, fence: true })).conclusion, "FENCED");
      assert.equal((await step.commitOnePhase(fenced)).conclusion, "FENCED");
      assert.equal((await step.prepare({ ...charge(), step: null })).vote, "REFUSED");
      assert.deepEqual(provider.requests, []);

      provider.fault = "lose";
      await assert.rejects(step.prepare(byHand));
      provider.fault = undefined;
      const told = await step.commitOnePhase({ ...byHand, fence: true, step: { ...byHand.step, byHand: true } });
      assert.deepEqual([told.conclusion, (await step.prepare(byHand)).vote], ["FENCED", "REFUSED"]);
      await step.rollback(byHand);
      assert.equal(provider.requests.length, 1);

      const declined = { ...stepCall({ cents: 1001 }), fence: false, step: { ...byHand.step, retriable: true } };
      for (const requests of [2, 3]) {
        await assert.rejects(step.commitOnePhase(declined), /is repeated/);
        assert.equal(provider.requests.length, requests);
      }
    });

    void test("a branch table keeps the longest input and result, and refuses a longer result", async (t) => {
      const [data, undone] = [randomBytes(LONGEST), [] as unknown[]];
      const run = (_db: unknown, { rawInput }: StepCall<unknown>) => (rawInput?.length ? rawInput : Buffer.alloc(LONGEST + 1));
      const undo = (_db: unknown, { rawInput, rawResult }: StepCall<unknown>) => undone.push(rawInput, rawResult);
      await attach(t, await BranchTable.open(database as never, { run, undo } as never));
      const saga = node.client.saga();
      saga.step("payments", data);
      saga.step("payments", Buffer.alloc(0));
      assert.match((await saga.run()).decision?.reason ?? "", /65536 bytes, at most 65535/);
      assert.deepEqual(undone, [data, data]);
    });
  });
}
