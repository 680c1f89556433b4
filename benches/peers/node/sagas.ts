/** Closed load of sagas at one system, with their services in this process. Prints one line of JSON, like `verdict bench`. */

import { parseArgs } from "node:util";
import { LOAD_OPTIONS, runLoad } from "./load.ts";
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
    ...LOAD_OPTIONS,
  },
});

const loadSystem = SYSTEMS[options.system];
if (!loadSystem) throw new Error(`--system takes one of ${Object.keys(SYSTEMS).join(", ")}`);
const services = await Promise.all(["first", "second", "third"].map((name) => openService(name, options.postgres)));
const runSaga = await (await loadSystem()).start(options.nodes.split(","), services);

let sagas = 0;
const result = await runLoad(options, (client) => runSaga(`saga-${++sagas}`, client));
for (const service of services) await checkEffects(service, sagas);
console.log(result);
process.exit(0);
