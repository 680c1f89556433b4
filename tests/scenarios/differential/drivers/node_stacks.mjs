/** How with_node.mjs uses each library: natively, and over the connection of a branch. */

import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";
import { MysqlResource, PostgresResource } from "../../../../sdk/typescript/dist/index.js";

export const require = createRequire(new URL("../../../../sdk/typescript/package.json", import.meta.url));
export const GIVE_UP_MS = 20;
const ignore = () => undefined;
const caches = new Map();

export function cached(owner, key, create) {
  if (!caches.has(owner)) caches.set(owner, new Map());
  const cache = caches.get(owner);
  if (!cache.has(key)) cache.set(key, create());
  return cache.get(key);
}

export const poolSizeOf = (setup) => (setup.spare_connection ? 2 : 1);
export const rowsOf = (result) => (Array.isArray(result) ? result[0] : result.rows);

/** The modes that the setup sets in this way, as SQL writes them. */
function modesOf({ isolation, read_only: readOnly }, way) {
  return [isolation?.way === way && `ISOLATION LEVEL ${isolation.level}`, readOnly?.way === way && "READ ONLY"].filter(Boolean).join(", ");
}

export function statementOnConnect({ kind }, setup) {
  const modes = modesOf(setup, "on connect");
  return modes && `SET SESSION ${kind === "postgres" ? "CHARACTERISTICS AS " : ""}TRANSACTION ${modes}`;
}

function startupOptions({ isolation, read_only: readOnly }) {
  return [
    isolation?.way === "pool options" && `-c default_transaction_isolation=${isolation.level.replace(" ", "\\ ")}`,
    readOnly?.way === "pool options" && "-c default_transaction_read_only=on",
  ].filter(Boolean).join(" ");
}

/** A pool of pg or mysql2. */
export function poolFor(database, setup, purpose = "work") {
  const [statement, options] = [statementOnConnect(database, setup), startupOptions(setup)];
  return cached(purpose, [database.url, statement, options, poolSizeOf(setup), setup.joins].join(), () => {
    if (database.kind !== "postgres") {
      const pool = require("mysql2/promise").createPool({ uri: database.url, connectionLimit: poolSizeOf(setup) });
      return pool.on("connection", (connection) => statement && connection.query(statement));
    }
    const pool = new (require("pg").Pool)({ connectionString: database.url, options, max: poolSizeOf(setup) });
    return pool.on("error", ignore).on("connect", (connection) => statement && connection.query(statement));
  });
}

export function resourceFor(client, database, setup) {
  const pool = poolFor(database, setup);
  return cached(pool, database.resource, () => {
    if (database.kind === "postgres") return new PostgresResource(client, database.resource, pool);
    return MysqlResource.open(client, database.resource, pool);
  });
}

const queryPool = async ({ database, setup }, text) => rowsOf(await poolFor(database, setup).query(text));

async function* readCursor(connection, text) {
  const cursor = connection.query(new (require("pg-cursor"))(text));
  try {
    for (let rows; (rows = await cursor.read(10)).length > 0; ) yield* rows;
  } finally {
    await cursor.close();
  }
}

async function borrow({ database, setup, pool = poolFor(database, setup) }) {
  const connection = await (database.kind === "postgres" ? pool.connect() : pool.getConnection());
  return { connection, release: () => connection.release() };
}

/** A stack without an ORM. `begin` returns the statements that the application sends first. */
function plainStack(abilities, begin, extras) {
  function workOn(connection, depth = 0) {
    const sql = async (text) => rowsOf(await connection.query(text));
    async function nested(body) {
      await sql(`SAVEPOINT level_${depth}`);
      try {
        await body(workOn(connection, depth + 1));
      } catch (error) {
        await sql(`ROLLBACK TO SAVEPOINT level_${depth}`);
        throw error;
      }
      await sql(`RELEASE SAVEPOINT level_${depth}`);
    }
    return { sql, nested, close: () => connection.release(), ...extras(connection) };
  }

  async function inTransaction(connection, statements, body, work = workOn(connection)) {
    for (const statement of statements) await connection.query(statement);
    try {
      await body(work);
      await connection.query("COMMIT");
    } catch (error) {
      await connection.query("ROLLBACK");
      throw error;
    }
  }

  return {
    abilities,
    borrow,
    queryPool,
    async natively(run, body) {
      let { connection, release } = await borrow(run);
      const close = () => {
        release();
        release = ignore;
      };
      await inTransaction(connection, begin(run.setup), body, { ...workOn(connection), close }).finally(() => release());
    },
    // The recipe has no BEGIN, so only a program with options sends one.
    inBranch({ setup }, connection, body) {
      const statements = begin(setup);
      return statements.join() === "BEGIN" ? body(workOn(connection)) : inTransaction(connection, statements, body);
    },
  };
}

const pg = plainStack(
  {
    databases: ["postgres"],
    steps: ["put", "nested", "close", "unawaited", "cancel", "stream", "half_stream", "pool"],
    isolation: ["pool options", "on connect", "begin"],
    read_only: ["pool options", "on connect", "begin"],
    flags: ["unawaited_enlist"],
  },
  (setup) => [`BEGIN ${modesOf(setup, "begin")}`.trim()],
  (connection) => ({
    put: ({ run, n }) => connection.query({ name: "put", text: "INSERT INTO item (run, n) VALUES ($1, $2)", values: [run, n] }),
    stream: (text) => readCursor(connection, text),
    cancel: (text) => connection.query({ text, query_timeout: GIVE_UP_MS }),
  }),
);

