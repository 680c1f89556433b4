// Serves a branch table, and records the calls of its functions: node branch_service.mjs HOST:PORT DATABASE

import { createRequire } from "node:module";
import process from "node:process";
import { URL } from "node:url";
import { BranchTable, Client, Participants } from "../../sdk/typescript/dist/index.js";

const load = createRequire(new URL("../../sdk/typescript/", import.meta.url));
const [address, url] = process.argv.slice(2);

function connect() {
  if (url.startsWith("postgres:")) return new (load("pg").Pool)({ connectionString: url });
  return url.startsWith("mysql:") ? load("mysql2/promise").createPool(url) : load("better-sqlite3")(url);
}

function recorder(name) {
  const insert = `INSERT INTO calls VALUES ('${name}')`;
  return (database) => (url.includes("://") ? database.query(insert).then(() => undefined) : void database.exec(insert));
}

const handler = { reserve: recorder("reserve"), confirm: recorder("confirm"), cancel: recorder("cancel") };
await new Participants(new Client(), { wallet: await BranchTable.open(connect(), handler) }).listen(address);
