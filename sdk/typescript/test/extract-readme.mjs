/** Joins the code blocks of the README into one program, which is compiled with the tests. */

import { readFileSync, writeFileSync } from "node:fs";

const blocks = [...readFileSync("README.md", "utf8").matchAll(/```ts\n([^]*?)```/g)].map(([, code]) => code);
const given = `import { messageOf } from "./messages.js";
const message = messageOf("1", 1);
const event = Event.read(message.headers, message.data);`;
writeFileSync("test/readme.generated.ts", [given, ...blocks, "process.exit();\n"].join("\n"));
