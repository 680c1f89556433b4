// A server and a client of grpc-js with default options. test_stock.py describes it. Such a server cannot compress.
import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const grpc = createRequire(new URL("../../../sdk/typescript/", import.meta.url))("@grpc/grpc-js");
const [port, node] = process.argv.slice(2);
const asIs = (bytes) => bytes;

/** Replies with PREPARED or DONE. */
const agree = (call, reply) => reply(null, Buffer.from([8, 1]));

function prepare(call, reply) {
  if (call.request.includes("be denied")) return reply({ code: grpc.status.PERMISSION_DENIED });
  if (!call.request.includes("be slow")) return agree(call, reply);
  console.log("slow");
  setTimeout(agree, 5000, call, reply);
}

const server = new grpc.Server();
for (const [name, handler] of Object.entries({ Prepare: prepare, Commit: agree, Rollback: agree })) {
  server.register(`/verdict.v1.Participant/${name}`, handler, asIs, asIs, "unary");
}
server.bindAsync(`127.0.0.1:${port}`, grpc.ServerCredentials.createInsecure(), (error) => {
  if (error) throw error;
});
const gzip = { "grpc.default_compression_algorithm": grpc.compressionAlgorithms.gzip };
const client = new grpc.Client(node, grpc.credentials.createInsecure(), gzip);
for await (const line of createInterface({ input: process.stdin })) {
  client.makeUnaryRequest("/verdict.v1.Transactions/Commit", asIs, asIs, Buffer.from(line, "hex"), (error, reply) => {
    console.log(error ? `status ${error.code}` : `reply ${reply.toString("hex")}`);
  });
}
server.forceShutdown();
