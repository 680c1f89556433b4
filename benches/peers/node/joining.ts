/** Closed load of transfers from PostgreSQL to MariaDB with a library that joins, or with the same library and `enlist`. */

import { parseArgs } from "node:util";
import { Client, type Transaction } from "verdict-client";
import { LIBRARIES, require } from "./libraries.ts";
import { LOAD_OPTIONS, runLoad } from "./load.ts";

type Atomic = (work: (transaction: Transaction) => Promise<void>) => Promise<void>;

const TEXT = { type: "string", default: "" } as const;

const { values: options } = parseArgs({
  options: { nodes: TEXT, postgres: TEXT, mariadb: TEXT, library: TEXT, enlist: { type: "boolean", default: false }, ...LOAD_OPTIONS },
});
const client = new Client({ nodes: options.nodes.split(",") });
const library = LIBRARIES[options.library];
if (!library) throw new Error(`--library must be one of ${Object.keys(LIBRARIES).join(", ")}`);

/** Returns a method with `@Transactional()`. Node runs this file without a compiler, so it calls the decorator itself. */
async function startNest(): Promise<Atomic> {
  const [{ NestFactory }, { Transactional, VerdictModule }] = [require("@nestjs/core"), require("verdict-client/nestjs")];
  await NestFactory.createApplicationContext(VerdictModule.forRoot({ client }), { logger: false });
  const method = { value: (work: () => Promise<void>) => work() };
  Transactional()({}, "transfer", method);
  return method.value as Atomic;
}

const open = options.enlist ? library.enlisting : library.joining;
const connections = Number(options.clients);
const debit = await open({ client, connections, resource: "bank", url: options.postgres });
const credit = await open({ client, connections, resource: "shop", url: options.mariadb });
const hasDecorator = options.library === "nestjs" && !options.enlist;
const atomic: Atomic = hasDecorator ? await startNest() : (work) => client.atomic(work);

console.log(await runLoad(options, (account) => atomic(async (transaction) => {
  await debit(`UPDATE account SET balance = balance - 1 WHERE id = ${account}`, transaction);
  await credit(`UPDATE account SET balance = balance + 1 WHERE id = ${account}`, transaction);
})));
process.exit(0);
