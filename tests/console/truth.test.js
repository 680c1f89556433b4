// What the console reports must be so: how fresh a page is, what an action has done, and who did it why.

import assert from "node:assert/strict";
import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { DatabaseSync } from "node:sqlite";
import { after, before, test } from "node:test";
import { promisify } from "node:util";
import { Client, PostgresResource } from "../../sdk/typescript/dist/index.js";
import { Servers, VERDICT, execute } from "../../sdk/typescript/build/test/servers.js";
import { Cluster, freePort, openBrowser, waitFor } from "./cluster.js";

const pg = createRequire(new URL("../../sdk/typescript/package.json", import.meta.url))("pg");
const servers = new Servers();
const { folder } = servers;
const WORDS = "Guest did not answer our calls, so the offer timed out";
const APPROVAL = { resource: "approval" };
const DESK = { width: 1280, height: 900 };
const service = createServer(({ url }, reply) => {
  if (url === "/offers") reply.writeHead(409).end(WORDS);
  else if (["/mail", "/undo-rooms"].includes(url)) reply.writeHead(503).end("down");
  else reply.end("{}");
});
const cluster = new Cluster();
let browser, tab, bank, refused, lateMail;

const start = (key, ...steps) => cluster.ask("/v1/sagas", { steps, time_limit: "5d", wait: "0s" }, { "idempotency-key": key });
const find = (key) => cluster.ask(`/v1/sagas?key=${encodeURIComponent(key)}`);
const names = () => tab.locator("td.name a").allTextContents();
const notices = () => tab.locator("main .notice").allTextContents();
const field = (name) => tab.getByRole("textbox", { name, exact: true });
const verdict = (...words) => promisify(execFile)(VERDICT, [...words, "--node", cluster.firstNode]).then(({ stdout }) => stdout.trim());
const resource = async (name) => (await cluster.ask("/v1/resources")).find((it) => it.resource === name);

async function press(name) {
  await Promise.all([tab.waitForEvent("load"), tab.getByRole("button", { name, exact: true }).click()]);
}

/** Starts a saga, and opens its page once it shows the form for its approval. */
async function openApproval(key, ...later) {
  const { xid } = await start(key, APPROVAL, ...later);
  await tab.goto(`/transactions/${xid}`);
  return xid;
}

async function selectAll(text, count) {
  await tab.goto(`/sagas?state=open&text=${text}`);
  await tab.getByLabel("Select all").check();
  assert.equal((await names()).length, count);
}

before(async () => {
  await once(service.listen(0, "127.0.0.1"), "listening");
  const table = (name, port = service.address().port) =>
    `[web.${name}]\naction = "http://127.0.0.1:${port}/${name}"\nundo = "http://127.0.0.1:${port}/undo-${name}"\n`;
  const tables = [table("rooms"), table("cars"), table("mail"), table("stock", await freePort()), table("offers"), "refuse = [409]\n"];
  writeFileSync(`${folder}/web.toml`, tables.join(""));
  browser = await openBrowser();
  [bank] = await servers.startPostgres(["bank"]);
  await cluster.start("--web", `${folder}/web.toml`, "--resource", `bank=${bank}`);
  tab = await browser.newPage({ baseURL: cluster.console, viewport: DESK });
  tab.setDefaultTimeout(15_000);
  lateMail = await start("late mail", APPROVAL, { resource: "mail" });
  const branches = [{ resource: "seats", payload: "bus 42, seat 7" }, { resource: "wallet", payload: "alice, 99999.00" }];
  refused = await cluster.ask("/v1/transactions", { branches, commit: true }, { "idempotency-key": "too dear" });
  await waitFor("the history has it", async () => (await cluster.ask("/v1/history")).transactions.length > 0);
});

after(async () => {
  await browser?.close();
  await cluster.stop();
  service.close();
  await servers.stop();
});

