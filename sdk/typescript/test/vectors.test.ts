/** The rules that all clients share: sdk/vectors.json. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import * as grpc from "@grpc/grpc-js";
import { loadFileDescriptorSetFromBuffer } from "@grpc/proto-loader";
import mysql from "mysql2";
import pg from "pg";
import { isXid, markedXid, postdatedXid } from "#internal/rpc/api.js";
import { classify } from "#internal/rpc/call.js";
import { nestedBranch } from "#internal/services/context.js";
import { SERVERS } from "#internal/db/database-check.js";
import { POSITION, evidenceOf, nameOf } from "#internal/db/resources/postgres.js";
import { sessionName } from "#internal/db/resources/session-names.js";
import { State } from "#internal/db/branch-state.js";
import { type Request, type Row, plan } from "#internal/participant/rules.js";
import { InvalidContext, type PrepareCall, TransactionContext } from "verdict-client";

type Headers = [string, string][];

interface ContextVector {
  xid: string;
  branch: number;
  headers: Headers;
}

interface Vectors {
  connection_strings: { text: string; servers?: string[]; database?: string; only?: string }[];
  marked_xids: { now_ms: number; random: string; xid: string }[];
  postdated_xids: { now_ms: number; time_limit_ms: number; random: string; xid: string | null }[];
  postgres: { cluster: string; xid: string; branch: number; name: string }[];
  session_names: { cluster: string; xid: string; own: string; seconds: number; name: string | null }[];
  evidence: { transaction: string; system: string; timeline: string; position?: string; payload: string }[];
  postgres_position: string;
  database_servers: Record<string, string>;
  context: {
    written: ContextVector[];
    read: ContextVector[];
    refused: Headers[];
    calls: { branch: number; step: number; call?: number }[];
  };
  errors: { status: keyof typeof grpc.status; detail?: string; next: string; refusal?: string }[];
  participant: {
    call: string; state?: string; expired?: boolean; run?: string; reply?: string; retryable?: boolean; next?: string;
  }[];
}

const vectors = JSON.parse(readFileSync("../vectors.json", "utf8")) as Vectors;

test("marked xids", () => {
  for (const { now_ms, random, xid } of vectors.marked_xids) assert.equal(markedXid(now_ms, Buffer.from(random, "hex")), xid);
});

test("postdated xids", () => {
  for (const { now_ms, time_limit_ms, random, xid } of vectors.postdated_xids) {
    assert.equal(postdatedXid(now_ms, time_limit_ms, Buffer.from(random, "hex")) ?? null, xid);
    assert.ok(xid === null || isXid(xid));
  }
});

test("names of sessions", () => {
  for (const { own, cluster, xid, seconds, name } of vectors.session_names) {
    if (seconds === 0) assert.equal(sessionName(own, cluster, xid), name);
  }
});

test("names and evidence in PostgreSQL", () => {
  for (const { cluster, xid, branch, name } of vectors.postgres) assert.equal(nameOf(cluster, xid, branch), name);
  for (const { transaction, system, timeline, position, payload } of vectors.evidence) {
    assert.equal(evidenceOf(transaction, system, timeline, position), payload);
  }
});

test("the SQL that describes a database server", () => {
  assert.deepEqual(SERVERS, vectors.database_servers);
  assert.equal(POSITION, vectors.postgres_position);
});

test("transaction context", () => {
  const { written, read, refused, calls } = vectors.context;
  const extract = (headers: Headers) => {
    const metadata = new grpc.Metadata();
    for (const [name, value] of headers) metadata.add(name, value);
    return TransactionContext.extract(metadata);
  };
  for (const { xid, branch, headers } of written) {
    assert.deepEqual(Object.entries(new TransactionContext(xid, branch).headers()), headers);
  }
  for (const { xid, branch, headers } of [...written, ...read]) {
    const found = extract(headers);
    assert.deepEqual([found?.xid, found?.branch], [xid, branch], String(headers));
  }
  for (const headers of refused) assert.throws(() => extract(headers), InvalidContext, String(headers));
  for (const { branch, step, call } of calls) {
    if (call) assert.equal(nestedBranch(branch, step), call);
    else assert.throws(() => nestedBranch(branch, step), RangeError);
  }
});

test("errors", () => {
  const api = loadFileDescriptorSetFromBuffer(readFileSync("verdict.binpb"));
  const { enumType } = api["verdict.v1.ErrorDetail"]!.type as { enumType: { value: { name: string; number: number }[] }[] };
  const codes = enumType[0]!.value;
  for (const vector of vectors.errors) {
    const { status, detail = "CODE_UNSPECIFIED", next, refusal } = vector;
    // A detail of a later version has a code without a name.
    const code = codes.find(({ name }) => name === detail)?.number ?? 999;
    assert.equal(classify(grpc.status[status], code), refusal ?? next, JSON.stringify(vector));
  }
});

test("what a call does to a branch", () => {
  const stamp = { cluster: Buffer.alloc(16), incarnation: 1, term: 1, horizonMs: 0 };
  const branch = { xid: vectors.context.written[0]!.xid, number: 1 };
  const call: PrepareCall = { stamp, branch, resource: "seats", payload: Buffer.alloc(0), voteTimeoutMs: 0, step: null };
  const byHand = { results: [], retriable: false, byHand: true };
  const requests: Record<string, Request> = {
    PREPARE: { kind: "prepare", call },
    COMMIT: { kind: "commit", call },
    ROLLBACK: { kind: "rollback", call },
    COMMIT_ONE_PHASE: { kind: "onePhase", call: { ...call, fence: false } },
    FENCE: { kind: "onePhase", call: { ...call, fence: true } },
    FENCE_BY_HAND: { kind: "onePhase", call: { ...call, fence: true, step: byHand } },
  };
  // ROLLED_BACK is RolledBack in the enum.
  const stateOf = (name: string) => {
    const found = Object.entries(State).find(([key]) => key.toUpperCase() === name.replace("_", ""));
    return found?.[1] as State;
  };
  for (const vector of vectors.participant) {
    const known: Row | undefined = vector.state ? { state: stateOf(vector.state) } : undefined;
    const { reply, row, ...rest } = plan(requests[vector.call]!, known, vector.expired ?? false);
    const text = JSON.stringify(vector);
    assert.ok(!reply || !("recorded" in reply));
    const name = reply && ("vote" in reply ? reply.vote : "settlement" in reply ? reply.settlement : reply.conclusion);
    assert.equal(name, vector.reply, text);
    assert.equal(reply?.reason?.retryable ?? false, vector.retryable ?? false, text);
    assert.equal(row?.state, vector.next && stateOf(vector.next), text);
    // Without a reply the service works first.
    const run = reply ? ("run" in rest ? rest.run?.toUpperCase() : undefined) : "RESERVE";
    assert.equal(run, vector.run, text);
  }
});

test("the drivers read a connection string as the nodes do", () => {
  for (const { text, servers, database } of vectors.connection_strings.filter((each) => each.servers && !each.only)) {
    // Neither connects before it is used.
    const found = text.startsWith("mysql")
      ? (mysql.createPool(text).config as unknown as { connectionConfig: mysql.ConnectionOptions }).connectionConfig
      : new pg.Client(text);
    assert.deepEqual([[`${found.host} port ${found.port}`], found.database], [servers, database], text);
  }
});
