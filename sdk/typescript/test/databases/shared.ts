import { after } from "node:test";
import mysql from "mysql2/promise";
import pg from "pg";
import { MysqlResource, PostgresResource } from "verdict-client";
import { startNode } from "verdict-client/testing";
import { Servers, VERDICT, execute } from "../servers.js";

export const LIMIT = { timeout: 120_000 };
export const servers = new Servers();
export const closing: (() => unknown)[] = [() => servers.stop()];

async function close() {
  for (const step of closing.splice(0).reverse()) await step();
}

export function postgresPool(connectionString: string, options: pg.PoolConfig = {}) {
  const pool = new pg.Pool({ connectionString, ...options }).on("error", () => undefined);
  closing.push(() => pool.end());
  return pool;
}

export function mysqlPool(uri: string, options: mysql.PoolOptions = {}) {
  const pool = mysql.createPool({ uri, ...options });
  closing.push(() => pool.end());
  return pool;
}

export async function createDatabase(beside: string, name: string) {
  await execute(beside, `CREATE DATABASE ${name}`);
  return beside.replace(/\w+$/, name);
}

export async function column(url: string, sql: string) {
  return (await execute(url, sql)).map((row) => String(Object.values(row)[0]));
}

async function start() {
  const [bankUrl = ""] = await servers.startPostgres(["bank"]);
  const [shopUrl = ""] = await servers.startMariadb(["shop"]);
  for (const url of [bankUrl, shopUrl]) {
    await execute(url, "CREATE TABLE item (name varchar(50) PRIMARY KEY)");
    servers.operate(url, "outbox", "init");
  }
  const node = await startNode({ binary: VERDICT, resources: { bank: bankUrl, shop: shopUrl } });
  closing.push(node.stop);
  const bank = new PostgresResource(node.client, "bank", postgresPool(bankUrl));
  const shop = await MysqlResource.open(node.client, "shop", mysqlPool(shopUrl));
  return { bankUrl, shopUrl, client: node.client, bank, shop };
}

export const { bankUrl, shopUrl, client, bank, shop } = await start().catch(async (error: unknown) => {
  await close();
  throw error;
});
after(close);

/** A call of a saga's step, as the cluster sends it. */
export function stepCall(input: unknown = null) {
  return {
    stamp: { cluster: Buffer.alloc(16, 7), incarnation: 1, term: 1, horizonMs: 0 },
    branch: { xid: client.transaction().xid, number: 1 }, resource: "steps", payload: Buffer.from(JSON.stringify(input)),
    voteTimeoutMs: 0, step: { results: [], retriable: false, byHand: false },
  };
}
