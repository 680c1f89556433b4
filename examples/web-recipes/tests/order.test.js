// Orders with a payment, a booking and a mail, from the recipes and curl alone, while services fail and the leader is killed.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { after, before, beforeEach, test } from "node:test";
import { promisify } from "node:util";
import { waitFor } from "../../../sdk/typescript/build/test/servers.js";
import { mailMock } from "./mocks.js";
import { RecipeCluster, loseReply, restService, stripeService } from "./services.js";

/** In the order of the steps. */
const services = { stripe: stripeService(), rest: restService(), mail: mailMock() };
const { stripe, rest, mail } = services;
const cluster = new RecipeCluster(services);
const orders = [];
before(() => cluster.start());
beforeEach(() => cluster.resetServices());
after(() => cluster.stop());

async function curl(path, body, ...flags) {
  const always = ["-q", "-fsS", "--noproxy", "*", "--max-time", "20", "--retry", "20", "--retry-delay", "1", "--retry-all-errors"];
  const data = body ? ["-d", JSON.stringify(body)] : [];
  return JSON.parse((await promisify(execFile)("curl", [...always, ...data, ...flags, cluster.console + path])).stdout);
}

async function place({ source = "tok_visa", room = 12, domain = "@example.org" } = {}) {
  const order = { guest: `guest${orders.length}${domain}` };
  orders.push(order);
  const steps = [
    { resource: "stripe", payload: { amount: 1800, currency: "usd", source, description: order.guest } },
    { resource: "rest", payload: { room, guest: order.guest } },
    { resource: "mail", payload: { to: order.guest }, references: { charge: "1/id" } },
  ].map((step) => ({ ...step, longest_pause: "300ms" }));
  const saga = { steps, wait: "0s", time_limit: "10m", keep_aborted: true };
  return Object.assign(order, { xid: (await curl("/v1/sagas", saga, "-H", `Idempotency-Key: ${order.guest}`)).xid });
}

const placeMany = (count) => Promise.all(Array.from({ length: count }, () => place()));
const show = ({ xid }) => curl(`/v1/sagas/${xid}`);
const runOf = async (order, name) => (await show(order)).calls.find(({ resource, action }) => resource === name && action === "run");
const requests = (service, { xid }) => service.keys.filter((key) => key.startsWith(xid));
const each = (some, work) => Promise.all(some.map(work));
const cancel = async ({ xid }) => assert.equal((await curl(`/v1/sagas/${xid}/cancel`, { reason: "changed plans" })).outcome, "ABORTED");

async function untilAll(some, what, condition) {
  for (const order of some) await waitFor(`${order.guest}: ${what}`, () => condition(order), 60);
}

const untilFailing = (some, name) => untilAll(some, `${name} fails`, async (order) => (await runOf(order, name)).error);

async function killLeader() {
  let leader;
  await waitFor("there is a leader", async () => (leader = (await curl("/v1/cluster")).leader));
  cluster.signal(leader, "SIGKILL");
}

/** Waits for the ends, and then checks the records of all orders that have ended so far. */
async function settle(committed, aborted) {
  for (const [outcome, some] of Object.entries({ COMMITTED: committed, ABORTED: aborted })) {
    await untilAll(some, "it ends", async (order) => (order.saga = await show(order)).state === "ENDED");
    for (const { saga } of some) assert.equal(saga.outcome, outcome, JSON.stringify(saga));
  }
  const allCharges = await stripe.records();
  for (const { guest, saga, isUnpaid } of orders.filter((it) => it.saga?.state === "ENDED")) {
    const charges = allCharges.filter((it) => it.description === guest);
    const found = {
      refundsByCharge: charges.map(({ refunds }) => refunds.data.map(({ amount }) => amount)),
      bookings: rest.records().filter((it) => it.guest === guest).length,
      mails: mail.records().filter((it) => it.to === guest).map((it) => it.charge),
    };
    const expected = {
      COMMITTED: { refundsByCharge: [[]], bookings: 1, mails: [charges[0]?.id] },
      ABORTED: { refundsByCharge: isUnpaid ? [] : [[1800]], bookings: 0, mails: [] },
    };
    assert.deepEqual({ guest, ...found }, { guest, ...expected[saga.outcome] });
  }
}

test("a refusal of any step undoes those before it", async () => {
  const [good, refused] = await Promise.all([placeMany(10), each([{ source: "tok_chargeDeclined" }, { room: 0 }, { domain: "" }], place)]);
  refused[0].isUnpaid = true;
  await settle(good, refused);
});

for (const [position, [name, service]] of Object.entries(services).entries()) {
  test(`under one leader, ${name} is not called for an order that was cancelled while it was down`, async () => {
    service.down();
    const [kept, cancelled] = await each([4, 4], placeMany);
    await untilFailing([...kept, ...cancelled], name);
    await each(cancelled, cancel);
    await service.up();
    for (const order of cancelled) order.isUnpaid = service === stripe;
    await settle(kept, cancelled);
    for (const order of cancelled) {
      assert.deepEqual(Object.values(services).slice(position).flatMap((it) => requests(it, order)), []);
      assert.equal((await runOf(order, name)).state, "never sent");
    }
  });
}

test("the leader dies while no charge has an answer", async () => {
  stripe.otherwise = loseReply;
  const [kept, early, late] = await each([4, 3, 3], placeMany);
  await untilFailing([...kept, ...early, ...late], "stripe");
  await each(early, cancel);
  await killLeader();
  await each(late, cancel);
  await stripe.reset();
  await settle(kept, [...early, ...late]);
  assert.deepEqual([...early, ...late].flatMap((order) => requests(mail, order)), []);
});

test("the leader dies while no refund has an answer", async () => {
  rest.down();
  const cancelled = await placeMany(6);
  await untilFailing(cancelled, "rest");
  stripe.otherwise = loseReply;
  await each(cancelled, cancel);
  await untilAll(cancelled, "the refund is sent", (order) => requests(stripe, order).includes(`${order.xid}/1/undo`));
  await killLeader();
  await cluster.resetServices();
  await settle([], cancelled);
});

test("a new leader begins no mail after an abort, and finishes the undos", async () => {
  mail.down();
  const [kept, early, late] = await each([4, 3, 3], placeMany);
  await untilFailing([...kept, ...early, ...late], "mail");
  rest.down();
  stripe.down();
  await each(early, cancel);
  await killLeader();
  await each(late, cancel);
  await cluster.resetServices();
  await settle(kept, [...early, ...late]);
  assert.deepEqual([...early, ...late].flatMap((order) => requests(mail, order)), []);
});
