/** JSON, details of errors, transaction statements and server settings. */

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { Metadata, status } from "@grpc/grpc-js";
import { errorDetail } from "#internal/api.js";
import { controlOf } from "#internal/guard.js";
import { parseJson, writeJson } from "#internal/json.js";
import { findUnsafeSetting } from "#internal/mysql-server.js";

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

test("a value that JSON would write as {} is reported", async () => {
  assert.throws(() => writeJson({ loan: Promise.resolve(1) }), /await it/);
  for (const books of [new Map([[1, 2]]), new Set([1])]) {
    const warning = once(process, "warning");
    writeJson({ books });
    assert.match((await warning)[0].message, /entries were left out/);
  }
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

test("the details of a node's error are read in both forms, and a proxy's are not", () => {
  const read = (name: keyof typeof status, details: string, trailer: string) => {
    const metadata = new Metadata();
    metadata.set("grpc-status-details-bin", Buffer.from(trailer, "hex"));
    const found = errorDetail({ code: status[name], details, metadata });
    return found && [found.code, found.leaderAddress, found.retryAfterMs];
  };
  for (const vector of JSON.parse(readFileSync("../vectors.json", "utf8")).details) {
    assert.deepEqual(read(vector.status, vector.text, vector.trailer), vector.detail, vector.name);
  }
  for (let seed = 0; seed < 3000; seed++) {
    const trailer = `080e12026e6f1a0${seed % 9}${bytesOf(seed).toString("hex", 0, seed % 13)}`;
    assert.equal(read("UNAVAILABLE", "no", trailer), undefined, trailer);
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
    assert.equal(controlOf(spelled), expected, spelled);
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