const mysql2 = plainStack(
  {
    databases: ["mariadb", "mysql"],
    steps: ["put", "nested", "commit", "rollback", "close", "unawaited", "cancel", "stream", "half_stream", "pool"],
    isolation: ["on connect", "set transaction"],
    read_only: ["on connect", "set transaction", "start transaction"],
    flags: ["unawaited_enlist"],
  },
  (setup) => {
    const [set, start] = [modesOf(setup, "set transaction"), modesOf(setup, "start transaction")];
    return [...(set ? [`SET TRANSACTION ${set}`] : []), start ? `START TRANSACTION ${start}` : "BEGIN"];
  },
  (connection) => ({
    put: ({ run, n }) => connection.execute("INSERT INTO item (run, n) VALUES (?, ?)", [run, n]),
    commit: () => connection.commit(),
    rollback: () => connection.rollback(),
    stream: (text) => connection.connection.query(text).stream(),
    cancel: (sql) => connection.query({ sql, timeout: GIVE_UP_MS }),
  }),
);

const levelOf = ({ isolation }) => (isolation?.way === "config" ? isolation.level.toLowerCase() : undefined);

function knexFor({ database, setup }) {
  const statement = statementOnConnect(database, setup);
  return cached("knex", [database.url, statement, poolSizeOf(setup), setup.joins].join(), () => {
    const afterCreate = (connection, done) => (statement ? connection.query(statement, (error) => done(error)) : done());
    const client = database.kind === "postgres" ? "pg" : "mysql2";
    // Knex logs to standard output, which has the replies.
    const log = { warn: console.error, error: console.error };
    return require("knex")({ client, connection: database.url, pool: { min: 0, max: poolSizeOf(setup), afterCreate }, log });
  });
}

function knexWork(trx) {
  return {
    sql: async (text) => rowsOf(await trx.raw(text)),
    put: (row) => trx("item").insert(row),
    nested: (body) => trx.transaction((inner) => body(knexWork(inner))),
    commit: () => trx.commit(),
    rollback: () => trx.rollback(),
    stream: (text) => trx.raw(text).stream(),
    cancel: (text) => trx.raw(text).timeout(GIVE_UP_MS, { cancel: true }),
    after_commit: (hook) => trx.executionPromise.then(hook, ignore),
    after_rollback: (hook) => trx.executionPromise.then(ignore, hook),
  };
}

async function inKnex(run, connection, body) {
  const config = { connection, isolationLevel: levelOf(run.setup), readOnly: run.setup.read_only?.way === "config" };
  let running;
  try {
    await knexFor(run).transaction((trx) => (running = body(knexWork(trx))), config);
  } finally {
    // After `trx.commit()` or `trx.rollback()`, Knex does not wait for the function.
    await running;
  }
}

const knex = {
  abilities: {
    databases: ["postgres", "mariadb", "mysql"],
    steps: ["put", "nested", "commit", "rollback", "unawaited", "cancel", "after_commit", "after_rollback", "stream", "half_stream", "pool"],
    isolation: ["on connect", "config"],
    read_only: ["on connect", "config"],
    flags: ["unawaited_enlist"],
  },
  async borrow(run) {
    if (run.second && !run.setup.joins) return borrow(run);
    const { client } = knexFor(run);
    const taken = await client.acquireConnection();
    return { connection: taken.promise?.() ?? taken, release: () => client.releaseConnection(taken) };
  },
  natively: (run, body) => inKnex(run, undefined, body),
  queryPool: async (run, text) => rowsOf(await knexFor(run).raw(text)),
  inBranch: inKnex,
  libraryFor: knexFor,
};

function drizzleFor(isPostgres) {
  return cached("drizzle", isPostgres, () => {
    const core = require(isPostgres ? "drizzle-orm/pg-core" : "drizzle-orm/mysql-core");
    const [table, integer] = isPostgres ? [core.pgTable, core.integer] : [core.mysqlTable, core.int];
    const { drizzle } = require(isPostgres ? "drizzle-orm/node-postgres" : "drizzle-orm/mysql2");
    return { drizzle, item: table("item", { run: integer(), n: integer() }) };
  });
}

function drizzleWork(tx, item) {
  const sql = async (text) => rowsOf(await tx.execute(text));
  return {
    sql,
    put: (row) => tx.insert(item).values(row),
    nested: (body) => tx.transaction((inner) => body(drizzleWork(inner, item))),
    rollback: () => tx.rollback(),
    cancel: (text) => Promise.race([sql(text), sleep(GIVE_UP_MS)]),
  };
}

function inDrizzle({ database, setup }, connection, body) {
  const { drizzle, item } = drizzleFor(database.kind === "postgres");
  const [isolationLevel, accessMode] = [levelOf(setup), setup.read_only?.way === "config" ? "read only" : undefined];
  const config = isolationLevel || accessMode ? { isolationLevel, accessMode } : undefined;
  return drizzle(connection).transaction((tx) => body(drizzleWork(tx, item)), config);
}

const drizzle = {
  abilities: { ...knex.abilities, steps: ["put", "nested", "rollback", "unawaited", "cancel", "pool"] },
  borrow,
  queryPool,
  natively: (run, body) => inDrizzle(run, poolFor(run.database, run.setup), body),
  inBranch: inDrizzle,
  libraryFor({ database, setup }) {
    const pool = poolFor(database, setup);
    return cached(pool, "drizzle", () => drizzleFor(database.kind === "postgres").drizzle(pool));
  },
};

export const STACKS = { pg, mysql2, knex, drizzle };
