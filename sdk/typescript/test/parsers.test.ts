/** JSON, details of errors, transaction statements and server settings. */

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { Metadata } from "@grpc/grpc-js";
import { errorDetail } from "#internal/rpc/api.js";
import { parseJson, writeJson } from "#internal/core/json.js";
import { findUnsafeSetting } from "#internal/db/mysql-server.js";
import { readSql } from "#internal/guards/statements.js";

const bytesOf = (seed: number) => createHash("sha256").update(String(seed)).digest();

test("no number is rounded", () => {
  const cases = {
    "9007199254740991": 9007199254740991, "-9007199254740993": -9007199254740993n, "100000000000000000000": 1e20, "-0": -0,
    "1.50": 1.5, "1E3": 1000, "0.0": 0, "0.10000000000000001": 0.1, "1e999": "1e999", "1e-999": "1e-999",
    "12345678901234567.89": "12345678901234567.89", "9007199254740993.0": "9007199254740993.0",
  };
  for (const [text, value] of Object.entries(cases)) assert.equal(parseJson(text), value, text);
  assert.throws(() => parseJson("{9007199254740993:1}"), SyntaxError);
});

test("a value that JSON would write as {} is written with its content, or refused", () => {
  assert.throws(() => writeJson({ loan: Promise.resolve(1) }), /await it/);
  assert.equal(writeJson({ books: new Map<unknown, unknown>([[1, new Set([2n])], ["b", new Map()]]) }), '{"books":{"1":[2],"b":{}}}');
  const cycle = new Set<unknown>();
  assert.throws(() => writeJson(cycle.add(cycle)), /circular/);
  const maps = [new Map([[{}, 1]]), new Map<unknown, number>([[1, 1], ["1", 2]])];
  for (const books of [...maps, new WeakMap(), new Error("no"), /a/, new ArrayBuffer(1), [1].values(), new URLSearchParams("a=1")]) {
    assert.throws(() => writeJson({ books }), /^TypeError: .* in "books" cannot be written as JSON/);
  }
});

test("NaN and infinities are refused in any form", () => {
  const decimal = (text: string) => ({ toJSON: () => text });
  for (const number of [NaN, Infinity, -Infinity]) {
    const forms = [number, Object(number), new Date(number), new Float64Array([number]), new Set([number]), decimal(`${number}`)];
    for (const form of [...forms, { toJSON: () => number }]) {
      for (const value of [form, { a: [form] }]) assert.throws(() => writeJson(value), /^TypeError: .*cannot be written as JSON/);
    }
  }
});

test("dates, decimals and other values are written as before", () => {
  const plain = [new Date(0), { toJSON: () => "1.10" }, { toJSON: () => null }, "NaN", Object(1), Object(""), Buffer.from("a"), {}];
  for (const value of [...plain, new Uint8Array(0), new URL("http://localhost"), Object.create(null), { a: undefined }]) {
    assert.equal(writeJson([value]), JSON.stringify([value]));
  }
  assert.equal(writeJson([2n ** 64n, Object(7n)]), "[18446744073709551616,7]");
});

test("JSON is read as it was written", () => {
  const pieces = ['"', "\\", "9007199254740993", "1e999", ":", "🚌", "\n", "$1"];
  for (let seed = 0; seed < 3000; seed++) {
    const bytes = bytesOf(seed);
    const text = [...bytes.subarray(0, seed % 9)].map((byte) => pieces[byte % pieces.length]).join("");
    const value = { [text]: [text, bytes.readBigInt64BE(8) * 2n ** 54n + 1n, bytes.readInt32BE(16) / 1000, null, true] };
    assert.deepEqual(parseJson(writeJson(value)), value, `seed ${seed}`);
    const double = JSON.stringify(bytes.readDoubleBE(20));
    assert.equal(writeJson(parseJson(double)), double, `seed ${seed}`);
  }
});

test("the details of a node's error are read, and a proxy's are not", () => {
  const read = (trailer: string) => {
    const metadata = new Metadata();
    metadata.set("grpc-status-details-bin", Buffer.from(trailer, "hex"));
    const found = errorDetail({ metadata });
    return found && [found.code, found.leaderAddress, found.retryAfterMs];
  };
  for (const vector of JSON.parse(readFileSync("../vectors.json", "utf8")).details) {
    assert.deepEqual(read(vector.trailer), vector.detail, vector.name);
  }
  for (let seed = 0; seed < 3000; seed++) {
    const trailer = `080e12026e6f1a0${seed % 9}${bytesOf(seed).toString("hex", 0, seed % 13)}`;
    assert.equal(read(trailer), undefined, trailer);
  }
});

