/** A client and a participant with certificates. */

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { after, test } from "node:test";
import * as grpc from "@grpc/grpc-js";
import { loadFileDescriptorSetFromBuffer } from "@grpc/proto-loader";
import { Client, type Participant, Participants } from "verdict-client";
import { Servers, freePort } from "./servers.js";

const servers = new Servers();
after(() => servers.stop());

/** Promises everything and remembers nothing. */
const careless: Participant = {
  prepare: async () => ({ vote: "PREPARED" }),
  commit: async () => ({ settlement: "DONE" }),
  rollback: async () => ({ settlement: "DONE" }),
  commitOnePhase: async () => ({ conclusion: "COMMITTED" }),
  recover: async () => [],
};

test("a client and a participant with certificates are served", async (context) => {
  const port = await freePort();
  const { folder, nodes } = await servers.startTlsCluster(port);
  // With a byte-order mark, as an editor on Windows saves them.
  const marked = (file: string) => {
    writeFileSync(`${folder}/${file}.bom`, `\uFEFF${readFileSync(`${folder}/${file}`, "utf8")}`);
    return `${folder}/${file}.bom`;
  };
  const joined = `${folder}/joined.pem`;
  writeFileSync(joined, Buffer.concat([readFileSync(marked("rooms.pem")), readFileSync(marked("ca.pem"))]));
  writeFileSync(`${folder}/utf16.pem`, readFileSync(joined, "utf8"), "utf16le");
  assert.throws(() => new Client({ nodes, tls: { ca: `${folder}/utf16.pem`, serverName: "nodes.shop" } }), /utf16.pem is not UTF-8/);
  const files = (name: string) => ({ ca: joined, cert: marked(`${name}.pem`), key: marked(`${name}.key`) });
  const client = new Client({ nodes, tls: { ...files("checkout"), serverName: "nodes.shop" }, deadlineMs: 30_000 });
  const participants = new Participants(client, { rooms: careless });
  context.after(async () => {
    await participants.stop();
    await client.close();
  });
  await participants.listen(`127.0.0.1:${port}`, files("rooms"));
  const booking = client.transaction();
  booking.add("rooms", "101");
  assert.equal((await booking.commit()).committed, true);

  // The certificate of a client is not enough to call a participant.
  const api = loadFileDescriptorSetFromBuffer(readFileSync("verdict.binpb"));
  const Stub = grpc.makeGenericClientConstructor(api["verdict.v1.Participant"] as grpc.ServiceDefinition, "Participant");
  const [ca, key, cert] = [`${folder}/ca.pem`, `${folder}/checkout.key`, `${folder}/checkout.pem`].map((path) => readFileSync(path));
  const options = { "grpc.ssl_target_name_override": "rooms.participants.shop" };
  const stub = new Stub(`127.0.0.1:${port}`, grpc.credentials.createSsl(ca, key, cert), options);
  const error = await new Promise<grpc.ServiceError>((resolve) => stub.recover!({ resource: "rooms" }, resolve));
  assert.equal(error?.code, grpc.status.PERMISSION_DENIED);
  stub.close();

  // Without files of its own, a participant has those of its client.
  await participants.stop();
  const own = new Client({ nodes, tls: { ...files("rooms"), serverName: "nodes.shop" } });
  const second = new Participants(own, { rooms: careless });
  context.after(() => second.stop().then(() => own.close()));
  await second.listen(`127.0.0.1:${port}`);
  await client.retrying((again) => again.add("rooms", "102"), { attempts: 3 });
});
