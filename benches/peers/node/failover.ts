/**
 * One client with default options commits one transaction after the other, and brings its votes along. For each line on
 * standard input, it prints when the next commit that it begins has ended, in nanoseconds of the monotonic clock.
 */

import { createInterface } from "node:readline";
import { Client, type LocalBranch, Participants } from "verdict-client";
import { emptyParticipant } from "./verdict.ts";

const branch: LocalBranch = { prepare: async () => ({ vote: "PREPARED" }), settle: async () => "DONE" };

const client = new Client({ nodes: process.argv[2]!.split(",") });
// They settle the branches whose reports were lost with a leader.
const participants = { first: emptyParticipant(), second: emptyParticipant() };
await new Participants(client, participants).attach();

let isAsked = false;
createInterface(process.stdin).on("line", () => (isAsked = true));
for (;;) {
  const isReported: boolean = isAsked;
  if (isReported) isAsked = false;
  await client.atomic((transaction) => {
    for (const resource of Object.keys(participants)) transaction.driveLocally(transaction.add(resource, ""), branch);
  });
  if (isReported) console.log(String(process.hrtime.bigint()));
}
