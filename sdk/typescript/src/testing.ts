/** For the tests of applications: a real node on a free port, with a temporary data folder. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "./client.js";
import { messageOf } from "./report.js";

export interface TestNodeOptions {
  /** By name: "stream", a participant's URL, or a database's URL (`postgres://…`, `mysql://…`). */
  resources?: Record<string, string>;
  /** The program. Default: VERDICT_BINARY, or `verdict` on the PATH. */
  binary?: string;
}

/** A cluster of one node. It also ends when the process that started it dies. */
export interface TestNode {
  /** Such as `127.0.0.1:40123`. */
  address: string;
  /** A client of the node. It ignores the VERDICT_ variables. */
  client: Client;
  /** The end of the node's log. */
  log(): string;
  /** Closes the client, ends the node and deletes its data. */
  stop(): Promise<void>;
}

const START_TIMEOUT_MS = 30_000;
const POLL_MS = 10;
const MAX_LOG = 65_536;
const PORT_ATTEMPTS = 5;

/** Starts a node, and returns when it accepts transactions. */
export async function startNode(options: TestNodeOptions = {}): Promise<TestNode> {
  for (let attempt = 1; ; attempt++) {
    try {
      return await startAt(await freeAddress(), options);
    } catch (error) {
      // Another process may take the port before the node does.
      if (attempt === PORT_ATTEMPTS || !/in use/.test(messageOf(error))) throw error;
    }
  }
}

async function startAt(address: string, options: TestNodeOptions): Promise<TestNode> {
  const { resources = {}, binary = process.env.VERDICT_BINARY || "verdict" } = options;
  const folder = mkdtempSync(join(tmpdir(), "verdict-node-"));
  // These variables would override the node's configuration and its log level.
  const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !/^(VERDICT_|RUST_LOG$)/.test(name)));
  const child = spawn(binary, ["serve", "--exit-with-parent", "--config", writeConfig(folder, address, resources)], { env });
  let [log, hasEnded] = ["", false];
  const append = (text: string) => (log = (log + text).slice(-MAX_LOG));
  for (const output of [child.stdout, child.stderr]) output.setEncoding("utf8").on("data", append);
  child.on("error", (error) => append(`${error.message}: put verdict on the PATH, or set VERDICT_BINARY`));
  const ended = new Promise((resolve) => child.once("close", resolve)).then(() => (hasEnded = true));
  const client = new Client({ nodes: [address], ignoreEnvironment: true });
  const stop = async () => {
    await client.close();
    if (child.pid !== undefined) child.kill("SIGKILL");
    await ended;
    rmSync(folder, { recursive: true, force: true });
  };
  try {
    const by = performance.now() + START_TIMEOUT_MS;
    // Before that line, the port may belong to another process.
    while (!/\blistening\b/.test(log) || !(await isServing(client))) {
      if (hasEnded || performance.now() > by) throw new Error(hasEnded ? "it has ended" : "it is not ready in time");
      await sleep(POLL_MS);
    }
  } catch (error) {
    await stop();
    throw new Error(`cannot start a node with ${binary}: ${messageOf(error)}\n${log}`, { cause: error });
  }
  return { address, client, log: () => log, stop };
}

async function isServing(client: Client): Promise<boolean> {
  const status = await client.caller.call<{ cluster: Buffer; notServing: string }>("Operator/ClusterStatus", {});
  return status.cluster.length > 0 && !status.notServing;
}

/** Returns the path of the file. */
function writeConfig(folder: string, address: string, resources: Record<string, string>): string {
  const quote = JSON.stringify;
  const lines = ['cluster = "test"', "node = 1", 'data = "data"', `nodes.1 = ${quote(address)}`];
  for (const [index, [name, url]] of Object.entries(resources).entries()) {
    const database = /^(postgres|mysql)(?:ql)?:\/\//.exec(url)?.[1];
    lines.push(`resources.${quote(name)} = ${quote(database ?? url)}`);
    if (!database) continue;
    writeFileSync(join(folder, `${index}.dsn`), url, { mode: 0o600 });
    lines.push(`databases.${quote(name)}.dsn_file = "${index}.dsn"`);
  }
  const path = join(folder, "node.toml");
  writeFileSync(path, lines.join("\n"));
  return path;
}

async function freeAddress(): Promise<string> {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  await once(server.close(), "close");
  return `127.0.0.1:${port}`;
}
