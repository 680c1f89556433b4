import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { after, before, test } from "node:test";
import { Cluster, exitUnlessFull, openBrowser, waitFor } from "./cluster.js";

exitUnlessFull();

const AXE = readFileSync(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");
const WIDE = { width: 1280, height: 900 };
const PHONE = { width: 390, height: 844 };

let cluster, browser, booked, refused, inDoubt, waiting, undone;

const startSaga = (key) => {
  const steps = [{ resource: "approval", payload: { note: `<b>${"long".repeat(40)}</b>` } }];
  return cluster.ask("/v1/sagas", { steps, time_limit: "3d", wait: "0s" }, { "idempotency-key": key });
};

before(async () => {
  // One after the other, so that `after` stops each even if the next fails.
  browser = await openBrowser();
  cluster = new Cluster();
  await cluster.start();
  booked = await cluster.commit({ seats: "bus 42, seat 7", wallet: "alice, 30.00" });
  refused = await cluster.commit({ seats: "bus 42, seat 7", wallet: "alice, 30.00" });
  cluster.museum.isLost = true;
  inDoubt = await cluster.commit({ seats: "bus 42, seat 8", museum: "two tickets" });
  assert.equal(inDoubt.outcome, "COMMITTED");
  waiting = await startSaga("order 1");
  const steps = [
    { resource: "seats", payload_text: "bus 42, seat 9" },
    { resource: "approval", payload: { note: "long".repeat(100) } },
    { resource: "seats", payload_text: "bus 42, seat 7" },
    { resource: "wallet", payload_text: "alice, 30.00" },
  ];
  undone = await cluster.ask("/v1/sagas", { steps, wait: "300ms" }, { "idempotency-key": "order 2" });
  await cluster.ask(`/v1/sagas/${undone.xid}/signal`, { approve: true, result: { by: "<i>phone</i>" } });
  await waitFor("it is undone", async () => (await cluster.ask(`/v1/sagas/${undone.xid}`)).state === "ENDED");
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const addresses = () => [
  "/", "/in-doubt", "/in-doubt/museum", "/live", "/transactions", "/sagas", "/history", "/outbox", "/resources", "/cluster", "/settings",
  "/audit", "/losses", "/login", `/transactions/${booked.xid}`, `/transactions/${refused.xid}`, `/transactions/${inDoubt.xid}`,
  `/transactions/${inDoubt.xid}/resolve`, `/transactions/${waiting.xid}`, `/transactions/${undone.xid}`,
  `/transactions/${inDoubt.xid}/resolve?branch=2&ended=ROLLED_BACK`,
];

/** A tab that collects what its console shows as an error. */
async function openTab(options) {
  const context = await browser.newContext({ baseURL: cluster.console, ...options });
  const tab = await context.newPage();
  const errors = [];
  tab.on("console", (message) => message.type() === "error" && errors.push(message.text()));
  tab.on("pageerror", (error) => errors.push(String(error)));
  return { tab, errors, context };
}

for (const [colorScheme, viewport] of [["light", WIDE], ["dark", PHONE]]) {
  test(`each page is readable and has no errors, ${colorScheme}, ${viewport.width} pixels wide`, async () => {
    const { tab, errors, context } = await openTab({ colorScheme, viewport });
    for (const address of addresses()) {
      assert.equal((await tab.goto(address)).status(), 200, address);
      const isTooWide = await tab.evaluate(() => document.documentElement.scrollWidth > document.documentElement.clientWidth);
      assert.ok(!isTooWide, `${address} has to be scrolled sideways`);
      await tab.evaluate(AXE);
      const { violations } = await tab.evaluate(() => axe.run());
      const found = violations.map(({ help, nodes }) => `${help}: ${nodes.map((node) => node.html).join(" ")}`);
      assert.deepEqual(found, [], address);
    }
    assert.deepEqual(errors, []);
    await context.close();
  });
}

test("the time line shows which branch refused", async () => {
  const { tab, context } = await openTab();
  await tab.goto(`/transactions/${refused.xid}`);
  assert.match(await tab.locator("circle.refused title").textContent(), /sold out/);
  await context.close();
});

test("the page of an ended saga shows each call in its order, with its values and its undo", async () => {
  const { tab, context } = await openTab({ viewport: WIDE });
  await tab.goto("/sagas/find?key=order+2");
  const column = (place) => tab.locator(`table.calls tbody tr > :nth-child(${place})`).allTextContents();
  assert.deepEqual(await column(1), ["1 seats", "2 approval", "3 seats", "undo 1 seats", "4 wallet"]);
  assert.deepEqual(await column(2), ["done", "done", "refused", "done", "not started"]);
  assert.deepEqual(await column(6), ["1", "", "1", "1", ""]);
  const [seat, approval, refusal] = await column(7);
  assert.match(seat, /Input bus 42, seat 9/);
  assert.match(approval, /Result \{\s+"by": "<i>phone<\/i>"\s\}/);
  assert.match(refusal, /Reason .*sold out/);
  const bars = await tab.locator("line.call").evaluateAll((lines) => lines.map((line) => [line.x1.baseVal.value, line.x2.baseVal.value]));
  const places = bars.flat();
  assert.deepEqual(places, places.toSorted((one, other) => one - other));
  assert.ok(bars.length === 4 && bars[1][1] > bars[1][0], "the wait for the approval has a length");
  await context.close();
});

test("an invalid address gets a page that names the fault, with the menu", async () => {
  const { tab, context } = await openTab();
  assert.equal((await tab.goto("/transactions?limit=many")).status(), 400);
  assert.match(await tab.getByRole("alert").textContent(), /limit/);
  await tab.getByRole("link", { name: "Overview" }).click();
  await context.close();
});

test("the tab key reaches all links, buttons and fields", async () => {
  const { tab, context } = await openTab({ viewport: WIDE });
  // A refresh would replace the elements that are numbered here.
  await tab.route("**", (route) => (route.request().resourceType() === "fetch" ? undefined : route.continue()));
  for (const address of addresses()) {
    await tab.goto(address);
    const missed = new Set(await tab.evaluate(() => {
      const all = [...document.querySelectorAll("a[href], button, input:not([type=hidden]), select, summary")];
      const visible = all.filter((element) => element.checkVisibility());
      visible.forEach((element, place) => (element.dataset.place = place));
      document.activeElement.blur();
      return visible.map((element) => element.dataset.place);
    }));
    // Wide tables and the browser itself take steps too.
    for (let steps = 3 * missed.size; steps > 0 && missed.size > 0; steps--) {
      await tab.keyboard.press("Tab");
      missed.delete(await tab.evaluate(() => document.activeElement.dataset.place));
    }
    assert.deepEqual([...missed], [], address);
  }
  await context.close();
});

test("a link that gets the focus during a refresh keeps it", async () => {
  const { tab, context } = await openTab({ viewport: WIDE });
  await tab.goto("/");
  const hasKeptFocus = await tab.evaluate(() => new Promise((resolve) => {
    const fetchPage = window.fetch;
    window.fetch = async (address) => {
      const link = document.querySelector("[data-refresh] a[href]");
      link.focus();
      const page = await (await fetchPage(address)).text();
      // The timer runs after the page's script has handled the reply.
      setTimeout(() => resolve(document.activeElement === link));
      return { ok: true, text: async () => page };
    };
  }));
  assert.ok(hasKeptFocus);
  await context.close();
});

/** p15: a browser opens six connections to a server at most. */
test("the seventh tab loads while six others are live", async () => {
  const { tab, context } = await openTab({ viewport: WIDE });
  await tab.goto("/live");
  for (let more = 0; more < 5; more++) await (await context.newPage()).goto("/live");
  const seventh = await context.newPage();
  await seventh.goto("/live");
  const { xid } = await cluster.commit({ seats: "bus 42, seat 9" });
  for (const each of context.pages()) {
    await each.bringToFront();
    await each.getByRole("link", { name: xid }).first().waitFor();
  }
  await context.close();
});

/** p11 */
test("a decision against the outcome needs a typed piece of the id, and a double click makes it once", async () => {
  const { tab, errors, context } = await openTab({ viewport: WIDE });
  await tab.goto("/in-doubt");
  await tab.getByRole("link", { name: "museum" }).click();
  await tab.getByRole("link", { name: inDoubt.xid }).click();
  await tab.getByRole("link", { name: "Resolve by hand" }).click();
  await tab.getByRole("link", { name: "rolled back" }).click();
  await tab.getByLabel("Reason").fill("the disk burnt");
  await tab.getByRole("button", { name: "Decide" }).click();
  assert.match(tab.url(), /resolve/, "the browser asks for the piece of the id");
  await tab.getByLabel("Type the last").fill(inDoubt.xid.slice(-4));
  await tab.getByRole("button", { name: "Decide" }).dblclick();
  await tab.waitForURL(`**/transactions/${inDoubt.xid}`);
  await tab.getByText("the disk burnt").waitFor();
  const { operator_notes: notes } = await cluster.ask(`/v1/transactions/${inDoubt.xid}`);
  assert.deepEqual(notes.map((note) => note.why), ["the disk burnt"]);
  assert.deepEqual(errors, []);
  await context.close();
});

test("an operator finds a saga by its key, sees its input, and approves or rejects it", async () => {
  const { tab, errors, context } = await openTab({ viewport: WIDE });
  for (const [button, outcome] of [["Approve", "COMMITTED"], ["Reject", "ABORTED"]]) {
    const key = `order & ${button}`;
    const { xid } = await startSaga(key);
    const find = async () => {
      await tab.goto("/sagas");
      await tab.getByLabel("Key, id or reason").fill(key);
      await tab.getByRole("button", { name: "Search" }).click();
      await tab.waitForURL("**/transactions?text=*");
      await tab.locator(`a[href$="${xid}"]`).click();
    };
    await find();
    await tab.getByText('"note": "<b>long').waitFor();
    const field = tab.getByRole("textbox", { name: button === "Approve" ? "Result for later steps" : "Reason", exact: true });
    await field.fill("by phone");
    await field.press("Enter");
    assert.equal((await cluster.ask(`/v1/sagas/${xid}`)).outcome, null);
    await tab.getByRole("button", { name: button }).click();
    await waitFor("the history has it", async () => (await cluster.ask(`/v1/history?text=${xid}`)).transactions.length > 0);
    const saga = await cluster.ask(`/v1/sagas/${xid}`);
    assert.equal(saga.outcome, outcome);
    assert.match(saga.results[1] ?? saga.reason.text, /by phone/);
    await find();
    await tab.locator(".heading").getByText(xid).waitFor();
  }
  assert.deepEqual(errors, []);
  await context.close();
});

test("a page refreshes itself", async () => {
  const { tab, context } = await openTab({ viewport: WIDE });
  await tab.goto("/in-doubt");
  await tab.getByText("No transaction waits for a resource.").waitFor();
  const { xid } = await cluster.commit({ museum: "one ticket" });
  await tab.getByRole("link", { name: "museum" }).waitFor();
  cluster.museum.isLost = false;
  await cluster.ask(`/v1/transactions/${xid}/retry`, {});
  await waitFor("the transaction is settled", async () => (await cluster.ask(`/v1/transactions/${xid}`)).state === "ENDED");
  await tab.getByText("No transaction waits for a resource.").waitFor();
  await context.close();
});

test("an open page goes on without any one node, and shows it as down", async () => {
  const { tab, context } = await openTab({ viewport: WIDE });
  await tab.goto("/");
  for (const node of [1, 2, 3]) {
    const finding = tab.getByText(new RegExp(`node ${node} at .* is down`));
    // A killed node would be started again at once.
    cluster.signal(node, "SIGSTOP");
    await finding.waitFor().finally(() => cluster.signal(node, "SIGCONT"));
    await finding.waitFor({ state: "detached" });
  }
  await context.close();
});

test("while no node answers, the console's address says so", async () => {
  const signalAll = (signal) => [1, 2, 3].forEach((node) => cluster.signal(node, signal));
  const { tab, context } = await openTab();
  signalAll("SIGSTOP");
  const reply = await tab.goto("/").finally(() => signalAll("SIGCONT"));
  assert.equal(reply.status(), 503);
  await tab.getByText("No node answers.").waitFor();
  await context.close();
});