test("statements that begin or end a transaction are recognized in any spelling", () => {
  const cases = Object.entries({
    "begin": "begin", "start transaction ;": "begin", "commit work": "commit", "end ;": "commit", "abort": "rollback",
    "rollback transaction": "rollback", "commit and chain": "unsupported", "begin ; select 1": "unsupported",
    "xa end 'a'": "unsupported", "prepare transaction 'a'": "unsupported", "rollback work to a": undefined,
    "begin not atomic end": undefined, "select 'commit'": undefined, "prepare transactions as select 1": undefined,
  });
  const gaps = [" ", "\n\t", "/* commit */", " -- begin\n"];
  for (let seed = 0; seed < 1000; seed++) {
    const [[sql, expected], bytes] = [cases[seed % cases.length]!, bytesOf(seed)];
    const spelled = ` ${sql} `.replace(/./g, (character, index: number) => {
      const choice = bytes[index % bytes.length]! % gaps.length;
      return character === " " ? gaps[choice]! : choice < 2 ? character.toUpperCase() : character;
    });
    assert.equal(readSql(spelled, "postgres").control, expected, spelled);
  }
});

test("a COMMIT is found among other statements, and not within quotes or comments", () => {
  const pieces = ["; commit", ";", "'", '"', "`", "$$", "$a$", "--", "#", "/*", "*/", "\n", " ", "ü", "\\"];
  const double = (quote: string, text: string) => quote + text.replaceAll(quote, quote + quote) + quote;
  const escape = (quote: string, text: string) => quote + text.replace(/[\\'"]/g, "\\$&") + quote;
  const line = (start: string) => (text: string) => `${start} ${text.replaceAll("\n", "")}\n`;
  const hiders: Record<"postgres" | "mysql", ((text: string) => string)[]> = {
    postgres: [
      (text) => double("'", text.replaceAll("\\", "")), (text) => double('"', text), (text) => `E${escape("'", text)}`,
      (text) => `e''\n${escape("'", text)}`, (text) => `$tag$${text}$tag$`, line("--"), () => "a$b$", () => "1 # 2",
      (text) => `/* /* */ ${text.replaceAll("*", "")} */`,
    ],
    mysql: [
      (text) => escape("'", text), (text) => escape('"', text), (text) => double("`", text), line("--"), line("#"), () => "$$",
      (text) => `/* /* ${text.replaceAll("*", "")} */`, () => "1--1",
    ],
  };
  for (let seed = 0; seed < 4000; seed++) {
    const [bytes, dialect] = [bytesOf(seed), seed % 2 ? "postgres" : "mysql"] as const;
    const statements = [0, 8, 16].map((at) => {
      const text = [...bytes.subarray(at + 1, at + 6)].map((byte) => pieces[byte % pieces.length]).join("");
      return `SELECT ${hiders[dialect][bytes[at]! % hiders[dialect].length]!(text)}`;
    });
    assert.equal(readSql(statements.join(";"), dialect).control, undefined, statements.join(";"));
    statements.splice(bytes[31]! % 4, 0, "Commit");
    assert.deepEqual(readSql(statements.join(";"), dialect), { control: "unsupported", commits: true }, statements.join(";"));
  }
  for (const [sql, dialect, control] of [
    ["CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT CASE WHEN true THEN 1 END; END", "postgres", undefined],
    ["CREATE PROCEDURE p() BEGIN ATOMIC END; END", "postgres", "unsupported"],
    ["SELECT 'a\\''; COMMIT", "postgres", "unsupported"],
    ["SELECT 'C:\\', '; commit; '", "postgres", undefined],
    ["BEGIN NOT ATOMIC DO 1; END", "mysql", undefined],
    ["/*!50000 COMMIT */", "mysql", "commit"],
    ["DO 1; COMMIT; SELECT '", "mysql", "unsupported"],
  ] as const) {
    assert.equal(readSql(sql, dialect).control, control, sql);
  }
});

test("each unsafe setting of MariaDB and MySQL is named", () => {
  const safe = { version: "10.11.19-MariaDB", innodb_flush_log_at_trx_commit: "1", log_bin: "ON", sync_binlog: "1" };
  for (const version of [safe.version, "8.0.36"]) assert.equal(findUnsafeSetting({ ...safe, version }, true), undefined);
  for (const [name, value] of [
    ["version", "10.4.34-MariaDB"], ["version", "5.7.44-log"], ["read_only", "ON"], ["innodb_read_only", "ON"],
    ["wsrep_on", "ON"], ["innodb_force_recovery", "1"], ["innodb_flush_log_at_trx_commit", "0"], ["sync_binlog", "0"],
  ] as const) {
    assert.equal(findUnsafeSetting({ ...safe, [name]: value }, true)?.split(":")[0], `${name} is ${value}`);
  }
});
