// The one list of transactions, a saga's page, and errors. PICTURES names a folder for screenshots.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { after, before, test } from "node:test";
import { Cluster, exitUnlessFull, freePort, openBrowser, waitFor } from "./cluster.js";

exitUnlessFull();

const folder = mkdtempSync(`${tmpdir()}/transactions-`);
const broken = new Set(["/payments", "/card"]);
const called = new Set();
const LONG_BODY = `${"Down for maintenance. ".repeat(7)}Try later.`;
const service = createServer(({ url }, reply) => {
  called.add(url);
  reply.writeHead(broken.has(url) ? 503 : 200).end(broken.has(url) ? LONG_BODY : '{"id":"r_17"}');
});
const INPUT = String.raw`{"z":1.10,"id":12345678901234567890123, "a":[1e3,{ },[]],"2":"<b>\"{,: \\","z":null}`;
const APPROVAL = { resource: "approval" };
let cluster, browser, tab, booked, inDoubt, between;

const start = (key, ...steps) => cluster.ask("/v1/sagas", { steps, time_limit: "5d", wait: "0s" }, { "idempotency-key": key });
const picture = (name) => process.env.PICTURES && tab.screenshot({ path: `${process.env.PICTURES}/${name}.png`, fullPage: true });
const names = () => tab.locator("td.name a").allTextContents();
const list = (address) => tab.goto(address).then(names);
const state = (words) => tab.locator(".state").getByText(words, { exact: true }).waitFor();

async function press(name, role = "button") {
  await Promise.all([tab.waitForEvent("load"), tab.getByRole(role, { name, exact: true }).click()]);
}

async function cancel() {
  await tab.getByLabel("Reason to cancel").fill("changed plans");
  await press("Cancel");
}

async function waitForRefresh() {
  await tab.evaluate(() => document.querySelector("[data-refresh]").classList.add("old"));
  await tab.locator(".old").waitFor({ state: "detached" });
}

before(async () => {
  await once(service.listen(0, "127.0.0.1"), "listening");
  const table = (name, port = service.address().port) => `[web.${name}]\naction = "http://127.0.0.1:${port}/${name}"\nundo = "none"\n`;
  const tables = [table("rooms"), table("card"), table("payments"), "attempts = 1\n", table("stock", await freePort())];
  writeFileSync(`${folder}/web.toml`, tables.join(""));
  browser = await openBrowser();
  cluster = new Cluster();
  await cluster.start("--web", `${folder}/web.toml`);
  tab = await browser.newPage({ baseURL: cluster.console, viewport: { width: 1280, height: 700 } });
  booked = (await cluster.commit({ seats: "bus 42, seat 7" })).xid;
  await waitFor("the history has it", async () => (await list("/history")).length === 1);
  await start("dropped", APPROVAL);
  await cluster.ask("/v1/sagas/dropped/cancel", { reason: "sold out" });
  await waitFor("the history has both", async () => (await list("/history")).length === 2);
  between = (await cluster.ask("/v1/history")).transactions[0].ended_ms;
  await start("parked", { resource: "rooms", payload_text: INPUT }, { resource: "payments" });
  cluster.museum.isLost = true;
  inDoubt = (await cluster.commit({ seats: "bus 42, seat 8", museum: "two tickets" })).xid;
  await start("unreached", { resource: "stock" });
  await start("waiting", APPROVAL);
  await waitFor("three fail", async () => (await list("/transactions?state=failing")).length === 3);
  await waitFor("one is parked", async () => (await list("/transactions?state=needs+an+operator")).length === 1);
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
  service.close();
  rmSync(folder, { recursive: true });
});

test("one list has open and ended transactions and sagas, each on exactly one page", async () => {
  const all = [inDoubt, "parked", "unreached", "waiting", "dropped", booked];
  assert.deepEqual(await list("/transactions"), all);
  await picture("list");
  for (const limit of [1, 3]) {
    const paged = await list(`/transactions?limit=${limit}`);
    while (await tab.getByText("Next page").count()) paged.push(...(await press("Next page", "link").then(names)));
    assert.deepEqual(paged, all);
  }
});

test("filters select the same at each address, and the form keeps them", async () => {
  const sagas = ["parked", "unreached", "waiting"];
  for (const [address, expected] of [
    ["/sagas", [...sagas, "dropped"]],
    ["/sagas?key=PARK&state=&resource=", ["parked"]],
    ["/history?text=sold&outcome=&sagas=true", ["dropped"]],
    ["/history?outcome=COMMITTED", [booked]],
    [`/history?since_ms=${between}`, ["dropped"]],
    [`/history?until_ms=${between}`, [booked]],
    ["/transactions?in_doubt=true", [inDoubt]],
    ["/transactions?heuristic=true", []],
    ["/transactions?older_than=1h", []],
    ["/transactions?waits_for=stock", ["unreached"]],
    ["/transactions?resource=seats", [inDoubt, booked]],
    [`/transactions?text=${inDoubt}`, [inDoubt]],
    ["/transactions?state=open&since=1h&until=2999-01-01", [inDoubt, ...sagas]],
    ["/transactions?since=2999-01-01+14:00", []],
    ["/transactions?until=9999999d", []],
  ]) {
    assert.deepEqual(await list(address), expected, address);
    assert.equal(await tab.locator("nav [aria-current]").textContent(), "Transactions");
    assert.deepEqual(await press("Search").then(names), expected, address);
  }
  assert.equal((await tab.goto("/transactions?since=yesterday")).status(), 400);
  assert.match(await tab.getByRole("alert").textContent(), /^since: .*15m/);
});

