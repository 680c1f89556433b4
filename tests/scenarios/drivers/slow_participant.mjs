// As slow_participant.py. Usage: node slow_participant.mjs NODES ADDRESS POSTGRES_URL [NAME]

import { once } from "node:events";
import { createRequire } from "node:module";
import { BranchTable, Client, Participants } from "../../../sdk/typescript/dist/index.js";

const pg = createRequire(new URL("../../../sdk/typescript/", import.meta.url))("pg");
const [nodes, address, connectionString, apart] = process.argv.slice(2);
const mayEnd = once(process.stdin.resume(), "end");

async function work(payload) {
  console.log(String(payload));
  if (payload.includes("slow")) await mayEnd;
}

const replying = (reply) => ({ payload }) => work(payload).then(() => reply);
const own = {
  prepare: replying({ vote: "PREPARED" }),
  commit: replying({ settlement: "DONE" }),
  rollback: replying({ settlement: "DONE" }),
  commitOnePhase: replying({ conclusion: "COMMITTED" }),
  recover: async () => [],
};
const step = (_db, { rawInput }) => work(rawInput);
const table = await BranchTable.open(new pg.Pool({ connectionString }), { run: step, undo: step });
const client = new Client({ nodes: nodes.split(",") });
const served = new Participants(client, { own, table });
await (apart ? new Participants(client, { [apart]: own }) : served).listen(address);
await served.attach();
console.log("ready");
