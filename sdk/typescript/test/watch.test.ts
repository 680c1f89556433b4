/** Watching transactions while nodes are killed. */

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, Refused, type Transition, Unknown, type Watch, type WatchEvent } from "verdict-client";
import { Servers, freePort } from "./servers.js";

const servers = new Servers();
let client: Client;

before(async () => {
  client = new Client({ nodes: await servers.startCluster() });
});

after(async () => {
  await client?.close();
  await servers.stop();
});

async function book(seat: string): Promise<string> {
  const booking = client.transaction();
  booking.add("seats", seat);
  booking.add("wallet", "gina, 1.00");
  await booking.commit();
  return booking.xid;
}

/** The events up to a step of a transaction, without marks. */
async function until(watch: Watch, xid: string, step: string): Promise<WatchEvent[]> {
  const found: WatchEvent[] = [];
  for await (const event of watch) {
    if (event.kind !== "mark") found.push(event);
    if (event.kind === "transition" && event.xid === xid && event.step === step) break;
  }
  return found;
}

/** The log index at which a new watch starts. */
async function firstMark(watch: Watch): Promise<number> {
  for await (const event of watch) {
    assert.equal(event.kind, "mark");
    break;
  }
  return watch.lastIndex!;
}

test("filters, and what a transition contains", async () => {
  const start = await firstMark(client.watch());
  const [booked, refused] = [await book("bus 1, seat 1"), await book("bus 1, seat 1")];
  const events = (await until(client.watch({ xid: booked, after: start }), booked, "ENDED")) as Transition[];
  assert.deepEqual(events.map(({ step }) => step), ["VOTING", "DECIDED", "SETTLED", "SETTLED", "ENDED"]);
  assert.ok(events.every(({ xid }) => xid === booked));
  const [voting, decided, settled] = events;
  assert.ok(Math.abs(voting!.atMs - Date.now()) < 60_000);
  assert.deepEqual([decided?.decision?.outcome, decided?.resources], ["COMMITTED", ["seats", "wallet"]]);
  assert.deepEqual([settled?.settlement, settled?.resources.length], ["DONE", 1]);

  const aborted = await until(client.watch({ outcome: "ABORTED", after: start }), refused, "DECIDED");
  assert.deepEqual((aborted as Transition[]).map(({ decision }) => decision?.code), ["REFUSED"]);
  const atWallet = (await until(client.watch({ resource: "wallet", after: start }), booked, "ENDED")) as Transition[];
  assert.deepEqual(atWallet.filter(({ step }) => step === "SETTLED").map(({ branch }) => branch), [2]);
});

test("no event is lost or repeated while nodes are killed", async () => {
  const watch = client.watch();
  const start = await firstMark(watch);
  const last = client.transaction();
  last.add("seats", "bus 2, seat 99");
  const following = until(watch, last.xid, "ENDED");
  const bookings: string[] = [];
  for (const node of [1, 2, 3]) {
    for (let seat = 0; seat < 10; seat++) {
      if (seat === 5) servers.signalNode(node);
      bookings.push(await book(`bus 2, seat ${node}${seat}`));
    }
    // Until the node takes part again.
    await sleep(2000);
  }
  await last.commit();
  const seen = (await following) as Transition[];
  const isOrdered = seen.every(({ index, number }, at) => {
    const before = seen[at - 1] ?? { index: 0, number: 0 };
    return index > before.index || (index === before.index && number > before.number);
  });
  assert.ok(isOrdered);
  for (const xid of bookings) {
    const steps = seen.filter((event) => event.xid === xid).map(({ step }) => step);
    assert.equal(steps.filter((step) => step === "DECIDED" || step === "ENDED").length, 2);
  }
  assert.deepEqual(await until(client.watch({ after: start }), last.xid, "ENDED"), seen, "every node sends the same");
});

test("a node that sends nothing is left", async () => {
  // One of these watches has the node that stops.
  const watches = Array.from({ length: 12 }, () => client.watch());
  await Promise.all(watches.map(firstMark));
  const last = client.transaction();
  last.add("seats", "bus 3, seat 1");
  const following = Promise.all(watches.map((watch) => until(watch, last.xid, "ENDED")));
  await sleep(100);
  servers.signalNode(1, "SIGSTOP");
  try {
    await last.commit();
    const committedAt = performance.now();
    await following;
    assert.ok(performance.now() - committedAt < 8000);
  } finally {
    servers.signalNode(1, "SIGCONT");
  }
});

test("errors", async () => {
  const isInvalid = (error: unknown) => error instanceof Refused && error.code === "INVALID";
  await assert.rejects(firstMark(client.watch({ resource: "NO NAME" })), isInvalid);
  const nobody = new Client({ nodes: [`127.0.0.1:${await freePort()}`], deadlineMs: 500 });
  const watch = nobody.watch();
  for (let attempt = 0; attempt < 2; attempt++) await assert.rejects(firstMark(watch), Unknown);
  await nobody.close();
});

test("a gap is reported", async () => {
  // One node, which has applied everything after the first watch.
  const [node] = await servers.startCluster({}, "limits.transitions = 4");
  const forgetful = new Client({ nodes: [node!], deadlineMs: 30_000 });
  let xid = "";
  for (let order = 0; order < 5; order++) {
    const transaction = await forgetful.beginOnce(`order ${order}`);
    await transaction.rollback();
    xid = transaction.xid;
  }
  await until(forgetful.watch({ after: 0 }), xid, "DECIDED");
  const [gap, first] = await until(forgetful.watch({ after: 0 }), xid, "DECIDED");
  assert.ok(gap?.kind === "gap" && gap.first === 1 && gap.last < (first as Transition).index);
  // The entry of an election may lie between the two. Nothing is missing after the gap.
  assert.deepEqual((await until(forgetful.watch({ after: gap.last }), xid, "DECIDED"))[0], first);
  await forgetful.close();
});
