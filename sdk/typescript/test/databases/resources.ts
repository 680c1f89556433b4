/** The check that a pool is for the database of its resource. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { type TestContext, describe, test } from "node:test";
import * as grpc from "@grpc/grpc-js";
import { loadFileDescriptorSetFromBuffer } from "@grpc/proto-loader";
import { Client, MysqlResource, PostgresResource, Unknown } from "verdict-client";
import { LIMIT, bankUrl, client, column, createDatabase, mysqlPool, postgresPool, shopUrl } from "./shared.js";

const api = loadFileDescriptorSetFromBuffer(readFileSync("verdict.binpb"));

/** A resource whose node replies to the check with `reply`, or with this status. */
async function startFake(context: TestContext, reply: object | grpc.status) {
  const [server, counts] = [new grpc.Server(), { calls: 0, queries: 0 }];
  server.addService(api["verdict.v1.Operator"] as grpc.ServiceDefinition, {
    clusterStatus: (_call: unknown, send: grpc.sendUnaryData<object>) => send(null, { cluster: Buffer.alloc(16, 1) }),
  });
  server.addService(api["verdict.v1.Databases"] as grpc.ServiceDefinition, {
    checkDatabase: (_call: unknown, send: grpc.sendUnaryData<object>) => {
      counts.calls += 1;
      if (typeof reply === "number") send({ code: reply });
      else send(null, reply);
    },
  });
  const port = await new Promise((resolve) => {
    server.bindAsync("127.0.0.1:0", grpc.ServerCredentials.createInsecure(), (_error, bound) => resolve(bound));
  });
  const fake = new Client({ nodes: [`127.0.0.1:${port}`], deadlineMs: 1000 });
  context.after(() => fake.close().then(() => server.forceShutdown()));
  const pool = postgresPool(bankUrl).on("connect", (connection) => {
    const query = connection.query.bind(connection) as (...values: unknown[]) => never;
    connection.query = (...values: unknown[]) => {
      if (String(values[0]).includes("current_database()")) counts.queries += 1;
      return query(...values);
    };
  });
  const resource = new PostgresResource(fake, "bank", pool);
  const use = async () => (await resource.enlist(fake.transaction())).settle("ABORTED");
  return { counts, use };
}

describe("the right database", LIMIT, () => {
  test("another one is refused before it gets a table", async () => {
    const [inBank, inShop] = [await createDatabase(bankUrl, "wrong"), await createDatabase(shopUrl, "wrong")];
    const resource = new PostgresResource(client, "bank", postgresPool(inBank));
    await assert.rejects(client.atomic((order) => resource.enlist(order)), /another database.*"wrong".*"bank"/);
    await assert.rejects(MysqlResource.open(client, "shop", mysqlPool(inShop)), /another database.*"wrong".*"shop"/);
    assert.deepEqual(await column(inShop, "SHOW TABLES"), []);
  });

  test("an unknown resource is refused before any work", async () => {
    const resource = new PostgresResource(client, "unknown", postgresPool(bankUrl));
    await assert.rejects(resource.enlist(client.transaction()), { code: "UNKNOWN_RESOURCE" });
    await assert.rejects(MysqlResource.open(client, "unknown", mysqlPool(shopUrl)), { code: "UNKNOWN_RESOURCE" });
  });

  test("each connection is read once, and the cluster is asked once", async (context) => {
    const { counts, use } = await startFake(context, {});
    for (let round = 0; round < 3; round++) await Promise.all([use(), use()]);
    assert.deepEqual(counts, { calls: 1, queries: 2 });
  });

  test("a cluster that cannot tell causes one warning, and is asked again after 10 s", async (context) => {
    const warnings = context.mock.method(process, "emitWarning", () => undefined);
    const { counts, use } = await startFake(context, { unchecked: "it is down" });
    await use();
    await use();
    assert.equal(counts.calls, 1);
    const now = performance.now.bind(performance);
    context.mock.method(performance, "now", () => now() + 10_000);
    await use();
    assert.deepEqual([counts.calls, warnings.mock.callCount()], [2, 1]);
  });

  test("no branch begins without an answer", async (context) => {
    await assert.rejects((await startFake(context, grpc.status.UNAVAILABLE)).use(), Unknown);
  });
});
