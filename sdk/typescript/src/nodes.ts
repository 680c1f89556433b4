/** The processes behind `verdict-client/testing`. */

import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import type { Client } from "./client/client.js";

const START_TIMEOUT_MS = 30_000;
const POLL_MS = 10;
const MAX_LOG = 65_536;

/** A node or a participant of the demo. It ends with this program. */
export class ServerProcess {
  readonly child: ChildProcessWithoutNullStreams;
  readonly #ended: Promise<unknown>;
  hasEnded = false;
  log = "";

  constructor(binary: string, command: string[]) {
    // These variables would override the node's configuration and its log level.
    const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !/^(VERDICT_|RUST_LOG$)/.test(name)));
    this.child = spawn(binary, [...command, "--exit-with-parent"], { env });
    const append = (text: string) => (this.log = (this.log + text).slice(-MAX_LOG));
    for (const output of [this.child.stdout, this.child.stderr]) output.setEncoding("utf8").on("data", append);
    this.child.on("error", (error) => append(`${error.message}: put verdict on the PATH, or set VERDICT_BINARY`));
    this.#ended = new Promise((resolve) => this.child.once("close", resolve)).then(() => (this.hasEnded = true));
  }

  async kill(): Promise<void> {
    if (this.child.pid !== undefined) this.child.kill("SIGKILL");
    await this.#ended;
  }
}

export function spawnNode(binary: string, config: string): ServerProcess {
  return new ServerProcess(binary, ["serve", "--config", config]);
}

export async function waitUntilServing(servers: ServerProcess[], client: Client): Promise<void> {
  const by = performance.now() + START_TIMEOUT_MS;
  // Before that line, the port may belong to another process.
  while (!servers.every(({ log }) => /\blistening\b|\bserving resource=/.test(log)) || !(await isServing(client))) {
    if (servers.some(({ hasEnded }) => hasEnded)) throw new Error("it has ended");
    if (performance.now() > by) throw new Error("it is not ready in time");
    await sleep(POLL_MS);
  }
}

async function isServing(client: Client): Promise<boolean> {
  const status = await client.caller.call<{ cluster: Buffer; notServing: string }>("Operator/ClusterStatus", {});
  return status.cluster.length > 0 && !status.notServing;
}

/** Returns the path of each node's file. `more` is TOML with further keys. */
export function writeConfigs(folder: string, nodes: string[], resources: Record<string, string>, more = ""): string[] {
  const quote = JSON.stringify;
  const lines = ['cluster = "test"', ...nodes.map((address, index) => `nodes.${index + 1} = ${quote(address)}`)];
  for (const [index, [name, url]] of Object.entries(resources).entries()) {
    const database = /^(postgres|mysql)(?:ql)?:\/\//.exec(url)?.[1];
    lines.push(`resources.${quote(name)} = ${quote(database ?? url)}`);
    if (!database) continue;
    writeFileSync(join(folder, `${index}.dsn`), url, { mode: 0o600 });
    lines.push(`databases.${quote(name)}.dsn_file = "${index}.dsn"`);
  }
  return nodes.map((_, index) => {
    const path = join(folder, `node-${index + 1}.toml`);
    writeFileSync(path, [`node = ${index + 1}`, `data = "data-${index + 1}"`, ...lines, more].join("\n"));
    return path;
  });
}
