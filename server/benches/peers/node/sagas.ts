/** Closed load of sagas at one system, with their services in this process. Prints one line of JSON, like `verdict bench`. */

import { parseArgs } from "node:util";
import { type RunSaga, type Service, checkEffects, openService } from "./services.ts";

const SYSTEMS: Record<string, () => Promise<{ start(nodes: string[], services: Service[]): Promise<RunSaga> }>> = {
  Verdict: () => import("./verdict.ts"),
  Restate: () => import("./restate.ts"),
  DTM: () => import("./dtm.ts"),
};

const { values: options } = parseArgs({
  options: {
    system: { type: "string", default: "Verdict" },
    nodes: { type: "string", default: "127.0.0.1:7401" },
    postgres: { type: "string" },
    clients: { type: "string", default: "64" },
    "warm-up": { type: "string", default: "4s" },
    duration: { type: "string", default: "5s" },
  },
});

function milliseconds(seconds: string): number {
  if (!/^\d+s$/.test(seconds)) throw new Error(`${seconds} is not a time such as 5s`);
  return parseInt(seconds) * 1000;
}

const loadSystem = SYSTEMS[options.system];
if (!loadSystem) throw new Error(`--system takes one of ${Object.keys(SYSTEMS).join(", ")}`);
const services = await Promise.all(["first", "second", "third"].map((name) => openService(name, options.postgres)));
const runSaga = await (await loadSystem()).start(options.nodes.split(","), services);

const durationMs = milliseconds(options.duration);
const clients = Array.from({ length: Number(options.clients) }, (_, client) => client);
let sagas = 0;
const runNext = (client: number): Promise<void> => runSaga(`saga-${++sagas}`, client);

// The warm-up begins when all connections are open.
await Promise.all(clients.map(runNext));
const from = performance.now() + milliseconds(options["warm-up"]);
const latenciesMs: number[] = [];
await Promise.all(clients.map(async (client) => {
  for (;;) {
    const began = performance.now();
    await runNext(client);
    const ended = performance.now();
    if (ended > from + durationMs) return;
    if (ended > from) latenciesMs.push(ended - began);
  }
}));
for (const service of services) await checkEffects(service, sagas);

latenciesMs.sort((one, other) => one - other);
const quantile = (share: number): number | undefined => latenciesMs[Math.ceil(share * latenciesMs.length) - 1];
const rate = (latenciesMs.length * 1000) / durationMs;
// A failed saga ends the process.
console.log(JSON.stringify({ rate, failed: 0, latency_ms: { p50: quantile(0.5), p99: quantile(0.99) } }));
process.exit(0);
