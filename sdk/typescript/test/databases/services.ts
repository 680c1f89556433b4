/** The frameworks and clients of calls between services. */

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { createServer } from "node:http";
import { Readable } from "node:stream";
import { describe, test } from "node:test";
import { promisify } from "node:util";
import * as grpc from "@grpc/grpc-js";
import express, { type ErrorRequestHandler, type RequestHandler } from "express";
import fastify from "fastify";
import {
  Aborted, CallFailed, SequelizeResource, type TransactionContext, currentTransaction, transactionClientInterceptor, transactionFetch,
  transactionHook, transactionMiddleware, transactionServerInterceptor,
} from "verdict-client";
import { openSequelize, openTypeOrm } from "./orm-stacks.js";
import { asService, urlOf } from "./serving.js";
import { LIMIT, bank, bankUrl, client, closing, column, shop, shopUrl } from "./shared.js";

const fetch = transactionFetch();
const save = (name: string) => bank.pool.query("INSERT INTO item VALUES ($1)", [name]);
const has = async (name: string, url = bankUrl) => (await column(url, `SELECT 1 FROM item WHERE name = '${name}'`)).length > 0;
const serve = (handler: RequestHandler) => urlOf(createServer(express().set("env", "test").use(transactionMiddleware(), handler)));
const ignore = () => undefined;

/** `call` saves the name in a service. */
async function checkJoins(call: (name: string) => Promise<unknown>): Promise<void> {
  const [aborted, committed, outside] = [randomUUID(), randomUUID(), randomUUID()];
  await assert.rejects(client.atomic(() => call(aborted).then(() => assert.fail("changed its mind"))), /changed its mind/);
  await client.atomic(() => call(committed));
  await call(outside);
  assert.deepEqual([await has(aborted), await has(committed), await has(outside)], [false, true, true]);
}