test("the audit has each action of a person with its reason, its key and a link, and none of an application", async () => {
  const expected = [];
  for (const [button, label, verb] of [
    ["Cancel", "Reason to cancel", "asked to cancel"],
    ["Approve", "Reason", "approved step 1 of"],
    ["Reject", "Reason", "rejected step 1 of"],
  ]) {
    const key = `<i>${button}</i> me`;
    const xid = await openApproval(key);
    if (button === "Approve") await field("Result for later steps").fill("card 4111");
    await field(label).fill(`<b>why</b> ${button}`);
    await press(button);
    expected.unshift([`${verb} ${xid} with the key "${key}"`, `<b>why</b> ${button}`, `/transactions/${xid}`]);
  }
  const { xid } = await start("typed", APPROVAL);
  await verdict("tx", "signal", "typed", "--approve", "--reason", "by phone");
  expected.unshift([`approved step 1 of ${xid} with the key "typed"`, "by phone", `/transactions/${xid}`]);
  await start("by a program", APPROVAL);
  await cluster.ask("/v1/sagas/by a program/cancel", { reason: "routine" });
  await tab.goto("/audit");
  const rows = await tab.locator("tbody tr").evaluateAll((rows) =>
    rows.map(({ cells }) => [cells[2].textContent, cells[3].textContent, cells[2].querySelector("a")?.pathname]));
  assert.deepEqual(rows.slice(0, expected.length), expected);
  assert.doesNotMatch(await tab.content(), /card 4111/);
});

test("the history names the branch that refused, for the list and the page", async () => {
  await tab.goto("/transactions?text=too+dear");
  assert.match(await tab.locator("td .error").textContent(), /^REFUSED: branch 2 \(wallet\) refused: /);
  await tab.goto(`/transactions/${refused.xid}`);
  assert.match(await tab.locator(".notice .error").textContent(), /^REFUSED: branch 2 \(wallet\) refused: /);
});

test("the key of an aborted transaction leads to it, and an unknown key is called so", async () => {
  await tab.goto("/transactions/too dear");
  assert.equal(await tab.locator(".heading .xid").textContent(), refused.xid);
  assert.match(await verdict("tx", "show", "too dear"), new RegExp(refused.xid));
  assert.equal((await tab.goto("/transactions/too")).status(), 404);
  assert.match(await tab.getByRole("alert").textContent(), /^no transaction holds the key "too"/);
});

test("a person's or a service's words stay, also if they sound like a network error", async () => {
  await openApproval("words of a person");
  await field("Reason").fill(WORDS);
  await press("Reject");
  await start("words of a service", { resource: "offers" });
  await waitFor("both have ended", () => tab.goto("/history?text=words+of").then(names).then((found) => found.length === 2));
  assert.equal(await tab.locator("td .error", { hasText: WORDS }).count(), 2);
  for (const key of await names()) {
    await tab.goto(`/transactions/${key}`);
    await tab.locator(".notice .error", { hasText: WORDS }).waitFor();
  }
});

test("a bulk action counts only what it has changed, and names the others by their keys", async () => {
  for (const [button, verb, obstacle] of [["Cancel", "cancelled", "it is aborted already"], ["Retry", "retried", "it has ended already"]]) {
    const [gone, open] = [`bulk-${button} 1`, `bulk-${button} 2`];
    for (const key of [gone, open]) await start(key, APPROVAL);
    await selectAll(`bulk-${button}`, 2);
    await cluster.ask(`/v1/sagas/${gone}/cancel`, { reason: "elsewhere" });
    await waitFor("it has ended", async () => (await find(gone)).state === "ENDED");
    await tab.locator(".selection input").first().fill("tidying up");
    await press(button);
    const idle = `${open}: none of its calls has failed, so there is nothing to retry`;
    const [count, ...others] = await notices();
    assert.equal(count, button === "Cancel" ? `1 saga was ${verb}.` : `0 sagas were ${verb}.`);
    assert.deepEqual(others.toSorted(), [`${gone}: ${obstacle}`, ...(button === "Retry" ? [idle] : [])]);
  }
});

