/**
 * Copies `dist` as CommonJS, for loaders that cannot require an ES module, such as Jest. Others get
 * the ES modules through the conditions `module` and `module-sync`, so that a program has each class only once.
 */

import { rmSync, writeFileSync } from "node:fs";
import { buildSync } from "esbuild";

rmSync("dist/commonjs", { recursive: true, force: true });
buildSync({
  entryPoints: ["dist/**/*.js"],
  outdir: "dist/commonjs",
  format: "cjs",
  platform: "node",
  banner: { js: '"use strict";' },
});
writeFileSync("dist/commonjs/package.json", '{ "type": "commonjs" }\n');
