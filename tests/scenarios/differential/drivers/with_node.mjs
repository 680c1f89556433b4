/** The driver for the TypeScript package. ../README.md describes the protocol, and node_*.mjs have the libraries. */

import { createInterface } from "node:readline";
import * as verdict from "../../../../sdk/typescript/dist/index.js";
import { JOINING } from "./node_joining.mjs";
import { ORMS } from "./node_orms.mjs";
import { STACKS, poolFor, resourceFor, rowsOf } from "./node_stacks.mjs";

const client = new verdict.Client({ nodes: JSON.parse(process.argv[2]).nodes });
const stacks = { ...STACKS, ...ORMS, ...JOINING };
const ignore = () => undefined;

class ApplicationError extends Error {}

function describe(error) {
  return error instanceof Error ? [error.message, ...(error.cause ? [describe(error.cause)] : [])].join(": ") : String(error);
}

function record(seen, text, rows) {
  if (text.startsWith("SELECT")) seen.push(rows.map((row) => String(Object.values(row)[0])));
}

/** Runs steps in a library's transaction `work`, and adds what they record to `seen`. */
async function runSteps(run, work, steps, seen) {
  for (const step of steps) {
    const { text } = step;
    switch (step.do) {
      case "sql":
        try {
          record(seen, text, await work.sql(text));
        } catch (error) {
          if (!step.ignore) throw error;
          seen.push("error");
        }
        break;
      case "outside":
        record(seen, text, rowsOf(await poolFor(run.database, {}, "outside").query(text)));
        break;
      case "stream":
      case "half_stream": {
        const rows = [];
        for await (const row of await work.stream(text)) {
          rows.push(row);
          if (step.do === "half_stream") break;
        }
        record(seen, text, rows);
        break;
      }
      case "pool":
        record(seen, text, await stacks[run.stack].queryPool(run, text));
        break;
      case "put":
        await work.put({ run: run.run, n: step.n });
        break;
      case "nested":
        await work.nested(async (inner) => {
          await runSteps(run, inner, step.steps, seen);
          if (step.fail) throw new ApplicationError("the nested block fails");
        }).catch(() => seen.push("error"));
        break;
      case "before_commit":
        work.before_commit(async () => {
          await runSteps(run, work, step.steps, run.reply.before_commit);
          if (step.fail) throw new ApplicationError("the hook fails");
        });
        break;
      case "after_commit":
      case "after_rollback":
        run.hooks.push(work[step.do](() => runSteps(run, undefined, step.steps, run.reply[step.do])));
        break;
      case "unawaited":
        work.sql(text).catch(ignore);
        break;
      case "cancel":
        await work.cancel(text);
        throw new ApplicationError("the application gave up");
      default:
        await work[step.do]();
    }
  }
}

/** Returns a function that enlists the program's database, and runs its steps there. */
async function open(run, stack) {
  if (stack.open) return stack.open(client, run);
  const own = await resourceFor(client, run.database, run.setup);
  return async (transaction, body) => {
    const session = run.setup.unawaited_enlist ? own.enlist(transaction) : await own.enlist(transaction);
    await stack.inBranch(run, session.connection, body);
  };
}

async function runAsBranch(run, stack, body) {
  const { second } = run;
  const [useOwn, other] = [await open(run, stack), await resourceFor(client, { ...second, kind: "postgres" }, {})];
  const atomic = run.atomic ?? ((work) => client.atomic(work));
  await atomic(async (transaction) => {
    const useSecond = async () => (await other.enlist(transaction)).query(second.sql);
    if (second.is_first) await useSecond();
    await useOwn(transaction, body);
    if (!second.is_first) await useSecond();
  });
}

/** The pool has one connection, so its next user gets the one that ran the transaction. */
async function useAfterwards(run, stack) {
  for (const { begin, steps, end } of run.afterwards) {
    const { connection, release } = await stack.borrow(run);
    const sql = async (text) => rowsOf(await connection.query(text));
    try {
      if (begin) await sql("BEGIN");
      await runSteps(run, { sql }, steps, run.reply.afterwards);
      if (begin) await sql(end === "commit" ? "COMMIT" : "ROLLBACK");
    } catch {
      run.reply.afterwards.push("error");
      await sql("ROLLBACK").catch(ignore);
    } finally {
      await release();
    }
  }
}

async function runProgram(request) {
  const reply = { outcome: "committed", saw: [], before_commit: [], after_commit: [], after_rollback: [], afterwards: [] };
  const [run, stack] = [{ ...request, reply, hooks: [] }, stacks[request.stack]];
  // A client joins under one name and for good, so each name needs its own. The native run gets one that never joins.
  if (stack.isJoining) run.setup = { ...run.setup, joins: run.second ? run.database.resource : "nothing" };
  const body = async (work) => {
    await runSteps(run, work, run.steps, reply.saw);
    if (run.end === "rollback") throw new ApplicationError("the application fails");
  };
  try {
    await (run.second ? runAsBranch(run, stack, body) : stack.natively(run, body));
  } catch (error) {
    Object.assign(reply, { outcome: error instanceof verdict.Unknown ? "unknown" : "rolled back", error: describe(error) });
  }
  await Promise.all(run.hooks);
  await useAfterwards(run, stack);
  return reply;
}

const abilities = Object.fromEntries(Object.entries(stacks).map(([name, stack]) => [name, stack.abilities]));
for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  console.log(JSON.stringify(request.do === "stacks" ? abilities : await runProgram(request)));
}
await client.close();
process.exit(0);
