// The recipes and `verdict resource try`, with third parties' servers.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { after, test } from "node:test";
import jsonServer from "json-server";
import { createProxy } from "proxy";
import stripeMock from "stripe-stateful-mock";
import { VERDICT } from "../../../sdk/typescript/build/test/servers.js";
import { Cluster, waitFor } from "../../../tests/console/cluster.js";

const folder = mkdtempSync(`${tmpdir()}/recipes-`);
const config = `${folder}/web.toml`;
const CHARGE = { amount: 1800, currency: "usd", source: "tok_visa" };
after(() => rmSync(folder, { recursive: true }));

async function listen(t, server) {
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

/** Writes the recipe for it. All imitations share their data, so `charges` leaves out earlier ones. */
async function startStripe(t, keys = "") {
  const server = createServer(stripeMock.createExpressApp());
  const url = await listen(t, server);
  const authorization = "Bearer sk_test_recipe";
  writeFileSync(`${folder}/stripe.token`, `${authorization}\n`);
  writeFileSync(config, readFileSync(new URL("../stripe.toml", import.meta.url), "utf8").replaceAll("https://api.stripe.com", url) + keys);
  const all = async () => (await (await fetch(`${url}/v1/charges?limit=100`, { headers: { authorization } })).json()).data;
  const earlier = new Set((await all()).map(({ id }) => id));
  const charges = async () => (await all()).filter(({ id, paid }) => paid && !earlier.has(id)).map((it) => [it.amount, it.amount_refunded]);
  return { server, charges };
}

function tryService(name, payload, ...flags) {
  const all = ["resource", "try", name, "--config", config, "--payload", JSON.stringify(payload), "--wait", "1s", ...flags];
  return new Promise((resolve) => execFile(VERDICT, all, (error, out, err) => resolve(`exit ${error?.code ?? 0}\n${out}${err}`)));
}

test("Stripe keeps the promises", async (t) => {
  const { charges } = await startStripe(t);
  assert.match(await tryService("stripe", CHARGE), /^exit 0\n(ok .*\n){6}\n/);
  assert.deepEqual(await charges(), [[1800, 1800]]);
  assert.match(await tryService("stripe", { ...CHARGE, source: "tok_chargeDeclined" }), /^exit 1\nFAILED .*refusal \(402\)/);
  assert.match(await tryService("stripe", { ...CHARGE, source: "tok_500" }), /^exit 1\nFAILED .*status 500/);
  assert.match(await tryService("stripe", [1]), /^exit 2\n.*JSON object/);
  assert.match(await tryService("strip", CHARGE), /^exit 2\n.*no table \[web.strip\]/);
});

test("a REST server that ignores the key is found out, and keeps no record of the trial", async (t) => {
  const router = jsonServer.router({ bookings: [] });
  const url = await listen(t, createServer(jsonServer.create().use(router)));
  writeFileSync(config, `[web.rooms]\naction = "${url}/bookings"\nundo = "DELETE ${url}/bookings/{id}"\nreferences = "payload"\n`);
  const report = await tryService("rooms", { paid: { $result: "1/id" } }, "--result", '{"id": 7}');
  assert.match(report, /^exit 1\n[^]*FAILED +a repeat gets the same answer: id is 3 instead of/);
  assert.match(report, /FAILED +a repeat of the undo succeeds: .*status 404/);
  assert.deepEqual(router.db.get("bookings").value(), []);
  writeFileSync(config, `[web.rooms]\naction = "${url}/bookings"\nundo = "DELETE ${url}/boookings/{id}"\nundone = [404]\n`);
  assert.match(await tryService("rooms", {}), /FAILED +the undo succeeds: its first attempt got status 404/);
});

test("a saga refunds a charge after a decline, through a proxy whose login the service never sees", async (t) => {
  const [proxy, logins] = [createProxy(createServer()), new Set()];
  proxy.authenticate = ({ headers }) => headers["proxy-authorization"] === "Basic b3Blbg==";
  const { server, charges } = await startStripe(t, `proxy = "${await listen(t, proxy)}"\n`);
  server.on("request", ({ headers }) => logins.add(headers["proxy-authorization"]));
  assert.match(await tryService("stripe", CHARGE), /^exit 1\n.*the proxy .*authorization required/);
  writeFileSync(config, 'headers.Proxy-Authorization = "Basic b3Blbg=="\n', { flag: "a" });
  const cluster = new Cluster();
  t.after(() => cluster.stop());
  await cluster.start("--web", config);
  const run = (...payloads) => cluster.ask("/v1/sagas", { steps: payloads.map((payload) => ({ resource: "stripe", payload })) });
  assert.equal((await run({ ...CHARGE, amount: 900 })).outcome, "COMMITTED");
  const { xid, reason } = await run(CHARGE, { ...CHARGE, source: "tok_chargeDeclined" });
  assert.equal(reason.source_code, "402");
  await waitFor("it is undone", async () => (await cluster.ask(`/v1/sagas/${xid}`)).state === "ENDED");
  assert.deepEqual((await charges()).sort(), [[1800, 1800], [900, 0]]);
  assert.deepEqual([...logins], [undefined]);
});
