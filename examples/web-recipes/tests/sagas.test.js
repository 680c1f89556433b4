// Each recipe in real sagas, on one cluster.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";
import { after, before, beforeEach, test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import express from "express";
import { getSharedIdempotencyService, idempotency } from "express-idempotency";
import { VERDICT, waitFor } from "../../../sdk/typescript/build/test/servers.js";
import { adyenMock, paypalMock, squareMock } from "./mocks.js";
import { RecipeCluster, Service, loseReply, pass, reply, restService, stripeService } from "./services.js";

function ticketService() {
  const tickets = [];
  const app = express().set("env", "test").use(express.json());
  app.use(idempotency({ responseValidator: { isValidForPersistence: ({ statusCode }) => statusCode < 500 } }));
  app.use((request, response, next) => getSharedIdempotencyService().isHit(request) || next());
  app.post("/tickets", async (request, response) => {
    await request.whileRunning?.();
    if (request.body.seat === "declined") return response.status(400).json({ error: "sold out" });
    response.status(201).json({ id: tickets.push({ id: tickets.length + 1, undos: 0 }) });
  });
  app.delete("/tickets/:id", ({ params }, response) => response.json({ undos: ++tickets[params.id - 1].undos }));
  return new Service(app, () => tickets);
}

async function bankService() {
  const [python, script] = ["../../../target/python/bin/python", "dtm_bank.py"].map((path) => fileURLToPath(new URL(path, import.meta.url)));
  const child = spawn(python, [script], { stdio: ["ignore", "pipe", "inherit"] });
  after(() => child.kill());
  const ended = once(child, "exit").then(() => assert.fail("dtm_bank.py has ended: run .ci/setup"));
  const [port] = await Promise.race([once(createInterface(child.stdout), "line"), ended]);
  const forward = async (request, response) => {
    const answer = await fetch(`http://127.0.0.1:${port}${request.url}`, { method: "POST", body: await text(request) });
    response.writeHead(answer.status).end(await answer.text());
  };
  return new Service(forward, async (xid) => (await fetch(`http://127.0.0.1:${port}/${xid}`)).json());
}

const services = {
  stripe: stripeService(),
  adyen: adyenMock(),
  paypal: paypalMock(),
  square: squareMock(),
  rest: restService(),
  middleware: ticketService(),
  dtm: await bankService(),
};
const { stripe, adyen, paypal, rest, middleware, dtm } = services;
const cluster = new RecipeCluster(services);
before(() => cluster.start());
beforeEach(() => cluster.resetServices());
after(() => cluster.stop());

const usd = (amount) => ({ amount, currency: "USD" });
const PAYLOADS = {
  stripe: (source = "tok_visa") => ({ amount: 1800, currency: "usd", source }),
  adyen: (card = "good") => ({
    amount: { value: 1800, currency: "EUR" },
    merchantAccount: "Shop",
    paymentMethod: { type: "scheme", storedPaymentMethodId: card },
    reference: "order",
    returnUrl: "https://shop.example.org/",
  }),
  paypal: (authorization = "good") => ({ authorization, amount: { value: "18.00", currency_code: "USD" } }),
  square: (source_id = "good") => ({ source_id, amount_money: usd(1800), tip_money: usd(200) }),
  rest: (room = 12) => ({ room, guest: "alice" }),
  middleware: (seat = "7A") => ({ seat }),
  dtm: (amount = 30) => ({ amount }),
};
const step = (resource, choice) => ({ resource, payload: PAYLOADS[resource](choice) });
const REFUSING = step("rest", 0);

const start = async (...steps) => (await cluster.ask("/v1/sagas", { steps, wait: "0s" })).xid;
const show = (xid) => cluster.ask(`/v1/sagas/${xid}`);
const cancel = (xid) => cluster.ask(`/v1/sagas/${xid}/cancel`, { reason: "test" });
const bookings = (xid) => rest.records().filter(({ id }) => String(id).startsWith(xid));
const parked = async (...words) => (await promisify(execFile)(VERDICT, ["parked", ...words, "--node", cluster.node])).stdout;

async function until(xid, what, condition) {
  let saga;
  await waitFor(what, async () => condition((saga = await show(xid)))).catch((error) => assert.fail(`${error}: ${JSON.stringify(saga)}`));
  return saga;
}

const ended = (xid) => until(xid, "the saga ends", ({ state }) => state === "ENDED");
const untilParked = (xid) => until(xid, "a step is parked", ({ calls }) => calls.some(({ state }) => state === "parked"));
const run = async (...steps) => ended(await start(...steps));

async function resolve(name, xid) {
  assert.match(await parked("resolve", name, "--ended", "done", "--reason", "looked up"), /resolved 1 of 1/);
  assert.equal((await ended(xid)).outcome, "ABORTED");
}

/** Returns how often each record was undone that the service has stored during `work`. */
async function undosAfter(service, work) {
  const earlier = new Set((await service.records()).map(({ id }) => id));
  await work();
  return (await service.records()).filter(({ id }) => !earlier.has(id)).map((it) => it.undos ?? it.refunds.data.length);
}

/** Keeps the next request from the service. Returns a function that delivers it late. */
function delayNext(service) {
  let late;
  service.script.push(async (request, response) => {
    late = { url: request.url, body: await text(request) };
    response.destroy();
  });
  return () => fetch(service.url + late.url, { method: "POST", headers: { "content-type": "application/json" }, body: late.body });
}

for (const [name, declined, status, reason] of [
  ["stripe", "tok_chargeDeclined", "402", /card_declined/],
  ["adyen", "declined", "200", /Refused/],
  ["paypal", "declined", "422", /TRANSACTION_REFUSED/],
  ["square", "declined", "400", /GENERIC_DECLINE/],
  ["middleware", "declined", "400", /sold out/],
]) {
  test(`${name}: commit, refusal and undo, although each first reply is lost`, async () => {
    const service = services[name];
    service.script = Array(4).fill([loseReply, pass]).flat();
    const committed = await undosAfter(service, async () => assert.equal((await run(step(name))).outcome, "COMMITTED"));
    const aborted = await undosAfter(service, async () => {
      const saga = await run(step(name), step(name, declined));
      assert.deepEqual([saga.outcome, saga.reason.source_code], ["ABORTED", status]);
      assert.match(saga.reason.text, reason);
    });
    assert.deepEqual([committed, aborted, service.script], [[0], [1], []]);
  });
}

// stripe-stateful-mock marks the replay of a stored 500, but never sends Stripe-Should-Retry.
test("stripe: a stored 500 is parked, earlier steps are undone meanwhile, and an operator ends the saga", async () => {
  const xid = await start(step("rest"), step("stripe", "tok_500"));
  await untilParked(xid);
  assert.equal(bookings(xid).length, 1);
  await cancel(xid);
  await waitFor("the booking is deleted", () => bookings(xid).length === 0);
  assert.notEqual((await show(xid)).state, "ENDED");
  assert.match(await parked("list", "stripe"), new RegExp(xid));
  await resolve("stripe", xid);
  assert.deepEqual(stripe.keys.filter((key) => key.startsWith(xid)), [`${xid}/2`, `${xid}/2`]);
});

for (const [name, what, ...script] of [
  ["stripe", "a charge that must not be retried", reply(500, {}, { "Stripe-Should-Retry": "false" })],
  ["stripe", "a refund that must not be retried", pass, reply(500, {}, { "Stripe-Should-Retry": "false" })],
  ["stripe", "a refund with a stored 500", pass, reply(500, {}, { "Idempotent-Replayed": "true" })],
  ["adyen", "a redirect", reply(200, { resultCode: "RedirectShopper" })],
  ["paypal", "a partly refunded capture", reply(201, { id: "1", status: "PARTIALLY_REFUNDED" })],
  ["paypal", "a failed refund", pass, reply(201, { id: "1", status: "FAILED" })],
  ["square", "a pending payment", reply(200, { payment: { id: "1", status: "PENDING" } })],
  ["square", "a reused key", reply(400, { errors: [{ code: "IDEMPOTENCY_KEY_REUSED" }] })],
  ["square", "a rejected refund", pass, reply(200, { refund: { id: "1", status: "REJECTED" } })],
  ["middleware", "a reused key", reply(417)],
]) {
  test(`${name}: ${what} is parked`, async () => {
    services[name].script = [...script];
    const xid = await start(step(name), REFUSING);
    const { outcome } = await untilParked(xid);
    await cancel(xid);
    await resolve(name, xid);
    assert.equal(outcome, script[0] === pass ? "ABORTED" : null);
  });
}

for (const [name, status, body] of [
  ["adyen", 422, { status: 422, errorType: "validation", errorCode: "101" }],
  ["paypal", 201, { id: "1", status: "DECLINED" }],
  ["paypal", 404, { name: "RESOURCE_NOT_FOUND" }],
  ["square", 200, { payment: { id: "1", status: "FAILED" } }],
  ["dtm", 200, { dtm_result: "FAILURE" }],
]) {
  test(`${name}: ${JSON.stringify(body)} refuses, also after an error`, async () => {
    services[name].script = [reply(504), reply(status, body)];
    assert.equal((await run(step(name))).reason?.source_code, String(status));
  });
}

const ADYEN_RUNS = [422, 409].map((status) => reply(status, { status, errorCode: "704" }));
const PAYPAL_RUNS = [reply(409, { details: [{ issue: "PREVIOUS_REQUEST_IN_PROGRESS" }] }), reply(201, { id: "1", status: "PENDING" })];
for (const [name, what, replies] of [
  ["stripe", "a 500 that is not stored", [reply(500, {})]],
  ["adyen", "error 704", ADYEN_RUNS],
  ["paypal", "a request in progress", PAYPAL_RUNS],
]) {
  test(`${name}: action and undo are repeated after ${what}`, async () => {
    services[name].script = [...replies, pass, ...replies];
    assert.deepEqual(await undosAfter(services[name], () => run(step(name), REFUSING)), [1]);
  });
}

test("a payment that somebody has refunded already counts as undone", async () => {
  paypal.script = [pass, reply(422, { details: [{ issue: "CAPTURE_FULLY_REFUNDED" }] })];
  stripe.script = [pass, reply(400, { error: { code: "charge_already_refunded" } })];
  for (const name of ["paypal", "stripe"]) assert.deepEqual(await undosAfter(services[name], () => run(step(name), REFUSING)), [0]);
});

test("middleware: a copy of a running request gets 409, and is repeated", async () => {
  const copy = new Promise((answered) => {
    const first = (request, response, app) => {
      request.whileRunning = () => {
        request.socket.destroy();
        return copy;
      };
      app(request, response);
    };
    middleware.script = [first, (request, response, app) => app(request, response.on("finish", () => answered(response.statusCode)))];
  });
  assert.deepEqual(await undosAfter(middleware, async () => assert.equal((await run(step("middleware"))).outcome, "COMMITTED")), [0]);
  assert.equal(await copy, 409);
});

test("adyen and middleware: keys are UUIDs of version 4", async () => {
  await run(step("adyen"), step("middleware"));
  for (const { keys } of [adyen, middleware]) assert.match(keys.at(-1), /^\w{8}-\w{4}-4\w{3}-[89ab]\w{3}-\w{12}$/);
});

test("rest: commit, refusal and undo, and a payload is only data", async () => {
  const payload = { room: 7, guest: { $result: "1/id" } };
  const { xid, outcome } = await run(step("rest"), { resource: "rest", payload });
  assert.deepEqual([outcome, ...bookings(xid)], ["COMMITTED", { id: `${xid}-1`, ...PAYLOADS.rest() }, { id: `${xid}-2`, ...payload }]);
  const refused = await run(step("rest"), REFUSING);
  assert.deepEqual([refused.reason.source_code, bookings(refused.xid)], ["400", []]);
});

test("rest: a lost reply leaves one record and a parked step, which goes on once the record is deleted", async (t) => {
  t.mock.method(console, "error", () => {});
  rest.script = [loseReply];
  const xid = await start({ ...step("rest"), longest_pause: "50ms" });
  assert.match((await untilParked(xid)).calls[0].error, /duplicate id/);
  assert.equal(bookings(xid).length, 1);
  await fetch(`${rest.url}/bookings/${xid}-1`, { method: "DELETE" });
  await parked("retry", "rest");
  assert.deepEqual([(await ended(xid)).outcome, bookings(xid).length], ["COMMITTED", 1]);
});

test("rest: the undo may be repeated, but a copy of the action that arrives after it leaves a record", async () => {
  const deliver = delayNext(rest);
  rest.script.push(pass, loseReply);
  const { xid } = await run(step("rest"), step("middleware", "declined"));
  assert.deepEqual(bookings(xid), []);
  await deliver();
  assert.equal(bookings(xid).length, 1);
});

test("dtm: the undo needs no answer, and an action that arrives after it has no effect", async () => {
  const deliver = delayNext(dtm);
  dtm.otherwise = (request, ...others) => (request.url.endsWith("op=action") ? reply(504) : pass)(request, ...others);
  const xid = await start(step("dtm"));
  await until(xid, "the action fails", ({ calls }) => calls[0].error);
  await cancel(xid);
  await ended(xid);
  await dtm.reset();
  assert.ok((await deliver()).ok);
  assert.deepEqual(await dtm.records(xid), []);
});

test("dtm: commit, refusal and undo, with lost and unfinished replies", async () => {
  const unfinished = [reply(425, {}), reply(200, { dtm_result: "ONGOING" }), loseReply];
  dtm.script = [...unfinished];
  const { xid, outcome } = await run(step("dtm"), step("dtm", 40));
  assert.deepEqual([outcome, await dtm.records(xid)], ["COMMITTED", [-30, -40]]);
  const refused = await run(step("dtm"), step("dtm", 101));
  assert.deepEqual([refused.reason.source_code, await dtm.records(refused.xid)], ["409", [-30, 30]]);
  dtm.script = [pass, reply(200, { dtm_result: "FAILURE" }), ...unfinished];
  assert.deepEqual(await dtm.records((await run(step("dtm"), REFUSING)).xid), [-30, 30]);
});

for (const body of [undefined, null]) {
  test(`dtm: status 200 with ${body === null ? "null" : "no body"} means done`, async () => {
    dtm.script = [reply(200, body), reply(200, body)];
    const { xid } = await run(step("dtm"), REFUSING);
    assert.deepEqual(dtm.keys.filter((key) => key?.startsWith(xid)), [`${xid}/1`, `${xid}/1/undo`]);
  });
}

// A refusal rolls the barrier's row back, so only the undo stops a late copy.
test("dtm: an action that arrives after the refusal of its repeat has no effect", async () => {
  const deliver = delayNext(dtm);
  dtm.script.push(reply(409, { dtm_result: "FAILURE" }));
  const { xid, outcome } = await run(step("dtm"));
  assert.ok((await deliver()).ok);
  assert.deepEqual([outcome, await dtm.records(xid)], ["ABORTED", []]);
});
