/** The program of the scenarios in TypeScript's SDK: Express, fetch and grpc-js, with pg or mysql2. See ../README.md. */

import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect, promisify } from "node:util";

const require = createRequire(new URL("../../../sdk/typescript/", import.meta.url));
const [grpc, express, mysql, pg] = ["@grpc/grpc-js", "express", "mysql2/promise", "pg"].map(require);
const verdict = require("verdict-client");

/** @typedef {{ query(sql: string): Promise<unknown> }} Queryable */
/** @typedef {Record<string, any>} Step */

const settings = JSON.parse(process.argv[2]);
const client = new verdict.Client({ nodes: settings.nodes });
const isPostgres = settings.url.startsWith("postgres");
const { pool } = isPostgres
  ? new verdict.PostgresResource(client, settings.resource, new pg.Pool({ connectionString: settings.url, max: settings.pool }))
  : await verdict.MysqlResource.open(client, settings.resource, mysql.createPool({ uri: settings.url, connectionLimit: settings.pool }));
if (isPostgres) pool.on("error", console.error);

const fetch = verdict.transactionFetch();
const serialize = (/** @type {unknown} */ value) => Buffer.from(JSON.stringify(value));
const deserialize = (/** @type {Buffer} */ bytes) => (bytes.length > 0 ? JSON.parse(bytes.toString()) : {});
const SERVICE = {
  run: {
    path: "/scenario.Service/Run", requestStream: false, responseStream: false,
    requestSerialize: serialize, requestDeserialize: deserialize, responseSerialize: serialize, responseDeserialize: deserialize,
  },
};
const GRPC_CODES = { 404: grpc.status.NOT_FOUND, 503: grpc.status.UNAVAILABLE };
const Stub = grpc.makeGenericClientConstructor(SERVICE, "Service");
const stubs = new Map();

class EndWithStatus extends Error {
  /** @param {number} status */
  constructor(status) {
    super(`status ${status}`);
    this.status = status;
  }
}

/** @param {Step} step */
async function callOnce({ call: address, steps, timeout_ms: timeoutMs }) {
  if (address.startsWith("grpc:")) {
    const options = { interceptors: [verdict.transactionClientInterceptor()], "grpc.enable_http_proxy": 0 };
    const stub = stubs.get(address) ?? new Stub(new URL(address).host, grpc.credentials.createInsecure(), options);
    stubs.set(address, stub);
    return promisify(stub.run.bind(stub))({ steps }, timeoutMs ? { deadline: Date.now() + timeoutMs } : {});
  }
  const signal = timeoutMs ? AbortSignal.timeout(timeoutMs) : undefined;
  const headers = { "content-type": "application/json" };
  const response = await fetch(address, { method: "POST", headers, body: JSON.stringify({ steps }), signal });
  if (!response.ok) throw new Error(`the service replied ${response.status}`);
}

/** @param {Step} step */
async function call(step) {
  for (let left = step.tries ?? 1; ; left--) {
    try {
      return await callOnce(step);
    } catch (error) {
      if (left <= 1) throw error;
    }
  }
}

/** @param {Step[]} steps @param {Queryable} db */
async function runLocally(steps, db) {
  const isNested = db !== pool;
  const connection = isNested ? db : await (isPostgres ? pool.connect() : pool.getConnection());
  try {
    await connection.query(isNested ? "SAVEPOINT inner_work" : "BEGIN");
    await run(steps, connection);
    await connection.query(isNested ? "RELEASE SAVEPOINT inner_work" : "COMMIT");
  } catch (error) {
    await connection.query(isNested ? "ROLLBACK TO SAVEPOINT inner_work" : "ROLLBACK");
    throw error;
  } finally {
    if (!isNested) connection.release();
  }
}

/** @param {Step} step @param {Queryable} db */
async function runStep(step, db) {
  if ("sql" in step) return db.query(step.sql);
  if ("local" in step) return runLocally(step.local, db);
  if ("atomic" in step) return client.atomic(() => run(step.atomic, db));
  if ("call" in step) return call(step);
  if ("sleep_ms" in step) return sleep(step.sleep_ms);
  throw "status" in step ? new EndWithStatus(step.status) : new Error(step.fail);
}

/** @param {Step[]} steps @param {Queryable} db */
async function run(steps, db = pool) {
  for (const step of steps) {
    await runStep(step, db).catch((error) => {
      if (!step.catch) throw error;
    });
  }
}

const app = express().use(verdict.transactionMiddleware(client), express.json());
app.post("/run", async (request, response) => {
  try {
    await run(request.body.steps);
    response.json({});
  } catch (error) {
    if (!(error instanceof EndWithStatus)) throw error;
    response.status(error.status).json({});
  }
});
app.post("/begin", async ({ body }, response) => {
  let attempts = 0;
  const work = () => {
    attempts += 1;
    return run(body.steps);
  };
  try {
    await client.retrying(work, { attempts: body.attempts, timeoutMs: body.timeout_ms });
    response.json({ end: "committed", attempts });
  } catch (error) {
    response.json({ end: "failed", attempts, text: inspect(error) });
  }
});

const server = new grpc.Server({ interceptors: [verdict.transactionServerInterceptor(client)] });
server.addService(SERVICE, {
  run: ({ request }, reply) => run(request.steps).then(
    () => reply(null, {}),
    (error) => reply({ code: GRPC_CODES[error.status] ?? grpc.status.UNKNOWN, details: error.message }),
  ),
});
await promisify(server.bindAsync.bind(server))(`127.0.0.1:${settings.grpc}`, grpc.ServerCredentials.createInsecure());
app.listen(settings.http, "127.0.0.1");
process.stdin.resume().on("end", () => process.exit());
