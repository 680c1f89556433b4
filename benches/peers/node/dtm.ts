/** Sagas with DTM: its HTTP API, and services that guard their writes with a barrier table. */

import { once } from "node:events";
import http from "node:http";
import type pg from "pg";
import { post, readBody } from "./http.ts";
import { DELETE, INSERT, type RunSaga, type Service, fail } from "./services.ts";

const PORT = 9080;
const SUCCESS = JSON.stringify({ dtm_result: "SUCCESS" });
const BARRIER = "CREATE TABLE barrier (gid text, branch_id text, op text, PRIMARY KEY (gid, branch_id, op))";

/** The barrier records each call in the transaction of its work. An undo also records the step, in case that comes late. */
async function writeBehindBarrier(pool: pg.Pool, call: URLSearchParams, id: string): Promise<void> {
  const db = await pool.connect();
  const isFirst = async (op: string): Promise<boolean> => {
    const key = [call.get("gid"), call.get("branch_id"), op];
    return (await db.query("INSERT INTO barrier VALUES ($1, $2, $3) ON CONFLICT DO NOTHING", key)).rowCount === 1;
  };
  await db.query("BEGIN");
  if (call.get("op") === "action") {
    if (await isFirst("action")) await db.query(INSERT, [id]);
  } else {
    const wasDone = !(await isFirst("action"));
    if ((await isFirst("compensate")) && wasDone) await db.query(DELETE, [id]);
  }
  await db.query("COMMIT");
  db.release();
}

async function handleCall(services: Service[], request: http.IncomingMessage, response: http.ServerResponse): Promise<void> {
  const url = new URL(request.url!, "http://127.0.0.1");
  const service = services.find(({ name }) => url.pathname === `/${name}`);
  if (!service) throw new Error(`no service is at ${url.pathname}`);
  const id = JSON.parse(await readBody(request)) as string;
  if (service.pool) await writeBehindBarrier(service.pool, url.searchParams, id);
  else service.emptySteps++;
  response.setHeader("content-type", "application/json").end(SUCCESS);
}

export async function start(nodes: string[], services: Service[]): Promise<RunSaga> {
  for (const { pool } of services) await pool?.query(BARRIER);
  const server = http.createServer((request, response) => void handleCall(services, request, response).catch(fail));
  await once(server.listen(PORT, "127.0.0.1"), "listening");
  const submit = new URL(`http://${nodes[0]}/api/dtmsvr/submit`);
  const steps = services.map(({ name }) => `http://127.0.0.1:${PORT}/${name}`).map((url) => ({ action: url, compensate: url }));
  return async (id) => {
    const saga = { gid: id, trans_type: "saga", steps, payloads: steps.map(() => JSON.stringify(id)), wait_result: true };
    const reply = (await post(submit, saga)) as { dtm_result?: string };
    if (reply.dtm_result !== "SUCCESS") throw new Error(`saga ${id} ended with ${JSON.stringify(reply)}`);
  };
}
