/** Writes the module that src/core/embedded.d.ts declares. */

import { readFileSync, readdirSync, writeFileSync } from "node:fs";
import { buildSync } from "esbuild";

const schemas = readdirSync(".").filter((name) => name.endsWith(".sql"));
const worker = buildSync({ entryPoints: ["dist/rpc/hold-worker.js"], bundle: true, format: "cjs", platform: "node", write: false });
const contents = {
  DESCRIPTORS: readFileSync("verdict.binpb", "base64"),
  SCHEMAS: Object.fromEntries(schemas.map((name) => [name, readFileSync(name, "utf8")])),
  HOLD_WORKER: worker.outputFiles[0].text,
};
const lines = Object.entries(contents).map(([name, value]) => `export const ${name} = ${JSON.stringify(value)};\n`);
writeFileSync("dist/core/embedded.js", lines.join(""));
