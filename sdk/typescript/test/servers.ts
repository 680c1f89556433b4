/** The servers that the tests run against: nodes, PostgreSQL and MariaDB, on loopback. */

import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { appendFileSync, existsSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { dirname, join, resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import mysql from "mysql2/promise";
import pg from "pg";
import { Client } from "verdict-client";
import { ServerProcess, spawnNode, waitUntilServing, writeConfigs } from "#internal/nodes.js";

/** The program under test. */
export const VERDICT = resolve(process.env.VERDICT_BINARY ?? fileURLToPath(new URL("../../../../target/debug/verdict", import.meta.url)));
// The program takes variables with this prefix for its configuration.
delete process.env.VERDICT_BINARY;
if (!existsSync(VERDICT)) throw new Error(`there is no program ${VERDICT}: set VERDICT_BINARY`);

/** With this variable, Oracle's server takes the place of MariaDB. */
export const MYSQL = process.env.VERDICT_TEST_NEWEST_SERVERS ? "mysql" : "mariadb";

export async function waitFor(what: string, condition: () => unknown, seconds = 20): Promise<void> {
  const by = performance.now() + seconds * 1000;
  while (!(await condition())) {
    if (performance.now() > by) throw new Error(`not within ${seconds} s: ${what}`);
    await sleep(50);
  }
}

async function isFree(port: number): Promise<boolean> {
  const server = createServer().listen(port, "127.0.0.1");
  return once(server, "listening").then(() => once(server.close(), "close")).then(() => true, () => false);
}

/** Binds a UDP port until the process ends. Returns false if another process has it. */
async function reserve(port: number): Promise<boolean> {
  const socket = createSocket("udp4").unref();
  const bound = once(socket, "listening").then(() => true, () => false);
  socket.bind(port, "127.0.0.1");
  if (!(await bound)) socket.close();
  return bound;
}

export async function freePort(): Promise<number> {
  return firstFreePort(1);
}

const PORT_BLOCK = 16;

/** Test files run side by side. Each reserves blocks of ports, as tests/support/rig/ports.py describes. */
export async function firstFreePort(count: number): Promise<number> {
  for (let first = 10_096 + (process.pid % 1000) * PORT_BLOCK; first < 32_000; first += PORT_BLOCK) {
    if (!(await reserve(first))) continue;
    const free = await Promise.all(Array.from({ length: count }, (_, offset) => isFree(first + offset)));
    if (!free.includes(false)) return first;
  }
  throw new Error("no free ports");
}

async function freeAddresses(count: number): Promise<string[]> {
  const first = await firstFreePort(count);
  return Array.from({ length: count }, (_, offset) => `127.0.0.1:${first + offset}`);
}

async function stop(child: ChildProcess): Promise<void> {
  if (child.exitCode !== null || child.signalCode !== null) return;
  const ended = new Promise((done) => child.once("exit", done));
  child.kill("SIGINT");
  const timer = setTimeout(() => child.kill("SIGKILL"), 30_000);
  await ended;
  clearTimeout(timer);
}

/** A folder for the files of the tests' servers, and the servers. */
export class Servers {
  readonly #children: ChildProcess[] = [];
  readonly #participants: ServerProcess[] = [];
  readonly #nodes: { config: string; server: ServerProcess; restart?: NodeJS.Timeout }[] = [];
  readonly folder = mkdtempSync(join(tmpdir(), "verdict-typescript-"));

  constructor() {
    // The test runner sends this signal at the time limit.
    process.once("SIGTERM", () => void this.stop().finally(() => process.exit(1)));
  }

  async #startDatabases(names: string[], ...flags: string[]): Promise<string[]> {
    const program = join(dirname(VERDICT), "verdict-test-server");
    const child = spawn(program, [...flags, ...names.map((name) => `--database=${name}`)], { stdio: ["pipe", "pipe", "inherit"] });
    this.#children.push(child);
    const url = await new Promise<string>((done, failed) => {
      child.stdout.once("data", (output: Buffer) => done(output.toString().split("\n")[0]!));
      child.once("error", failed).once("exit", () => failed(new Error(`${program} has ended`)));
    });
    return names.map((name) => new URL(name, url).href);
  }

  /** Starts a MariaDB server with these databases. Returns the URL of each. */
  async startMariadb(databases: string[], product = MYSQL): Promise<string[]> {
    return this.#startDatabases(databases, product);
  }

  /** Runs `verdict outbox …` or `verdict inbox …` on the database with this URL, or on a file of SQLite. */
  operate(database: string, ...command: string[]): string {
    const kind = /^(\w+):\/\//.exec(database)?.[1];
    const settings = kind ? `kind = "${kind}"\ndsn_file = "relay.dsn"` : `kind = "sqlite"\npath = "${database}"`;
    writeFileSync(join(this.folder, "relay.toml"), `[database]\n${settings}\n`);
    writeFileSync(join(this.folder, "relay.dsn"), database, { mode: 0o600 });
    return execFileSync(VERDICT, command, { cwd: this.folder, encoding: "utf8" });
  }

  /** Starts a PostgreSQL server with these databases. Returns the URL of each. */
  async startPostgres(databases: string[]): Promise<string[]> {
    return this.#startDatabases(databases, "postgres", `--log=${this.folder}/postgres.log`);
  }

  /** Starts PgBouncer in transaction mode before a database. Returns the URL through it. */
  async startPgBouncer(url: string): Promise<string> {
    const [pooled, port, config] = [new URL(url), await freePort(), join(this.folder, "pgbouncer.ini")];
    writeFileSync(config, [
      "[databases]", `* = host=127.0.0.1 port=${pooled.port} user=${pooled.username}`, "[pgbouncer]", "listen_addr = 127.0.0.1",
      `listen_port = ${port}`, "unix_socket_dir =", "auth_type = any", "pool_mode = transaction", "application_name_add_host = 1", "",
    ].join("\n"));
    this.#children.push(spawn("/usr/sbin/pgbouncer", ["-q", ...(process.getuid?.() === 0 ? ["-u", "nobody"] : []), config]));
    pooled.port = String(port);
    await waitFor("PgBouncer listens", () => execute(pooled.href, "SELECT 1").catch(() => false));
    return pooled.href;
  }

  #startNode(config: string): ServerProcess {
    const server = spawnNode(VERDICT, config);
    this.#nodes.push({ config, server });
    return server;
  }

  /** Starts three nodes, and the demo's participants `seats` and `wallet`. Returns the addresses of the nodes. */
  async startCluster(resources: Record<string, string> = {}, moreConfig = ""): Promise<string[]> {
    const [seats, wallet, ...nodes] = await freeAddresses(5);
    const folder = mkdtempSync(join(this.folder, "cluster-"));
    for (const [kind, address] of Object.entries({ seats, wallet })) {
      const flags = [`--kind=${kind}`, `--listen=${address}`, `--database=${folder}/${kind}.db`, `--node=${nodes.join()}`];
      this.#participants.push(new ServerProcess(VERDICT, ["participant", "run", ...flags]));
    }
    const configs = writeConfigs(folder, nodes, { seats: `http://${seats}`, wallet: `http://${wallet}`, ...resources }, moreConfig);
    const started = [...this.#participants.slice(-2), ...configs.map((config) => this.#startNode(config))];
    const client = new Client({ nodes });
    await waitUntilServing(started, client).finally(() => client.close()).catch((cause: unknown) => {
      throw new Error(`cannot start a cluster:\n${started.map(({ log }) => log).join("\n")}`, { cause });
    });
    return nodes;
  }

  /**
   * Starts a cluster with TLS, whose resource `rooms` is at this port. Returns the folder with the certificates of the client
   * `checkout` and of the participant, and the addresses of the nodes.
   */
  async startTlsCluster(port: number): Promise<{ folder: string; nodes: string[] }> {
    const nodes = await freeAddresses(3);
    const folder = join(this.folder, "shop");
    execFileSync(VERDICT, ["init", "--cluster", "shop", "--nodes", nodes.join(), "--out", folder]);
    execFileSync(VERDICT, ["certs", "create", "client", "checkout", "--folder", folder]);
    execFileSync(VERDICT, ["certs", "create", "participant", "rooms", "--folder", folder]);
    for (const node of [1, 2, 3]) {
      const config = join(folder, `node-${node}`, "node.toml");
      appendFileSync(config, `[resources]\nrooms = "https://127.0.0.1:${port}"\n`);
      this.#startNode(config);
    }
    return { folder, nodes };
  }

  /** Signals a node of the first cluster. A killed one starts again after half a second. */
  signalNode(number: number, signal: NodeJS.Signals = "SIGKILL"): void {
    const node = this.#nodes[number - 1];
    if (!node?.server.child.kill(signal)) throw new Error(`node ${number} does not run:\n${node?.server.log}`);
    const restart = () => (node.server = spawnNode(VERDICT, node.config));
    if (signal === "SIGKILL") node.restart = setTimeout(restart, 500);
  }

  async stop(): Promise<void> {
    for (const { restart } of this.#nodes) clearTimeout(restart);
    for (const server of [...this.#participants, ...this.#nodes.map((node) => node.server)]) await server.kill();
    for (const child of this.#children.reverse()) await stop(child);
    rmSync(this.folder, { recursive: true, force: true });
  }
}

/** Runs statements on a connection of their own. Returns the rows of the last one. */
export async function execute(url: string, sql: string): Promise<Record<string, unknown>[]> {
  if (url.startsWith("mysql:")) {
    const connection = await mysql.createConnection({ uri: url, multipleStatements: true });
    const [results] = await connection.query(`DO 0; ${sql}`).finally(() => connection.end());
    return (results as Record<string, unknown>[][]).at(-1)!;
  }
  const database = new pg.Client(url);
  await database.connect();
  try {
    const result = await database.query(sql);
    return (Array.isArray(result) ? result.at(-1) : result).rows;
  } finally {
    await database.end();
  }
}