describe("HTTP", LIMIT, () => {
  test("Fastify joins, and its error aborts", async () => {
    const app = fastify().addHook("onRequest", transactionHook(client));
    app.post<{ Body: string }>("/", async ({ body }) => {
      await save(body);
      if (body === "bad") throw new Error("no");
      return { saved: body };
    });
    closing.push(() => app.close());
    const url = await app.listen({ host: "127.0.0.1", port: 0 });
    await checkJoins(async (body) => assert.deepEqual(await (await fetch(url, { method: "POST", body })).json(), { saved: body }));
    await assert.rejects(client.atomic(() => fetch(url, { method: "POST", body: "bad" })), /status 500/);
    assert.equal(await has("bad"), false);
  });

  test("a middleware that calls back in another context does not take the handler along", async () => {
    let elsewhere = AsyncResource.bind((next: () => void) => next());
    const app = fastify().addHook("onRequest", transactionHook(client)).addHook("preHandler", (_request, _reply, done) => elsewhere(done));
    app.post<{ Body: string }>("/", async ({ body }) => void (await save(body)));
    closing.push(() => app.close());
    const plain = express().use(transactionMiddleware(client), express.text(), (_request, _response, next) => elsewhere(next));
    plain.post("/", ({ body }, response) => save(body as string).then(() => response.end()));
    const urls = [await app.listen({ host: "127.0.0.1", port: 0 }), await urlOf(createServer(plain))];
    for (const url of urls) await checkJoins((body) => fetch(url, { method: "POST", body }));
    await client.atomic(() => asService(async () => (elsewhere = AsyncResource.bind((next: () => void) => next()))));
    for (const url of urls) await checkJoins((body) => fetch(url, { method: "POST", body }));
  });

  test("an error handler cannot report success", async () => {
    const fail = (status: string) => save(`handled ${status}`).then(() => Promise.reject(new Error(status)));
    const app = fastify().addHook("onRequest", transactionHook(client));
    app.setErrorHandler((error: Error, _request, reply) => reply.code(Number(error.message)).send());
    app.get("/:status", ({ url }) => fail(url.slice(1)));
    closing.push(() => app.close());
    const plain = express().use(transactionMiddleware(client), ({ url }) => fail(url.slice(1)));
    // eslint-disable-next-line @typescript-eslint/no-unused-vars -- Express knows an error handler by its four parameters.
    plain.use(((error: Error, _request, response, _next) => void response.sendStatus(Number(error.message))) as ErrorRequestHandler);
    const statuses = new Map([[await app.listen({ host: "127.0.0.1", port: 0 }), 404], [await urlOf(createServer(plain)), 410]]);
    for (const [url, status] of statuses) {
      await assert.rejects(client.atomic(() => fetch(`${url}/200`)), /has reported success after this error: 200/);
      await client.atomic(() => fetch(`${url}/${status}`));
      assert.deepEqual([await has("handled 200"), await has(`handled ${status}`)], [false, true]);
    }
  });

  test("a handler that waits for the body with events joins, and may stream its reply", async () => {
    const url = await serve((request, response) => {
      let name = "";
      request.on("data", (chunk) => (name += chunk)).on("end", () => {
        void save(name).then(() => Readable.from(["o", "k"]).pipe(response.writeHead(201, { "x-own": "1" })));
      });
    });
    await checkJoins(async (body) => {
      const response = await fetch(new Request(url, { method: "POST", body }));
      assert.deepEqual([response.status, response.headers.get("x-own"), await response.text()], [201, "1", "ok"]);
    });
  });

  test("a redirect after work is refused, and one before it is followed", async () => {
    const url = await serve(async ({ path, query }, response) => {
      if (path !== "/before") await save(String(query.name ?? "redirected"));
      if (path === "/end") response.end();
      else response.redirect(307, `/end?name=${String(query.name)}`);
    });
    await checkJoins((name) => fetch(`${url}/before?name=${name}`));
    await assert.rejects(client.atomic(() => fetch(`${url}/after`)), /status 409.*redirect/);
    assert.equal(await has("redirected"), false);
  });

  test("a failed call is named without its query, and later calls are not sent", async () => {
    let requests = 0;
    const url = await serve((_request, response) => void response.status(503).end(String((requests += 1))));
    const error = await client.retrying(async () => {
      assert.equal((await fetch(`${url}/take?token=secret`)).status, 503);
      await assert.rejects(fetch(url), CallFailed);
    }).catch((thrown: unknown) => thrown);
    assert.ok(error instanceof Aborted);
    assert.match(error.message, /GET http:\S+\/take has failed: status 503/);
    assert.equal(requests, 1);
  });

  test("a call that still runs at the commit aborts it", async () => {
    const url = await serve(ignore);
    await assert.rejects(client.atomic(() => void fetch(url).catch(ignore)), /still running/);
  });

  test("a conflict behind status 500 is repeated", async () => {
    let attempts = 0;
    const conflict = "DO $$ BEGIN RAISE serialization_failure; END $$";
    await client.retrying(() => asService(() => ((attempts += 1) === 1 ? bank.pool.query(conflict) : save("repeated"))));
    assert.deepEqual([attempts, await has("repeated")], [2, true]);
  });

  test("a branch that refuses rolls back the service's prepared one", async () => {
    await assert.rejects(client.atomic(() => asService(async () => {
      await shop.pool.query("INSERT INTO item VALUES ('half')");
      await bank.pool.query("NOTIFY early");
    })), /status 409.*NOTIFY/);
    assert.deepEqual([await has("half", shopUrl), await column(shopUrl, "XA RECOVER")], [false, []]);
  });

  test("the caller's timeout ends a statement of the service", async () => {
    const url = await serve(async (_request, response) => void response.json(await bank.pool.query("SELECT pg_sleep(100)")));
    const { xid } = client.transaction();
    const headers = { "verdict-xid": xid, "verdict-branch": "1", "verdict-caller": `${await clusterId()} 500` };
    assert.match((await fetch(url, { headers })).headers.get("verdict-votes") ?? "", /^refused the caller's timeout/);
  });

  test("SQL for a caller that reads no votes aborts its transaction", async () => {
    const url = await serve(async (_request, response) => void response.json(await save("unheard").catch(ignore)));
    await assert.rejects(client.atomic(async (order) => {
      assert.equal((await fetch(url, { headers: order.callContext().headers() })).status, 409);
    }), /lacks verdict-caller/);
    assert.equal(await has("unheard"), false);
  });

  test("a second enlist of one context is refused", async () => {
    await assert.rejects(client.atomic(() => asService(async () => {
      const context = currentTransaction() as TransactionContext;
      const first = context.enlist(client, "bank", "one");
      void context.enlist(client, "bank", "one");
      await first.catch(ignore);
    })), /has a branch already/);
  });

  test("an ORM that is enlisted joins, but not with a hook after the commit", async () => {
    const [typeOrm, sequelize] = [await openTypeOrm(shopUrl), await openSequelize(bankUrl, "postgres")];
    const name = randomUUID();
    await client.atomic(() => asService(async () => {
      for (const sql of [`INSERT INTO item VALUES ('${name}')`, `UPDATE item SET name = name WHERE name = '${name}'`]) {
        await client.atomic(async (order) => (await typeOrm.resource.enlist(order)).query(sql));
      }
    }));
    assert.equal(await has(name, shopUrl), true);
    const resource: SequelizeResource<{ afterCommit(hook: () => void): void }> = sequelize.resource;
    const withHook = () => client.atomic(async (order) => (await resource.enlist(order)).afterCommit(ignore));
    await assert.rejects(client.atomic(() => asService(withHook)), /outbox/);
  });
});

async function clusterId(): Promise<string> {
  let header = "";
  const url = await serve(({ headers }, response) => void response.end((header = String(headers["verdict-caller"]))));
  await client.atomic(() => fetch(url));
  return header.split(" ")[0]!;
}

describe("gRPC", LIMIT, async () => {
  const text = { requestSerialize: Buffer.from, requestDeserialize: String, responseSerialize: Buffer.from, responseDeserialize: String };
  const service = {
    save: { ...text, path: "/test.Items/Save", requestStream: false, responseStream: false },
    list: { ...text, path: "/test.Items/List", requestStream: false, responseStream: true },
  } as unknown as grpc.ServiceDefinition;
  const server = new grpc.Server({ interceptors: [transactionServerInterceptor(client)] });
  server.addService(service, {
    save: (({ request }, reply) => void save(request).catch(ignore).then(() => reply(null, "ok"))) as grpc.handleUnaryCall<string, string>,
    list: (call: grpc.ServerWritableStream<string, string>) => call.end(),
  });
  const port = await promisify(server.bindAsync.bind(server))("127.0.0.1:0", grpc.ServerCredentials.createInsecure());
  const options = { interceptors: [transactionClientInterceptor()], "grpc.enable_http_proxy": 0 };
  const stub = new (grpc.makeGenericClientConstructor(service, "Items"))(`127.0.0.1:${port}`, grpc.credentials.createInsecure(), options);
  closing.push(() => server.forceShutdown(), () => stub.close());
  const call = promisify(stub.save!.bind(stub)) as (name: string) => Promise<string>;
  const list = (metadata = new grpc.Metadata()) => (stub.list!("all", metadata) as Readable).toArray();

  test("a unary call joins", () => checkJoins(call));

  test("a success whose work is refused becomes ABORTED", async () => {
    await call("twice");
    await assert.rejects(client.atomic(() => assert.rejects(call("twice"), { code: grpc.status.ABORTED })), Aborted);
  });

  test("a callback runs in the caller's transaction", async () => {
    await client.atomic(async (order) => {
      assert.equal(await new Promise((resolve) => stub.save!(randomUUID(), () => resolve(currentTransaction()))), order);
    });
  });

  test("both sides refuse a stream with a context", async () => {
    assert.deepEqual(await list(), []);
    await assert.rejects(client.atomic(() => list().catch(ignore)), /unary method/);
    const metadata = new grpc.Metadata();
    for (const [name, value] of Object.entries(client.transaction().callContext().headers())) metadata.set(name, value);
    await assert.rejects(list(metadata), /unary method/);
  });
});
