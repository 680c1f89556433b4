/** The first error of a program that finds no node. */

import assert from "node:assert/strict";
import { type TestContext, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import * as grpc from "@grpc/grpc-js";
import { Client, PostgresResource, type Transaction, Unknown } from "verdict-client";
import { service } from "#internal/rpc/api.js";
import { freePort } from "./servers.js";

const DEADLINE_MS = 4000;
const unusedPool = { connect: () => Promise.reject(new Error("the pool was used")) };
const isInDoubt = (error: unknown) => error instanceof Unknown && !error.message.includes("nothing has begun");

async function connect(t: TestContext, deadlineMs = DEADLINE_MS) {
  const address = `127.0.0.1:${await freePort()}`;
  const client = new Client({ nodes: [address], deadlineMs });
  t.after(() => client.close());
  return { address, client };
}

async function serve(t: TestContext, address: string, commit: grpc.handleUnaryCall<{ xid: Buffer }, object>) {
  const server = new grpc.Server();
  server.addService(service("Transactions"), { commit });
  await new Promise((resolve) => server.bindAsync(address, grpc.ServerCredentials.createInsecure(), resolve));
  t.after(() => server.forceShutdown());
  return server;
}

function sagaOf(client: Client, key?: string) {
  const saga = client.saga(key);
  saga.step("cars", {});
  return saga;
}

const FIRST_USES: Record<string, (client: Client) => Promise<unknown>> = {
  "a commit": (client) => client.atomic((order) => order.add("seats", "")),
  "a transaction with a key": (client) => client.atomic(() => undefined, { key: "order 1" }),
  "a participant's enlist": (client) => client.atomic((order) => order.enlist("seats", "")),
  "a database's enlist": (client) => client.atomic((order) => new PostgresResource(client, "bank", unusedPool).enlist(order)),
  "a saga": (client) => sagaOf(client).run(),
  "a saga with a key": (client) => sagaOf(client, "trip 1").run(),
  "the start of a saga": (client) => sagaOf(client).start(),
};

const WORK_ELSEWHERE: Record<string, (order: Transaction) => unknown> = {
  "a call to a service": (order) => order.callContext(),
  "a prepared branch": (order) => {
    order.driveLocally(order.add("bank", ""), { prepare: async () => ({ vote: "PREPARED" }), settle: async () => "DONE" });
  },
};

describe("without a cluster", { concurrency: true, timeout: 30_000 }, () => {
  for (const [name, use] of Object.entries(FIRST_USES)) {
    test(`${name} waits once, and says that nothing has begun`, async (t) => {
      const [{ address, client }, began] = [await connect(t), performance.now()];
      const error = await use(client).catch((thrown: unknown) => thrown);
      assert.ok(error instanceof Unknown && error.name === "Unknown");
      assert.equal(
        error.message.replace(/\(connect ECONNREFUSED.*\)/, "(CAUSE)"),
        `cannot reach the cluster at ${address}, so nothing has begun (CAUSE). Start one with \`verdict dev\`, or set VERDICT_NODES`,
      );
      assert.ok(performance.now() - began < 1.5 * DEADLINE_MS);
    });
  }

  for (const [name, work] of Object.entries(WORK_ELSEWHERE)) {
    test(`after ${name}, something has begun`, async (t) => {
      await assert.rejects((await connect(t, 500)).client.atomic(work, { voteTimeoutMs: 500 }), isInDoubt);
    });
  }

  test("a look-up says nothing about its transaction", async (t) => {
    const { client } = await connect(t, 500);
    await assert.rejects(client.get(client.transaction().xid), isInDoubt);
  });

  test("a commit that a node got before it died stays in doubt, also when it is repeated", async (t) => {
    const { address, client } = await connect(t, 2000);
    const server: grpc.Server = await serve(t, address, () => server.forceShutdown());
    const order = client.transaction({ voteTimeoutMs: 1 });
    await assert.rejects(order.commit(), isInDoubt);
    await assert.rejects(order.commit(), isInDoubt);
  });

  test("a missing service ends the call at once", async (t) => {
    const { address, client } = await connect(t);
    let statuses: grpc.status[] = [];
    await serve(t, address, (_call, reply) => reply({ code: statuses.shift() }));
    // After an attempt without a reply, the transaction may have committed.
    for (const [name, earlier] of [["Refused", []], ["Unknown", [grpc.status.UNAVAILABLE]]] as const) {
      statuses = [...earlier, grpc.status.UNIMPLEMENTED, grpc.status.INTERNAL];
      await assert.rejects(client.transaction().commit(), { name, message: /older than 0.1.5, or a proxy/ });
      assert.deepEqual(statuses, [grpc.status.INTERNAL]);
    }
  });

  test("a node that starts within the deadline gets the commit", async (t) => {
    const { address, client } = await connect(t, 20_000);
    const committing = client.atomic(() => undefined);
    await sleep(2000);
    await serve(t, address, ({ request }, reply) => reply(null, { xid: request.xid, state: "ENDED", outcome: "COMMITTED" }));
    await committing;
  });
});
