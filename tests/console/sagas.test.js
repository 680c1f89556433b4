// The table of sagas, with 10,000 open ones. PICTURES names a folder for screenshots.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { after, before, test } from "node:test";
import { Cluster, exitUnlessFull, openBrowser, waitFor } from "./cluster.js";

exitUnlessFull();

const folder = mkdtempSync(`${tmpdir()}/sagas-`);
const broken = new Set(["/mail", "/payments", "/undo-rooms"]);
const service = createServer(({ url }, reply) => {
  if (broken.has(url)) reply.writeHead(503).end("<h1>Down for maintenance</h1> ".repeat(20));
  else reply.end("{}");
});
const APPROVAL = { resource: "approval", give_up_after: "2d" };
let cluster, browser, tab;

const start = (key, ...steps) => cluster.ask("/v1/sagas", { steps, time_limit: "5d", wait: "0s" }, { "idempotency-key": key });
const find = (key) => cluster.ask(`/v1/sagas?key=${encodeURIComponent(key)}`);
const column = (place) => tab.locator(`.dense tbody td:nth-child(${place})`).allTextContents();
const names = () => tab.locator("td.name a").allTextContents();
const picture = (name) => process.env.PICTURES && tab.screenshot({ path: `${process.env.PICTURES}/${name}.png` });

async function press(name, role = "button") {
  await Promise.all([tab.waitForEvent("load"), tab.getByRole(role, { name }).click()]);
}

/** Returns the keys. */
async function search({ key = "", state = "any", resource = "" }) {
  await tab.goto("/sagas");
  await tab.getByLabel("Key, id or reason").fill(key);
  await tab.getByLabel("State").selectOption({ label: state });
  await tab.getByLabel("Resource").fill(resource);
  await press("Search");
  return names();
}

before(async () => {
  await once(service.listen(0, "127.0.0.1"), "listening");
  const url = `http://127.0.0.1:${service.address().port}`;
  const table = (name) => `[web.${name}]\naction = "${url}/${name}"\nundo = "${url}/undo-${name}"\n`;
  writeFileSync(`${folder}/web.toml`, ["mail", "payments", "rooms"].map(table).join(""));
  browser = await openBrowser();
  cluster = new Cluster();
  await cluster.start("--web", `${folder}/web.toml`, "--resource", "pause=timer");
  tab = await browser.newPage({ baseURL: cluster.console, viewport: { width: 1280, height: 900 } });
  await start("<b>trial</b>", { resource: "pause", payload: "1d" }, APPROVAL);
  await start("letter", { resource: "mail", kind: "RETRIABLE" });
  await start("charge", { resource: "payments" });
  await start("room", { resource: "rooms" }, { ...APPROVAL, give_up_after: "10ms" });
  await start("four eyes", APPROVAL, APPROVAL);
  let next = 5;
  await Promise.all(Array.from({ length: 32 }, async () => {
    while (next < 10_000) await start(`Order ${next++}`, APPROVAL);
  }));
  await waitFor("three sagas fail", async () => (await search({ state: "failing" })).length === 3);
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
  service.close();
  rmSync(folder, { recursive: true });
});

test("each row says what its saga waits for, and until when", async () => {
  await tab.goto("/sagas");
  await picture("sagas");
  const keys = await names();
  const cells = await Promise.all([3, 4, 6].map(column));
  const row = (key) => cells.map((texts) => texts[keys.indexOf(key)]).join(" | ");
  assert.match(row("<b>trial</b>"), /^waiting for a timer \| pause 1 of 2 \| in 4 d/);
  assert.match(row("four eyes"), /^waiting for approval \| approval 1 of 2 \| in 1 d/);
  assert.match(row("charge"), /^running failing \| payments 1 of 1.*answered with status 503.*… details.*<h1>.* \| in 4 d/);
  assert.match(row("letter"), /^finishing failing \| mail 1 of 1.* \| –/);
  assert.match(row("room"), /^undoing failing \| rooms 1 of 2/);
});

test("filters search all sagas, and stay for the next page", async () => {
  assert.deepEqual(await search({ key: "oRDER 9999" }), ["Order 9999"]);
  assert.deepEqual(await search({ state: "undoing" }), ["room"]);
  assert.deepEqual(await search({ resource: "mail" }), ["letter"]);
  const first = await search({ key: "der 77", state: "waiting for approval" });
  await press("Next page", "link");
  assert.deepEqual([first.length, new Set([...first, ...(await names())]).size], [100, 111]);
  await tab.goto("/transactions?until=1h");
  await tab.getByText("No transaction matches.").waitFor();
  await start("one too many", APPROVAL);
  await tab.reload();
  await tab.getByText("The next page continues the search.").waitFor();
  assert.equal((await tab.goto("/sagas?state=happy")).status(), 400);
});

test("the overview has one notice for all failing services", async () => {
  await tab.goto("/");
  await picture("overview");
  const lines = await tab.locator(".attention li", { hasText: "503" }).locator(".finding > a").allTextContents();
  assert.ok(lines.length === 3 && lines.every((line) => line.includes("answered with status 503")), String(lines));
  assert.equal(await tab.getByText("it is called again").count(), 1);
});

test("several are approved at once, and one for which it is too late is named", async () => {
  const keys = await search({ key: "der 123" });
  await tab.getByLabel("Select all").check();
  const late = keys.pop();
  const { xid } = await find(late);
  await cluster.ask(`/v1/sagas/${xid}/cancel`, { reason: "first" });
  await press("Approve");
  assert.deepEqual(await tab.locator(".notice").allTextContents(), ["10 sagas were approved.", `${late}: it is aborted already`]);
  for (const key of keys) assert.equal((await find(key)).outcome, "COMMITTED");
});

test("an approval reaches only the signal that was shown", async () => {
  await tab.goto("/sagas");
  const keys = ["four eyes", "<b>trial</b>"];
  for (const key of keys) await tab.getByLabel(`Select ${key}`).check();
  await cluster.ask(`/v1/sagas/${(await find(keys[0])).xid}/signal`, { approve: true, step: 1 });
  await press("Approve");
  await tab.getByText("it waits for no approval").waitFor();
  await search({ key: keys[0] });
  assert.deepEqual(await column(4), ["approval 2 of 2"]);
});

test("a selection outlasts refreshes and Enter, and a cancel needs a reason", async () => {
  await search({ key: "der 4711" });
  await tab.getByLabel("Select Order").check();
  await tab.getByLabel("selected sagas, reason").press("Enter");
  await tab.waitForTimeout(6000);
  await press("Cancel");
  assert.match(await tab.getByRole("alert").textContent(), /needs a reason/);
  await tab.goBack();
  await tab.getByLabel("Select Order").check();
  await tab.getByLabel("selected sagas, reason").fill("out of stock");
  const { xid } = await find("Order 4711");
  await press("Cancel");
  assert.match((await cluster.ask(`/v1/sagas/${xid}`)).reason.text, /out of stock/);
});

test("failing sagas are retried", async () => {
  await search({ state: "failing" });
  await tab.getByLabel("Select all").check();
  await press("Retry");
  assert.deepEqual(await tab.locator(".notice").allTextContents(), ["3 sagas were retried."]);
  broken.clear();
  await waitFor("none fails", async () => (await search({ state: "failing" })).length === 0);
});
