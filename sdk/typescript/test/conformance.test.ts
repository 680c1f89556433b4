/** The conformance suite against a branch table that Node serves. */

import { execFileSync } from "node:child_process";
import { fileURLToPath } from "node:url";
import { test } from "node:test";
import { VERDICT, firstFreePort } from "./servers.js";

test("a branch table conforms", async () => {
  const address = `127.0.0.1:${await firstFreePort(1)}`;
  const script = `${process.execPath} ${fileURLToPath(new URL("conforming.js", import.meta.url))}`;
  const payloads = ["--payload", "work", "--refused", "no", "--read-only", "read"];
  const commands = ["--run", `exec ${script} ${address} $DATA/work.db`, "--effects", `${script} effects $DATA/work.db`];
  // Throws with the output unless all cases pass. The suite starts Node for each look at the effects, and a variable such as
  // NODE_EXTRA_CA_CERTS would slow each start down.
  execFileSync(VERDICT, ["participant", "check", `http://${address}`, ...payloads, ...commands], { encoding: "utf8", env: {} });
});
