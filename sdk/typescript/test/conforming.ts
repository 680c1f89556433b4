/** A participant for the conformance suite: conforming.js HOST:PORT FILE, or conforming.js effects FILE */

import Database from "better-sqlite3";
import type { BranchHandler } from "verdict-client";

const [address = "", file = ""] = process.argv.slice(2);
const database = new Database(file);
database.exec("CREATE TABLE IF NOT EXISTS work (branch TEXT PRIMARY KEY, state TEXT)");
if (address === "effects") {
  const count = (state: string) => database.prepare("SELECT count(*) FROM work WHERE state = ?").pluck().get(state);
  console.log(count("reserved"), count("confirmed"));
  process.exit();
}

// Loaded only here: the suite counts effects many times, each time in a new process.
const { BranchTable, Client, Participants, Refusal } = await import("verdict-client");
const name = (branch: { xid: string; number: number }) => `${branch.xid}/${branch.number}`;
const work: BranchHandler<Database.Database> = {
  reserve(db, branch, payload) {
    if (payload.toString() === "no") throw new Refusal("refused by the test", "E42");
    if (payload.toString() === "read") return "READ_ONLY";
    db.prepare("INSERT INTO work VALUES (?, 'reserved')").run(name(branch));
    return undefined;
  },
  confirm(db, branch) {
    db.prepare("UPDATE work SET state = 'confirmed' WHERE branch = ?").run(name(branch));
  },
  cancel(db, branch) {
    db.prepare("DELETE FROM work WHERE branch = ?").run(name(branch));
  },
};
const table = await BranchTable.open(database, work);
// Nobody inquires at this address.
const participants = new Participants(new Client({ nodes: ["127.0.0.1:1"] }), { test: table });
await participants.listen(address);
