// A cancelled saga whose refund keeps failing, on a desk and on a phone. PICTURES names a folder for screenshots.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { after, before, test } from "node:test";
import { spawnNode, writeConfigs } from "../../sdk/typescript/dist/nodes.js";
import { VERDICT } from "../../sdk/typescript/build/test/servers.js";
import { Cluster, freePort, openBrowser, waitFor } from "./cluster.js";

const KEY = "order <i>17</i>";
const folder = mkdtempSync(`${tmpdir()}/undos-`);
const held = [];
let refunds = 0;
let isRepaired = false;
const service = createServer(({ url }, reply) => {
  if (url === "/held") return held.push(reply);
  if (!url.startsWith("/refunds")) return reply.end('{"id":"p_17"}');
  refunds++;
  if (isRepaired) reply.end();
  else reply.writeHead(503, { "retry-after": "2" }).end("try later");
});
const cluster = new Cluster();
let node, browser, tab, url, xid, cancelledAt;

const start = (key, ...steps) => cluster.ask("/v1/sagas", { steps, time_limit: "5d", wait: "0s" }, { "idempotency-key": key });
const picture = (name) => process.env.PICTURES && tab.screenshot({ path: `${process.env.PICTURES}/${name}.png`, fullPage: true });
const row = (name) => tab.locator(".calls tr", { has: tab.getByText(name, { exact: true }) });
const open = () => tab.goto(`/transactions/${xid}`);

before(async () => {
  await once(service.listen(0, "127.0.0.1"), "listening");
  url = `http://127.0.0.1:${service.address().port}`;
  const http = `127.0.0.1:${await freePort()}`;
  // With this limit, the log refuses the notes of many steps that reply at once.
  const keys = `http = "${http}"
    limits.calls = 2
    web.rooms = { action = "${url}/rooms", undo = "DELETE ${url}/rooms/{id}" }
    web.payments = { action = "${url}/payments", undo = "${url}/refunds/{id}?token=hunter2" }
    web.held = { action = "${url}/held", undo = "DELETE ${url}{$location}", timeout = "2m" }`;
  const resources = { rooms: "web", payments: "web", held: "web", approval: "signal" };
  node = spawnNode(VERDICT, writeConfigs(folder, [`127.0.0.1:${await freePort()}`], resources, keys)[0]);
  cluster.console = `http://${http}`;
  browser = await openBrowser();
  tab = await browser.newPage({ baseURL: cluster.console, viewport: { width: 1280, height: 700 } });
  await waitFor("the node is ready", () => fetch(`${cluster.console}/readyz`).then((reply) => reply.ok, () => false));
  const payment = { resource: "payments", payload: { note: "<b>deposit</b>" } };
  ({ xid } = await start(KEY, { resource: "rooms" }, payment, { resource: "approval" }));
  await open();
  await tab.locator(".state").getByText("waiting for approval").waitFor();
  await cluster.ask(`/v1/sagas/${xid}/cancel`, { reason: "changed plans" });
  cancelledAt = Date.now();
  await waitFor("the refund is repeated", () => refunds >= 2);
});

after(async () => {
  await browser?.close();
  await node?.kill();
  service.close();
  service.closeAllConnections();
  rmSync(folder, { recursive: true });
});

test("the key is the heading and the title", async () => {
  await open();
  await picture("undoing");
  assert.deepEqual([await tab.locator("h1").textContent(), await tab.title()], [`Saga ${KEY}`, `Saga ${KEY} · Verdict`]);
  assert.equal(await tab.locator("nav [aria-current]").textContent(), "Transactions");
});

test("an undo whose turn has not come has a row", async () => {
  assert.deepEqual(await row("undo 1 rooms").locator(".badge").allTextContents(), ["to undo"]);
});

test("the time axis ends now", async () => {
  const passed = (Date.now() - cancelledAt) / 1000;
  await open();
  const end = await tab.locator(".timeline .time").last().textContent();
  const [, minutes = 0, seconds = 0] = /^(?:(\d+) min )?(?:([\d.]+) s )?\(now\)$/.exec(end) ?? assert.fail(end);
  assert.ok(60 * minutes + Number(seconds) >= Math.floor(passed), `${end} after ${passed} s`);
});

test("a failing undo shows its request, without the query", async () => {
  const text = await row("undo 2 payments").textContent();
  assert.ok(text.includes(`POST ${url}/refunds/p_17?…`) && text.includes('"note": "<b>deposit</b>"'), text);
  assert.doesNotMatch(await tab.content(), /hunter2/);
});

test("at 390 pixels, states, errors, times and buttons are on the screen", async () => {
  await tab.setViewportSize({ width: 390, height: 800 });
  for (const [name, address] of [["list", "/transactions"], ["saga", `/transactions/${xid}`]]) {
    await tab.goto(address);
    await tab.locator("td .error").first().waitFor();
    await picture(`phone-${name}`);
    assert.ok((await tab.locator(".error").evaluateAll(([first]) => first.getBoundingClientRect().top)) < 800, address);
    const outside = await tab.locator("nav a, h1, td, .badge, .error, .time, button").evaluateAll((parts) =>
      parts.filter((part) => part.getBoundingClientRect().right > 390).map((part) => part.textContent));
    assert.deepEqual(outside, [], address);
  }
});

test("the attempts are the requests that the service has received", async () => {
  isRepaired = true;
  await waitFor("the saga ends", async () => (await cluster.ask(`/v1/sagas/${xid}`)).state === "ENDED");
  await waitFor("the history has it", () => open().then(() => row("undo 1 rooms").count()));
  assert.equal(await row("undo 2 payments").locator("td").nth(4).textContent(), String(refunds));
  assert.equal(await tab.title(), `Saga ${KEY} · Verdict`);
});

test("a failure of the leader's log is not shown as a step's error", async () => {
  const STEPS = 24;
  const saga = await start("crowd", ...Array.from({ length: STEPS }, () => ({ resource: "held", after: [] })));
  await waitFor("all steps are sent", () => held.length === STEPS);
  // So that the node finds all replies at once.
  node.child.kill("SIGSTOP");
  await Promise.all(held.splice(0).map((reply) => once(reply.writeHead(201, { location: "/held/1" }).end("{}"), "finish")));
  node.child.kill("SIGCONT");
  await waitFor("a step whose note was refused is repeated", () => held.length > 0);
  for (const address of ["/transactions", `/transactions/${saga.xid}`]) {
    await tab.goto(address);
    assert.match(await tab.locator("main").textContent(), /crowd/);
    assert.doesNotMatch(await tab.locator("main").textContent(), /could not append/, address);
  }
});
