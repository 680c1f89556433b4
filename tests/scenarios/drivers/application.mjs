// As application.py. Usage: node application.mjs SETTINGS

import { randomUUID } from "node:crypto";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { BranchTable, Client, Participants, Unknown } from "../../../sdk/typescript/dist/index.js";

const require = createRequire(new URL("../../../sdk/typescript/", import.meta.url));
const { nodes, token, deadline } = JSON.parse(process.argv[2]);
const client = new Client({ nodes, token, deadlineMs: deadline && deadline * 1000 });
const made = new Map();

const recorder = (call) => async (db, branch) => {
  await db.query("INSERT INTO calls VALUES ($1, $2)", [call, branch.number]);
};

const requests = {
  async serve({ database, resource }) {
    const pool = new (require("pg").Pool)({ connectionString: database });
    const table = await BranchTable.open(pool, { async reserve() {}, confirm: recorder("confirm"), cancel: recorder("cancel") });
    await new Participants(client, { [resource]: table }).attach();
  },
  async make({ kind, resources, seconds }) {
    let work;
    if (kind === "begun") work = await client.beginOnce(randomUUID());
    else if (kind === "saga") work = client.saga("", { timeLimitMs: seconds * 1000 });
    else work = client.transaction({ voteTimeoutMs: seconds * 1000 });
    for (const resource of resources) work[kind === "saga" ? "step" : "add"](resource, "1");
    if (kind === "calling") work.callContext();
    made.set(work.xid, work);
    return { xid: work.xid };
  },
  async commit({ xid }) {
    const work = made.get(xid);
    return work.run ? (await work.run()).decision : work.commit();
  },
  rollback: ({ xid }) => made.get(xid).rollback(),
  async start_threads() {},
  members: async () => ({ knows_others: client.caller.nodeAfter(nodes[0]) !== nodes[0] }),
  async watch() {
    this.events = client.watch()[Symbol.asyncIterator]();
    await this.events.next();
  },
  async decided({ xid }) {
    for (;;) {
      const { value } = await this.events.next();
      if (value.xid === xid && value.step === "DECIDED") return value.decision;
    }
  },
};

const describe = (error) => ({ error: error instanceof Unknown ? "UNKNOWN" : (error.code ?? error.stack), text: error.message });

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  void requests[request.do](request).catch(describe).then((reply) => console.log(JSON.stringify([request.number, reply ?? {}])));
}
process.exit();
