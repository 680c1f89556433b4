/** The driver for the TypeScript package, with pg and mysql2. ../README.md describes the protocol. */

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import * as verdict from "../../../sdk/typescript/dist/index.js";
// Requests and replies have integers that JSON.parse would round.
import { parseJson, writeJson } from "../../../sdk/typescript/dist/core/json.js";
import { WAYS, openPool, openResource } from "./node_joining.mjs";

const client = new verdict.Client({ nodes: JSON.parse(process.argv[2]).nodes });
const send = (message) => console.log(writeJson(message));
const failed = new Set();

const steps = {
  async run(_db, { branch, input, key, results }) {
    if (input.bytes) return Buffer.from(input.bytes);
    await sleep(input.sleep_ms ?? 0);
    send({ call: `run ${branch.number}`, tag: input.tag, seen: Object.fromEntries(results) });
    if (input.refuse) throw new verdict.Refusal("refused by the scenario", input.refuse, input.retryable);
    if (input.fail_once && !failed.has(key)) {
      failed.add(key);
      throw new Error("failed by the scenario");
    }
    return input.letters ? "x".repeat(input.letters) : input.value;
  },
  async undo(_db, { branch, input, result }) {
    send({ call: `undo ${branch.number}`, tag: input.tag, seen: { [branch.number]: result } });
  },
};

const describeDecision = (decision) => ({ ...decision, source_code: decision.sourceCode ?? "" });
const byStep = (results, convert) => Object.fromEntries([...results].map(([step, value]) => [step, convert(value)]));
const describeStatus = ({ decision, results, rawResults, resultsDropped }) => ({
  ...describeDecision(decision),
  results: byStep(results, (value) => (value instanceof Buffer ? "not JSON" : value)),
  raw: byStep(rawResults, (bytes) => [...bytes]),
  dropped: resultsDropped,
});

function describeError(error) {
  if (error instanceof verdict.Aborted) return describeDecision(error.decision);
  if (error instanceof verdict.Refused) return { error: error.code };
  if (error instanceof verdict.Existing) return { error: "EXISTING" };
  if (error instanceof verdict.Unknown) return { error: "UNKNOWN" };
  throw error;
}

const openDatabase = (resource, url) => openResource(client, resource, url);
const keptDatabases = new Map();

const application = {
  async serve({ database, json, bytes }) {
    const table = await verdict.BranchTable.open(openPool(database), steps);
    await new verdict.Participants(client, { [json]: table, [bytes]: table }).attach();
    return {};
  },
  async saga({ key, steps }, run = (saga) => saga.run()) {
    const saga = client.saga(key);
    for (const step of steps) saga[step.kind ?? "step"](step.resource, step, { after: step.after });
    this.status = await run(saga);
    return describeStatus(this.status);
  },
  wait(request) {
    return this.saga(request, async (saga) => (await saga.start()).wait());
  },
  async watch({ xid }) {
    const events = client.watch({ xid, outcome: "COMMITTED" })[Symbol.asyncIterator]();
    await events.next();
    send({});
    while ((await events.next()).value.xid !== xid);
    return { outcome: "COMMITTED" };
  },
  async get() {
    return describeStatus(await client.get(this.status.xid));
  },
  async atomic({ key, steps, rollback }) {
    await client.atomic(async (transaction) => {
      for (const step of steps) transaction.add(step.resource, writeJson(step));
      if (rollback) await transaction.rollback("not wanted");
    }, { key });
    return { outcome: "COMMITTED" };
  },
  async transfer({ key, work }) {
    this.transaction = key ? await client.beginOnce(key) : client.transaction();
    for (const { resource, url, sql, keeps_pool: keepsPool } of work) {
      const database = keptDatabases.get(url) ?? (await openDatabase(resource, url));
      if (keepsPool) keptDatabases.set(url, database);
      await (await database.enlist(this.transaction)).query(sql);
    }
    return { xid: this.transaction.xid };
  },
  async block({ seconds }) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, seconds * 1000);
    return {};
  },
  async commit() {
    return describeDecision(await this.transaction.commit());
  },
  async retry({ work, key, attempts: limit, timeout_ms: timeoutMs, total_timeout_ms: totalTimeoutMs, throws }) {
    const databases = await Promise.all(work.map(({ resource, url }) => openDatabase(resource, url)));
    const ownError = new Error("thrown by the scenario");
    let attempts = 0;
    const attempt = async (transaction) => {
      attempts += 1;
      for (const [index, { sql, serializable }] of work.entries()) {
        const session = await databases[index].enlist(transaction);
        if (serializable) await session.query("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE");
        await session.query(sql.replaceAll("{attempt}", attempts));
      }
      if (throws) throw ownError;
    };
    try {
      const limits = { ...(timeoutMs && { timeoutMs }), ...(totalTimeoutMs && { totalTimeoutMs }) };
      await client.retrying(attempt, { key, attempts: limit, ...limits });
      return { end: "committed", attempts };
    } catch (error) {
      const end = error instanceof verdict.Existing ? "existing" : "failed";
      return { end: error === ownError ? "own error" : end, attempts, text: String(error) };
    }
  },
};

/** The transfer of a way that joins. Its `atomic` stays open from one request to the next. */
const joiningTransfer = {
  async transfer({ work }) {
    const { atomic, writers } = await WAYS[process.env.VERDICT_WAY](client, work);
    const [written, requested] = [Promise.withResolvers(), Promise.withResolvers()];
    const ended = atomic(async (transaction) => {
      for (const [index, { sql }] of work.entries()) await writers[index](sql);
      written.resolve(transaction);
      await requested.promise;
    });
    const transaction = await Promise.race([written.promise, ended]);
    this.commit = async () => {
      this.commit = async () => describeDecision(await transaction.commit());
      requested.resolve();
      await ended;
      return describeDecision(transaction.decision);
    };
    return { xid: transaction.xid };
  },
};
if (process.env.VERDICT_WAY) Object.assign(application, joiningTransfer);

for await (const line of createInterface({ input: process.stdin })) {
  const request = parseJson(line);
  send(await application[request.do](request).catch(describeError));
}
process.exit();