test("a second approval says that its result is not recorded", async () => {
  const DROPPED = /approved already with another result, which stays/;
  await start("twice 1", APPROVAL);
  await start("twice 2", APPROVAL, APPROVAL);
  await start("twice 3", APPROVAL);
  await selectAll("twice", 3);
  for (const key of ["twice 1", "twice 2"]) await cluster.ask(`/v1/sagas/${key}/signal`, { approve: true, step: 1, result: 1 });
  await tab.locator(".selection input").last().fill("2");
  await press("Approve");
  const [count, ...others] = await notices();
  assert.equal(count, "1 saga was approved.");
  assert.deepEqual(others.map((text) => DROPPED.test(text) && text.split(":")[0]).toSorted(), ["twice 1", "twice 2"]);
  await assert.rejects(verdict("tx", "signal", "twice 2", "--approve", "--step", "1", "--result", "2"), DROPPED);
  await verdict("tx", "signal", "twice 2", "--approve", "--step", "1", "--result", "1");

  await tab.goto("/transactions/twice 2");
  await field("Result for later steps").fill("4");
  await cluster.ask("/v1/sagas/twice 2/signal", { approve: true, step: 2, result: 3 });
  await press("Approve");
  assert.match(await tab.getByRole("alert").textContent(), DROPPED);
});

test("a step waits for its resource only from its turn on", async () => {
  await start("before its turn", APPROVAL, { resource: "rooms" }, { resource: "mail" });
  for (const key of ["past its turn", "undone"]) await start(key, { resource: "cars" }, { resource: "rooms" }, APPROVAL);
  await waitFor("both wait for approval", async () => (await cluster.ask("/v1/sagas/undone")).results[2] !== undefined);
  await cluster.ask("/v1/sagas/undone/cancel", {});
  await waitFor("the undo fails", async () => (await resource("rooms")).error);
  await tab.goto("/in-doubt/rooms");
  assert.deepEqual(await names(), ["undone"]);
  await tab.goto("/in-doubt/cars");
  assert.deepEqual(await names(), []);
  assert.deepEqual([(await resource("rooms")).unsettled, (await resource("cars")).unsettled], [1, 0]);
  assert.doesNotMatch(await verdict("tx", "list", "--waits-for", "rooms"), /its turn/);

  const approvedAt = Date.now();
  await cluster.ask(`/v1/sagas/${lateMail.xid}/signal`, { approve: true });
  await waitFor("the mail fails", async () => (await resource("mail")).error);
  const { oldest_ms: waited } = await resource("mail");
  assert.ok(0 < waited && waited <= Date.now() - approvedAt + 500, `${waited} ms`);
  await tab.goto("/in-doubt");
  await tab.getByText("mail: 1 branch waits").waitFor();
});

test("the bar of a step that was never sent ends with the abort", async () => {
  await start("unsent", { resource: "rooms" }, { resource: "stock" });
  await waitFor("the stock is not reached", async () => (await resource("stock")).error);
  await cluster.ask("/v1/sagas/unsent/cancel", {});
  await tab.goto("/transactions/unsent");
  const bar = (state) => tab.locator(".lanes line", { hasText: state });
  await bar("failing").waitFor({ state: "attached" });
  assert.equal(await bar("never sent").getAttribute("x2"), await bar("failing").getAttribute("x1"));
});

test("Approve and Reject come before the steps, and Cancel after them", async () => {
  await openApproval("in order");
  const parts = await tab.locator("main button, table.calls").evaluateAll((parts) => parts.map((it) => (it.rows ? "steps" : it.textContent)));
  assert.deepEqual(parts, ["Approve", "Reject", "Retry", "steps", "Cancel"]);
});

test("a wrong filter is named, and its form stays", async () => {
  for (const [address, name, value, problem] of [
    ["/transactions?since=yesterday", "since", "yesterday", /^since: write/],
    ["/transactions?since=1h&until=2h", "until", "2h", /later than until/],
    ["/live?resource=Seats", "resource", "Seats", /Seats/],
  ]) {
    assert.equal((await tab.goto(address)).status(), 400, address);
    assert.match(await tab.getByRole("alert").textContent(), problem);
    assert.equal(await tab.locator(`input[name=${name}]`).inputValue(), value);
  }
  await assert.rejects(cluster.ask("/v1/history?since_ms=2000&until_ms=1000"), /later than until/);
});

