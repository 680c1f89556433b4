/** Sagas with Restate: one handler that runs each step with `ctx.run`, and undoes them after a terminal error. */

import { once } from "node:events";
import http2 from "node:http2";
import { setTimeout as sleep } from "node:timers/promises";
import { post } from "./http.ts";
import { DELETE, INSERT, type RunSaga, type Service, fail } from "./services.ts";

// The SDK reads this when it is loaded. By default it logs each invocation.
process.env.RESTATE_LOGGING = "WARN";
const restate = await import("@restatedev/restate-sdk");
type Context = import("@restatedev/restate-sdk").Context;

const ADMIN = "http://127.0.0.1:9071";
const PORT = 9080;

async function doStep(service: Service, id: string): Promise<void> {
  if (service.pool) await service.pool.query(`${INSERT} ON CONFLICT DO NOTHING`, [id]).catch(fail);
  else service.emptySteps++;
}

async function runSteps(ctx: Context, services: Service[], id: string): Promise<string> {
  const begun: Service[] = [];
  try {
    for (const service of services) {
      begun.unshift(service);
      await ctx.run(service.name, () => doStep(service, id));
    }
    return id;
  } catch (error) {
    if (error instanceof restate.TerminalError) {
      for (const { name, pool } of begun) await ctx.run(`undo ${name}`, async () => void (await pool?.query(DELETE, [id])));
    }
    throw error;
  }
}

/** A node learns of a new service a moment after the one that registered it. */
async function awaitService(node: string): Promise<void> {
  for (let attempts = 0; attempts < 300; attempts++) {
    const health = (await (await fetch(`http://${node}/restate/health`)).json()) as { services?: string[] };
    if (health.services?.includes("saga")) return;
    await sleep(100);
  }
  throw new Error(`${node} has not learned of the service`);
}

export async function start(nodes: string[], services: Service[]): Promise<RunSaga> {
  const saga = restate.service({ name: "saga", handlers: { run: (ctx: Context, id: string) => runSteps(ctx, services, id) } });
  // Over HTTP/2 one stream carries the whole invocation, so the handler is not replayed after each step.
  await once(http2.createServer(restate.createEndpointHandler({ services: [saga] })).listen(PORT, "127.0.0.1"), "listening");
  await post(new URL("/deployments", ADMIN), { uri: `http://127.0.0.1:${PORT}` });
  await Promise.all(nodes.map(awaitService));
  const urls = nodes.map((node) => new URL(`http://${node}/saga/run`));
  return async (id, client) => {
    const reply = await post(urls[client % urls.length]!, id);
    if (reply !== id) throw new Error(`saga ${id} ended with ${JSON.stringify(reply)}`);
  };
}
