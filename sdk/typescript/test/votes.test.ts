/** The header `verdict-votes`, with seeded random values. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { newXid } from "#internal/rpc/api.js";
import { type Prepared, formatVotes, parseVotes } from "#internal/services/votes.js";

let seed = 1;
const below = (limit: number) => (seed = (seed * 48_271) % 0x7fff_ffff) % limit;
const many = <T>(limit: number, make: () => T) => Array.from({ length: below(limit) }, make);
const call = { xid: "0190a3c2-7b1e-7000-8a4f-2d9c6e5b7f10", branch: 515 };

function randomVotes(): Prepared {
  const branches = many(4, () => ({
    number: 65_536 + below(2 ** 30), resource: `db${below(99)}`, payload: Buffer.from(many(60, () => below(256))), vote: "PREPARED",
    forgotten: below(2) === 0,
  }));
  return { kind: "prepared", branches, receipts: many(3, () => call.xid.replace("0190", String(1000 + below(9000)))) };
}

test("votes pass through a service unchanged, and count for their own call only", () => {
  for (let round = 0; round < 300; round++) {
    const votes = randomVotes();
    const header = formatVotes(votes, call);
    const parsed = parseVotes(header, call) as Prepared;
    assert.deepEqual(parsed.branches.map(({ payload }) => payload), votes.branches.map(({ payload }) => payload));
    assert.equal(formatVotes(parsed, call), header);
    assert.equal(parseVotes(header, { ...call, branch: 3 }).kind, "invalid");
    assert.equal(parseVotes(header, { ...call, xid: newXid() }).kind, "invalid");
    assert.equal(parseVotes(`${header}, ${header}`, call).kind, "invalid");
  }
});

test("a damaged header never throws, and never yields another vote than PREPARED", () => {
  for (let round = 0; round < 3000; round++) {
    const header = formatVotes(randomVotes(), call);
    const at = below(header.length);
    const parsed = parseVotes(header.slice(0, at) + String.fromCharCode(below(256)) + header.slice(at + below(3)), call);
    if (parsed.kind === "prepared") assert.ok(parsed.branches.every(({ vote }) => vote === "PREPARED"));
  }
});

test("no field with its default value is written, as in Java", () => {
  const branch = { number: 1, resource: "a", payload: Buffer.alloc(0), credential: Buffer.alloc(0), vote: "PREPARED", forgotten: false };
  const encoded = formatVotes({ kind: "prepared", branches: [branch], receipts: [] }, call).split(" ")[2]!;
  assert.equal(Buffer.from(encoded, "base64").toString("hex"), `0a10${call.xid.replaceAll("-", "")}120708011201612001`);
});

test("a refusal is one line of printable ASCII", () => {
  for (const kind of ["refused", "conflict", "mixed"] as const) {
    assert.deepEqual(parseVotes(formatVotes({ kind, text: "größer\r\nx: y" }, call), call), { kind, text: "gr er x: y" });
  }
});