test("a short error is shown whole", async () => {
  for (const [place, address] of ["/transactions?text=unreached", "/resources", "/in-doubt", "/transactions/unreached"].entries()) {
    await tab.goto(address);
    const error = tab.locator(".error", { hasText: "Connection refused" }).last();
    assert.match(await error.innerText(), /did not answer.*Connection refused \(os error \d+\)$/, address);
    assert.equal(await error.locator("..").locator("details.chain").count(), 0, address);
    await picture(`error-${place}`);
  }
});

test("a long error shows its beginning, and its opened details outlast a refresh", async () => {
  for (const address of ["/transactions?text=parked", "/resources", "/in-doubt", "/transactions/parked"]) {
    await tab.goto(address);
    const error = tab.locator(".error", { hasText: "Down for maintenance" }).last();
    const details = error.locator("..").locator("details.chain");
    const whole = await details.locator("p").textContent();
    assert.ok(whole.includes(LONG_BODY), whole);
    assert.equal(await error.innerText(), `${whole.slice(0, 160)}…`, address);
    assert.ok(await details.locator("p").isHidden(), address);
    await details.getByText("details", { exact: true }).click();
    if (address === "/resources") {
      await waitForRefresh();
      assert.ok(await tab.evaluate(() => document.activeElement.matches("summary")));
    }
    assert.ok(await details.locator("p").isVisible(), address);
  }
  await picture("long-error");
});

test("the overview shows its findings whole", async () => {
  await tab.goto("/");
  await tab.locator(".finding > a", { hasText: LONG_BODY }).first().waitFor();
  await tab.locator(".finding > a", { hasText: /Connection refused \(os error \d+\)$/ }).waitFor();
  assert.equal(await tab.locator(".finding details").count(), 0);
});

test("a parked saga's page has its state, deadline and exact JSON, and Retry ends it", async () => {
  await tab.goto("/transactions/parked");
  await picture("parked");
  assert.match(await tab.locator(".state").textContent(), /^needs an operator failing Begun .* ago Deadline in 4 d 23 h$/);
  assert.doesNotMatch(await tab.locator("main").innerText(), /VOTING|goes on/);
  assert.equal(await tab.locator("pre").first().textContent(), String.raw`{
  "z": 1.10,
  "id": 12345678901234567890123,
  "a": [
    1e3,
    {},
    []
  ],
  "2": "<b>\"{,: \\",
  "z": null
}`);
  broken.delete("/payments");
  await press("Retry");
  await state("COMMITTED");
});

test("Cancel aborts a saga, with a reason that was typed before a refresh", async () => {
  await tab.goto("/transactions/waiting");
  await state("waiting for approval");
  await tab.getByLabel("Reason to cancel").fill("<i>no</i> budget");
  await tab.getByLabel("Reason to cancel").blur();
  await waitForRefresh();
  await picture("waiting");
  await press("Cancel");
  await state("ABORTED");
  await tab.locator(".notice").getByText("<i>no</i> budget").waitFor();
});

test("a cancel says that a sent pivot is deciding, and the page follows the saga to its end", async () => {
  await start("pivot", { resource: "rooms" }, { resource: "card", kind: "PIVOT" });
  await waitFor("the pivot is sent", () => called.has("/card"));
  await tab.goto("/transactions/pivot");
  await Promise.all([cancel(), assert.rejects(cluster.ask("/v1/sagas/pivot/cancel", {}), /the pivot is deciding/)]);
  await tab.locator(".notice.warn", { hasText: "the pivot is deciding" }).waitFor();
  await picture("pivot");
  broken.delete("/card");
  await tab.getByText("The cancel came too late").waitFor();
  await tab.locator("body:not(.stale, :has([data-refresh], main button))").waitFor();
});

test("the JSON API takes a saga's key for its xid", async () => {
  const key = "order 7/a+b?%";
  const [{ xid }, path] = [await start(key, APPROVAL), `/v1/sagas/${encodeURIComponent(key)}`];
  assert.equal((await cluster.ask(path)).xid, xid);
  await cluster.ask(`${path}/signal`, { approve: true });
  await waitFor("it commits", async () => (await cluster.ask(path)).outcome === "COMMITTED");
  await assert.rejects(cluster.ask("/v1/sagas/nobody/cancel", {}), /"status":404/);
  await assert.rejects(cluster.ask("/v1/sagas/%FF"), /"status":400/);
});

test("a transaction in doubt has its key as the heading, and a time axis up to now", async () => {
  const branches = [{ resource: "seats", payload: "bus 42, seat 9" }, { resource: "museum", payload: "one ticket" }];
  const { xid } = await cluster.ask("/v1/transactions", { branches, commit: true }, { "idempotency-key": "trip 9" });
  await tab.goto(`/transactions/${xid}`);
  await picture("in-doubt");
  assert.equal(await tab.locator("h1").textContent(), "Transaction trip 9");
  await tab.locator(".timeline").getByText(/ s \(now\)$/).waitFor();
});
