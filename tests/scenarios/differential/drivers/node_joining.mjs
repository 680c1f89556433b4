/** The stacks that join. Their branch runs the code of the native run, within `atomic` or `@Transactional()`. */

import { joinTransactions } from "../../../../sdk/typescript/dist/index.js";
import { startNest } from "../../drivers/node_joining.mjs";
import { ORMS } from "./node_orms.mjs";
import { STACKS, cached, resourceFor } from "./node_stacks.mjs";

/** A joining pool is in the transaction by design, and a library's hooks follow its savepoint or are refused. */
const OTHER_MEANING = ["pool", "before_commit", "after_commit", "after_rollback"];

/** `join` makes the run's client join. It may return a replacement for `atomic`. */
function joining(stack, join) {
  const steps = stack.abilities.steps.filter((step) => !OTHER_MEANING.includes(step));
  return {
    ...stack,
    abilities: { ...stack.abilities, steps, flags: [] },
    isJoining: true,
    async open(client, run) {
      run.atomic = await join(client, run, stack);
      return (_transaction, body) => stack.natively(run, body);
    },
  };
}

async function joinPool(client, run) {
  run.pool = (await resourceFor(client, run.database, run.setup)).pool;
}

async function joinLibrary(client, run, stack) {
  const library = await stack.libraryFor(run);
  await cached(library, "joined", () => joinTransactions(client, run.database.resource, library));
}

async function joinNest(client, run, stack) {
  const library = await stack.libraryFor(run);
  return cached(library, "joined", () => startNest(client, { [run.database.resource]: library }));
}

const REGULAR = { "joining-knex": joining(STACKS.knex, joinLibrary), "joining-nestjs": joining(ORMS.typeorm, joinNest) };
const ONLY_FULL = {
  "joining-pg": joining(STACKS.pg, joinPool),
  "joining-mysql2": joining(STACKS.mysql2, joinPool),
  "joining-drizzle": joining(STACKS.drizzle, joinLibrary),
  "joining-typeorm-0.3": joining(ORMS["typeorm-0.3"], joinLibrary),
  "joining-sequelize": joining(ORMS.sequelize, joinLibrary),
  "joining-prisma": joining(ORMS.prisma, joinLibrary),
};

export const JOINING = process.env.VERDICT_TEST_FULL === "1" ? { ...ONLY_FULL, ...REGULAR } : REGULAR;