test("at 390 pixels, an id stays beside its badge, and the time line fits", async (t) => {
  t.after(() => tab.setViewportSize(DESK));
  const { xid } = await cluster.commit({ seats: "bus 42, seat 8" });
  await tab.setViewportSize({ width: 390, height: 800 });
  await waitFor("it is listed", () => tab.goto(`/history?text=${xid}`).then(names).then((found) => found.length === 1));
  const spills = await tab.locator("td.name").evaluate((cell) => cell.scrollWidth > cell.clientWidth);
  assert.ok(!spills, "the id leaves its cell");
  await tab.goto(`/transactions/${refused.xid}`);
  assert.ok(await tab.locator(".timeline").evaluate((figure) => figure.scrollWidth <= figure.clientWidth));
});

test("a heuristic outcome is on the overview until an operator removes it from its list", async () => {
  cluster.museum.isLost = true;
  const { xid } = await cluster.commit({ seats: "bus 42, seat 9", museum: "two tickets" });
  await cluster.ask(`/v1/transactions/${xid}/resolve`, { branch: 2, ended: "ROLLED_BACK", force: true, reason: "the disk burnt" });
  await tab.goto("/");
  await tab.getByRole("link", { name: "1 transaction has a branch that may have ended against" }).click();
  await tab.locator("tr", { hasText: xid }).getByText("branch 2 (museum) was rolled back").waitFor();
  await field("Reason").fill("tickets issued by hand");
  await press("Remove them all");
  assert.deepEqual(await notices(), ["1 transaction was removed from the list."]);
  await tab.goto("/transactions?heuristic=true");
  assert.deepEqual(await names(), []);
});

test("the overview shows which session waits for the lock of which", async () => {
  const lock = (name, then) => execute(`${bank}?application_name=${name}`, `SELECT pg_advisory_lock(1); ${then}`);
  const sessionOf = async (name) => (await execute(bank, `SELECT pid FROM pg_stat_activity WHERE application_name = '${name}'`))[0]?.pid;
  const holding = assert.rejects(lock("holder", "SELECT pg_sleep(60)"), /canceling statement/);
  await waitFor("the lock is held", async () => (await execute(bank, "SELECT 1 FROM pg_locks WHERE locktype = 'advisory'")).length > 0);
  const [holder, waiting] = [await sessionOf("holder"), lock("waiter", "SELECT 1")];
  try {
    await tab.goto("/");
    const row = tab.locator("#lock-waits + div tbody tr");
    await row.waitFor();
    assert.match((await row.locator("th, td").allTextContents()).join("|"), new RegExp(`^bank\\|.*\\b${await sessionOf("waiter")}\\b.*\\|.*\\b${holder}\\b`));
  } finally {
    await execute(bank, `SELECT pg_cancel_backend(${holder})`);
    await Promise.all([holding, waiting]);
  }
});

test("a commit that a loaded dump has undone is on the page of lost commits, with its key", async (t) => {
  const [client, pool] = [new Client({ nodes: [cluster.firstNode] }), new pg.Pool({ connectionString: bank })];
  t.after(() => Promise.all([client.close(), pool.end()]));
  const database = new PostgresResource(client, "bank", pool);
  const marker = () => execute(bank, "SELECT at_ms FROM verdict_cluster.marker").then(([row]) => row?.at_ms, () => undefined);
  // Only a marker between a commit and the dump proves on which side of the dump the commit lies.
  async function book(key) {
    const before = await marker();
    await client.atomic(async (booking) => {
      await (await database.enlist(booking)).query("INSERT INTO booking VALUES ($1)", [key]);
      booking.add("seats", `bus 9, ${key}`);
    }, { key });
    await waitFor("the leader has written a marker", async () => (await marker()) !== before);
  }
  await execute(bank, "CREATE TABLE booking (name text)");
  await book("seat 1");
  const dump = execFileSync("pg_dump", ["--format=custom", bank]);
  await book("seat 2");
  await book("seat 3");
  execFileSync("pg_restore", ["--clean", `--dbname=${bank}`], { input: dump });

  const row = tab.locator("tbody tr", { hasText: "seat 3" });
  await waitFor("the page lists it", async () => (await tab.goto("/losses")) && (await row.count()) > 0, 60);
  assert.match(await row.locator("[data-label='Lost in']").textContent(), /^bank/);
  assert.match((await notices()).join(), /bank has lost/);
  await row.getByRole("link").click();
  await tab.getByText("seat 3").first().waitFor();
});

