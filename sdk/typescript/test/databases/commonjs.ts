/** The package in a CommonJS application, as most of NestJS are. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdirSync, symlinkSync } from "node:fs";
import { createRequire } from "node:module";
import { join, resolve } from "node:path";
import { describe, test } from "node:test";
import { promisify } from "node:util";
import type * as TypeScript from "typescript";
import { Aborted } from "verdict-client";
import { VERDICT } from "../servers.js";
import { LIMIT, bankUrl, createDatabase, servers } from "./shared.js";

const require = createRequire(import.meta.url);

describe("CommonJS", LIMIT, () => {
  test("a loader that cannot require ES modules commits without a warning", async () => {
    const program = `(async (binary, url) => {
      const { client, stop } = await require("verdict-client/testing").startNode({ binary, resources: { bank: url } });
      const pool = new (require("pg").Pool)({ connectionString: url });
      const bank = new (require("verdict-client").PostgresResource)(client, "bank", pool);
      console.log((await client.run(async (order) => (await bank.enlist(order)).query("CREATE TABLE note ()"))).outcome);
      await Promise.all([stop(), pool.end()]);
    })(...process.argv.slice(1))`;
    const options = ["--no-experimental-require-module", "-e", program, VERDICT, await createDatabase(bankUrl, "commonjs")];
    assert.deepEqual(await promisify(execFile)(process.execPath, options, LIMIT), { stdout: "COMMITTED\n", stderr: "" });
  });

  test("other loaders get the same classes from require and import", () => assert.equal(require("verdict-client").Aborted, Aborted));

  test("TypeScript finds the types with module: commonjs", () => {
    const [ts, folder] = [require("typescript") as typeof TypeScript, join(servers.folder, "commonjs")];
    mkdirSync(join(folder, "node_modules"), { recursive: true });
    symlinkSync(resolve("."), join(folder, "node_modules/verdict-client"));
    for (const name of ["verdict-client", "verdict-client/testing", "verdict-client/migrations", "verdict-client/nestjs"]) {
      const { resolvedModule } = ts.resolveModuleName(name, join(folder, "main.ts"), { module: ts.ModuleKind.CommonJS }, ts.sys);
      assert.equal(resolvedModule?.extension, ".d.ts", name);
    }
  });
});
