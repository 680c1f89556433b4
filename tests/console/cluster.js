// A cluster to look at: `verdict dev`, and a participant whose database can get lost.
// The tests include the console port of `verdict dev`, which forwards to any node that answers.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { chromium } from "playwright-core";
import { VERDICT, firstFreePort, freePort, waitFor } from "../../sdk/typescript/build/test/servers.js";

export { freePort, waitFor };

/** Marks a file of the full tier. Its hooks would start servers even if all its tests were skipped. */
export function exitUnlessFull() {
  if (process.env.VERDICT_TEST_FULL === "1") return;
  console.log("skipped: only the full tier has it: set VERDICT_TEST_FULL=1");
  process.exit();
}

/** Prepares everything. While its database is lost it settles nothing. */
class Museum {
  isLost = false;
  #prepared = new Map();
  #server = createServer(async (request, response) => {
    const parts = [];
    for await (const part of request) parts.push(part);
    const { xid, branch } = JSON.parse(Buffer.concat(parts).toString() || "{}");
    const operation = request.url.split("/").at(-1);
    const reply = (status, body) => response.writeHead(status, { "content-type": "application/json" }).end(JSON.stringify(body));
    if (operation === "prepare") {
      this.#prepared.set(`${xid}/${branch}`, { xid, branch });
      reply(200, { vote: "PREPARED" });
    } else if (operation === "recover") {
      reply(200, { prepared: [...this.#prepared.values()] });
    } else if (this.isLost) {
      reply(503, { detail: "the database does not answer" });
    } else {
      this.#prepared.delete(`${xid}/${branch}`);
      reply(200, { settlement: "DONE" });
    }
  });

  async start() {
    this.#server.listen(0, "127.0.0.1");
    await once(this.#server, "listening");
    return `http+json://127.0.0.1:${this.#server.address().port}`;
  }

  stop() {
    this.#server.close();
    this.#server.closeAllConnections();
  }
}

export class Cluster {
  museum = new Museum();
  #dev;

  async start(...more) {
    const port = await firstFreePort(9);
    const flags = ["--port", String(port), "--resource", `museum=${await this.museum.start()}`, "--resource", "approval=signal"];
    this.#dev = spawn(VERDICT, ["dev", ...flags, ...more], { stdio: ["ignore", "pipe", "inherit"] });
    this.#dev.stdout.resume();
    this.console = `http://127.0.0.1:${port + 6}`;
    this.firstNode = `127.0.0.1:${port}`;
    // Unlike the first port of the console, this one does not turn to another node.
    this.consoleOfNode2 = `http://127.0.0.1:${port + 7}`;
    await waitFor("the cluster is ready", () => fetch(`${this.console}/readyz`).then((reply) => reply.ok, () => false));
    return this;
  }

  async ask(path, body, headers = {}) {
    const request = body && { method: "POST", headers: { "content-type": "application/json", ...headers }, body: JSON.stringify(body) };
    const reply = await fetch(this.console + path, request);
    const answer = await reply.json();
    if (!reply.ok) throw new Error(`${path}: ${JSON.stringify(answer)}`);
    return answer;
  }

  /** Commits a transaction with these payloads by resource. */
  async commit(payloads) {
    const branches = Object.entries(payloads).map(([resource, payload]) => ({ resource, payload }));
    return this.ask("/v1/transactions", { branches, commit: true });
  }

  /** Sends a signal to the process of a node. */
  signal(node, signal) {
    const children = readFileSync(`/proc/${this.#dev.pid}/task/${this.#dev.pid}/children`, "utf8").trim().split(" ");
    const child = children.find((id) => readFileSync(`/proc/${id}/cmdline`, "utf8").includes(`node-${node}.toml`));
    process.kill(Number(child), signal);
  }

  async stop() {
    this.museum.stop();
    this.#dev.kill("SIGINT");
    await once(this.#dev, "exit");
  }
}

export function openBrowser() {
  const path = process.env.CHROMIUM ?? "/usr/bin/chromium";
  // Its own sandbox does not work for root, as in most containers.
  return chromium.launch({ executablePath: path, chromiumSandbox: process.getuid() !== 0 });
}