test("the outbox page counts the events that no relay publishes", async (t) => {
  servers.operate(`${folder}/shop.db`, "outbox", "init", "--config", "relay.toml");
  using shop = new DatabaseSync(`${folder}/shop.db`);
  const insert = shop.prepare("INSERT INTO verdict_outbox (id, at, topic, key, version, payload) VALUES (?, ?, 'trips', 'trip 7', ?, x'01')");
  for (const version of [1, 2]) insert.run(crypto.randomUUID(), Date.now() * 1000, version);
  const flags = ["--listen", `127.0.0.1:${await freePort()}`, "--node", cluster.firstNode, "--outbox", "relay.toml"];
  const child = spawn(VERDICT, ["console", ...flags], { cwd: folder, stdio: ["ignore", "pipe", "inherit"] });
  t.after(() => child.kill());
  const [printed] = await once(child.stdout, "data");
  await tab.goto(String(printed).split("\n")[0]);
  await tab.getByRole("link", { name: "Outbox" }).click();
  await tab.getByText("Events wait, and no relay publishes them").waitFor();
  const counts = await tab.locator("tbody td:nth-child(3)").allTextContents();
  assert.deepEqual(counts.filter((count) => count !== "0"), ["2"]);
});

test("the list tells the sagas of two tenants with the same key apart", async () => {
  writeFileSync(`${folder}/tenants.toml`, 'tenants.north.clients = ["north"]\ntenants.south.clients = ["south"]\n');
  await verdict("apply", "--file", `${folder}/tenants.toml`, "--yes");
  for (const name of ["north", "south"]) {
    const headers = { authorization: `Bearer ${await verdict("token", "create", name, "--role", "client")}`, "idempotency-key": "shared key" };
    await cluster.ask("/v1/sagas", { steps: [APPROVAL], wait: "0s" }, headers);
  }
  await tab.goto("/sagas?text=shared+key");
  assert.deepEqual((await tab.locator("td.name").allTextContents()).toSorted(), ["shared key saga of north", "shared key saga of south"]);
});

test("a revoked token leads to the login, and that back to the page", async (t) => {
  t.after(() => tab.context().clearCookies());
  const address = "/transactions?text=late+mail&state=open";
  const create = (name) => verdict("token", "create", name, "--role", "operator");
  const [first, second] = [await create("anna"), await create("otto")];
  const logIn = (token) => tab.getByLabel("Token").fill(token).then(() => press("Log in"));
  for (const next of ["//localhost:1/", "/\\localhost:1/", "/\t/localhost:1/", "http://localhost:1/"]) {
    const reply = await tab.request.post("/login", { form: { token: first, next }, maxRedirects: 0 });
    assert.equal(reply.headers().location, "/", next);
  }
  await tab.goto("/");
  await verdict("token", "revoke", "anna");
  await tab.getByText("Your token is not valid any more").waitFor();
  await tab.goto(address);
  await logIn("mistyped");
  await logIn(second);
  assert.equal(tab.url(), cluster.console + address);
});

test("a page says that it is paused while it is in use, and stale while its node hangs", async (t) => {
  const node = 2;
  const line = tab.getByRole("status");
  await tab.goto(cluster.consoleOfNode2);
  await tab.locator("main a").first().focus();
  await line.getByText(/paused since .* has the focus/).waitFor();
  cluster.signal(node, "SIGSTOP");
  t.after(() => cluster.signal(node, "SIGCONT"));
  await line.getByText(/not up to date since .*: the node does not answer/).waitFor();
  await tab.locator("main a").first().blur();
  cluster.signal(node, "SIGCONT");
  await tab.locator("body:not(.stale) .freshness:empty").waitFor({ state: "attached" });
});
