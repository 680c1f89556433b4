/** Joins the code blocks of each page into one program, which is compiled with the tests. */

import { readFileSync, writeFileSync } from "node:fs";

function extract(page, program, before, after = "") {
  const blocks = [...readFileSync(page, "utf8").matchAll(/```ts\n([^]*?)```/g)].map(([, code]) => code);
  writeFileSync(`test/${program}.generated.ts`, [before, ...blocks, after, "process.exit();\n"].join("\n"));
}

const ACCOUNT = `import { Column, Entity, PrimaryColumn } from "typeorm";
@Entity("account")
class Account {
  @PrimaryColumn("int") id!: number;
  @Column("int") balance!: number;
}`;

extract("README.md", "readme", `import assert from "node:assert/strict";
import { once } from "node:events";
import { messageOf } from "./messages.js";
const message = messageOf("1", 1);`, `const till = checkout.listen(0, "127.0.0.1");
await once(till, "listening");
const checkoutPort = (till.address() as { port: number }).port;
const pay = async (id: number) => (await fetch(\`http://127.0.0.1:\${checkoutPort}/payments/\${id}\`, { method: "POST" })).status;
assert.deepEqual([await Promise.all([1, 2, 3].map(pay)), await pay(1)], [[201, 201, 201], 200]);`);

extract("orms.md", "orms", `import { Client, Outbox } from "verdict-client";
import { eventOf } from "./messages.js";
import { PrismaClient } from "./prisma/generated/postgresql/client.js";
${ACCOUNT}
const [client, outbox, event] = [new Client(), new Outbox(), eventOf("1")];`);

extract("nestjs.md", "nestjs", ACCOUNT, `await app.get(Accounts).open(12);
await app.close();`);
