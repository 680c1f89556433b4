/** For the tests of applications: a real node on a free port, with a temporary data folder. */

import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Client } from "./client/client.js";
import { messageOf } from "./core/report.js";
import { spawnNode, waitUntilServing, writeConfigs } from "./nodes.js";

export { skipTransactions } from "./services/nest/transactional.js";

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

const PORT_ATTEMPTS = 5;
/** The exit code of a node whose port is taken. An invalid configuration has another. */
const EXIT_FAILED = 1;

class NodeFailed extends Error {}

/** Starts a node, and returns when it accepts transactions. */
export async function startNode(options: TestNodeOptions = {}): Promise<TestNode> {
  for (let attempt = 1; ; attempt++) {
    try {
      return await startAt(await freeAddress(), options);
    } catch (error) {
      // Another process may take the port before the node does.
      if (attempt === PORT_ATTEMPTS || !(error instanceof NodeFailed)) throw error;
    }
  }
}

async function startAt(address: string, options: TestNodeOptions): Promise<TestNode> {
  const { resources = {}, binary = process.env.VERDICT_BINARY || "verdict" } = options;
  const folder = mkdtempSync(join(tmpdir(), "verdict-node-"));
  const node = spawnNode(binary, writeConfigs(folder, [address], resources)[0]!);
  const client = new Client({ nodes: [address], ignoreEnvironment: true });
  const stop = async () => {
    await client.close();
    await node.kill();
    rmSync(folder, { recursive: true, force: true });
  };
  try {
    await waitUntilServing([node], client);
  } catch (error) {
    await stop();
    const Failure = node.child.exitCode === EXIT_FAILED ? NodeFailed : Error;
    throw new Failure(`cannot start a node with ${binary}: ${messageOf(error)}\n${node.log}`, { cause: error });
  }
  return { address, client, log: () => node.log, stop };
}

async function freeAddress(): Promise<string> {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  await once(server.close(), "close");
  return `127.0.0.1:${port}`;
}
