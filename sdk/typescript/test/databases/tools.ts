/** One application from the bundles of esbuild, and under tracers. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { join, resolve } from "node:path";
import { before, describe, test } from "node:test";
import { promisify } from "node:util";
import { build } from "esbuild";
import { startNode } from "verdict-client/testing";
import { VERDICT, execute } from "../servers.js";
import { LIMIT, bankUrl, closing, column, createDatabase, servers, shopUrl } from "./shared.js";

const APPLICATION = { entryPoints: ["test/tools/application.mjs"], platform: "node" as const };
/** As in the README. grpc-js, `pg` and `mysql2` require modules of Node. */
const REQUIRE = { js: 'import { createRequire } from "node:module"; const require = createRequire(import.meta.url);' };
const BUNDLES = {
  cjs: { format: "cjs" },
  esm: { format: "esm", banner: REQUIRE },
  minified_cjs: { format: "cjs", minify: true },
  minified_esm: { format: "esm", banner: REQUIRE, minify: true },
} as const;
const NAMES = [...Object.keys(BUNDLES), "opentelemetry", "datadog"];
/** Tracers patch what `require` loads, so their program and its copy of the package are CommonJS. */
const TRACED = ["--no-experimental-require-module", resolve("build/test/application.cjs")];
const DATADOG_EXTRAS = ["INSTRUMENTATION_TELEMETRY", "REMOTE_CONFIGURATION", "CRASHTRACKING", "FEATURE_FLAGS", "RUNTIME_METRICS"];

describe("commits, rollbacks, a branch table and holds work", { timeout: 3 * LIMIT.timeout, concurrency: 3 }, () => {
  let shared: { node: string; bankUrl: string; shopUrl: string };

  async function createItems(beside: string, name: string): Promise<string> {
    const url = await createDatabase(beside, name);
    await execute(url, "CREATE TABLE item (name varchar(50))");
    return url;
  }

  before(async () => {
    const [bank, shop] = [await createItems(bankUrl, "tools"), await createItems(shopUrl, "tools")];
    const node = await startNode({ binary: VERDICT, resources: { bank, shop, ...Object.fromEntries(NAMES.map((name) => [name, "stream"])) } });
    closing.push(node.stop);
    shared = { node: node.address, bankUrl: bank, shopUrl: shop };
    await build({ ...APPLICATION, format: "cjs", outfile: TRACED[1] });
  });

  async function run(name: string, command: string[], env = {}): Promise<string> {
    const tableUrl = await createItems(NAMES.indexOf(name) % 2 ? shopUrl : bankUrl, name);
    const settings = JSON.stringify({ ...shared, name, tableUrl });
    const { stdout, stderr } = await promisify(execFile)(process.execPath, [...command, settings], { ...LIMIT, cwd: servers.folder, env });
    assert.doesNotMatch(stderr, /VERDICT_NO_HOLDS|Error/);
    for (const url of [shared.bankUrl, shared.shopUrl]) {
      assert.deepEqual(await column(url, `SELECT name FROM item WHERE name LIKE '${name} %' ORDER BY 1`), [`${name} committed`, `${name} held`]);
    }
    assert.deepEqual(await column(tableUrl, "SELECT name FROM item"), ["reserved"]);
    return stdout;
  }

  function assertSpans(spans: string): void {
    for (const expected of ["PREPARE TRANSACTION", "XA START", "AS text", "Transactions/Commit"]) assert.ok(spans.includes(expected), expected);
  }

  for (const [name, options] of Object.entries(BUNDLES)) {
    test(`in the bundle ${name}, away from node_modules`, async () => {
      const outfile = join(servers.folder, `${name}.${options.format === "esm" ? "mjs" : "cjs"}`);
      await build({ ...APPLICATION, ...options, bundle: true, outfile });
      await run(name, [outfile]);
    });
  }

  test("under OpenTelemetry", async () => {
    assertSpans(await run("opentelemetry", ["--import", resolve("test/tools/opentelemetry.mjs"), ...TRACED]));
  });

  test("under dd-trace", async (t) => {
    let spans = "";
    const agent = createServer((request, response) => request.on("data", (part) => (spans += part)).on("end", () => response.end("{}")));
    await once(agent.listen(0, "127.0.0.1"), "listening");
    t.after(() => agent.close());
    await run("datadog", ["--require", resolve("node_modules/dd-trace/init.js"), ...TRACED], {
      ...Object.fromEntries(DATADOG_EXTRAS.map((extra) => [`DD_${extra}_ENABLED`, "false"])),
      DD_TRACE_AGENT_URL: `http://127.0.0.1:${(agent.address() as AddressInfo).port}`,
    });
    assertSpans(spans);
  });
});
