import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { VERDICT, execute, freePort } from "../servers.js";
import { LIMIT, bankUrl, column, createDatabase, servers, shopUrl } from "./shared.js";

test("the code of README.md, orms.md and nestjs.md runs, and prints what its comments show", LIMIT, async () => {
  const page = readFileSync("README.md", "utf8");
  const [bank, shop] = [await createDatabase(bankUrl, "readme"), await createDatabase(shopUrl, "readme")];
  for (const url of [bank, shop]) {
    await execute(url, /```sql\n([^`]*)/.exec(page)![1]!);
    servers.operate(url, "outbox", "init");
  }
  const flags = page.replace("$BANK_URL", bank).replace("$SHOP_URL", shop).matchAll(/--resource (\w+)=(\S+)/g);
  const nodes = (await servers.startCluster(Object.fromEntries([...flags].map(([, name, address]) => [name, address])))).join();
  const cwd = servers.folder;
  execFileSync(VERDICT, ["init", "--cluster", "shop", "--nodes", nodes, "--out", "shop"], { cwd });
  execFileSync(VERDICT, ["certs", "create", "client", "checkout", "--folder", "shop"], { cwd });
  const env = { VERDICT_NODES: nodes, VERDICT_BINARY: VERDICT, BANK_URL: bank, SHOP_URL: shop, PORT: `${await freePort()}` };

  const program = resolve("build/test/readme.generated.js");
  const output = execFileSync(process.execPath, [program], { cwd, env, encoding: "utf8", ...LIMIT });
  assert.deepEqual(output.trim().split("\n"), page.match(/(?<=\/\/ prints: ).*/g));
  const inBoth = (sql: string) => Promise.all([bank, shop].map((url) => column(url, sql)));
  assert.deepEqual(await inBoth("SELECT balance FROM account ORDER BY id"), [["124", "0", "0"], ["124"]]);
  assert.deepEqual(await inBoth("SELECT topic FROM verdict_outbox ORDER BY seq"), [[], ["paid"]]);
  assert.deepEqual(await column(bank, "SELECT room FROM rooms WHERE held_by IS NOT NULL"), ["101"]);

  await inBoth("DELETE FROM account; DELETE FROM verdict_outbox; SELECT 1");
  for (const name of ["orms", "nestjs"]) execFileSync(process.execPath, [resolve(`build/test/${name}.generated.js`)], { cwd, env, ...LIMIT });
  assert.deepEqual(await inBoth("SELECT id FROM account ORDER BY id"), [["9", "10", "11", "12", "14"], ["12", "13"]]);
  assert.deepEqual(await inBoth("SELECT topic FROM verdict_outbox ORDER BY seq"), [["opened", "opened", "audited"], ["opened"]]);
});
