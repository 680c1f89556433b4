/** Calls between services over gRPC: interceptors for the clients and servers of `@grpc/grpc-js`. */

import { AsyncResource } from "node:async_hooks";
import { createHash } from "node:crypto";
import * as grpc from "@grpc/grpc-js";
import type { Client } from "../client/client.js";
import { messageOf } from "../core/report.js";
import { wasUnsent } from "../rpc/dating.js";
import { currentTransaction, outsideTransaction, runInScope } from "./context.js";
import { IncomingCall } from "./incoming.js";
import { OutgoingCall, type StatusKind } from "./outgoing.js";
import { VOTES, formatRefusal, formatVotes } from "./votes.js";

const { OK, ABORTED, INVALID_ARGUMENT, UNIMPLEMENTED } = grpc.status;
const FAILURES = [
  "CANCELLED", "UNKNOWN", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "ABORTED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS",
];
const NO_STREAMS = "a stream cannot join a transaction: use a unary method";

interface Status {
  code: grpc.status;
  details: string;
  metadata?: grpc.Metadata | null;
}

function kindOfStatus(code: grpc.status): StatusKind {
  if (code === OK) return "success";
  return FAILURES.includes(grpc.status[code] ?? "UNKNOWN") ? "failure" : "error";
}

function errorStatus(code: grpc.status, details: string): grpc.StatusObject {
  return { code, details, metadata: new grpc.Metadata() };
}

/**
 * Makes an interceptor whose unary calls join the current transaction, and are plain ones outside. A call that fails aborts the
 * transaction, even if its error is caught. A success without the service's votes becomes ABORTED.
 */
export function transactionClientInterceptor(): grpc.Interceptor {
  return (options, nextCall) => {
    const { path, requestStream, responseStream, requestSerialize } = options.method_definition;
    // gRPC calls back in the context of its connection. Work in the callback would commit by itself, or join a stranger.
    const inCallersContext = AsyncResource.bind((work: () => void) => work());
    const next = nextCall(options);
    let call: OutgoingCall | undefined;
    return new grpc.InterceptingCall(next, {
      start(metadata, listener, proceed) {
        const onReceiveStatus = (status: grpc.StatusObject, deliver: (status: grpc.StatusObject) => void) => {
          if (call) void endCall(call, status).then((ended) => inCallersContext(() => deliver(ended)));
          else inCallersContext(() => deliver(status));
        };
        if (!currentTransaction() || metadata.get("verdict-xid").length > 0) return proceed(metadata, { onReceiveStatus });
        const begin = async () => {
          call = OutgoingCall.begin(path);
          if (requestStream || responseStream) throw new Error(NO_STREAMS);
          const sent = metadata.clone();
          for (const [name, value] of Object.entries((await call?.headers()) ?? {})) sent.set(name, value);
          return sent;
        };
        begin().then((sent) => proceed(sent, { onReceiveStatus }), (error: unknown) => {
          call?.fail(messageOf(error));
          listener.onReceiveStatus(errorStatus(ABORTED, messageOf(error)));
        });
      },
      sendMessage(message, send) {
        if (call) call.identity = identify(path, () => requestSerialize(message));
        send(message);
      },
    });
  };
}

function identify(path: string, serialize: () => Buffer): string | undefined {
  try {
    return `${path} ${createHash("sha256").update(serialize()).digest("base64")}`;
  } catch {
    // gRPC reports the error as the call's status.
    return undefined;
  }
}

async function endCall(call: OutgoingCall, status: grpc.StatusObject): Promise<grpc.StatusObject> {
  if (wasUnsent(status)) {
    call.failToConnect(status.details);
    return status;
  }
  const values = status.metadata.get(VOTES);
  const votes = values.length > 0 ? values.join(", ") : undefined;
  const error = await call.end({ kind: kindOfStatus(status.code), status: `status ${grpc.status[status.code]}`, votes });
  return error && status.code === OK ? errorStatus(ABORTED, error.message) : status;
}

/** Makes an interceptor with which a unary call works in its caller's transaction. Its status is sent when the work is prepared. */
export function transactionServerInterceptor(client: Client): grpc.ServerInterceptor {
  return ({ requestStream, responseStream }, transport) => {
    let call: IncomingCall | undefined;
    const enter = (work: () => void) => (call ? runInScope(call.context, work) : outsideTransaction(work));
    const refuse = (code: grpc.status, text: string) => {
      const status = errorStatus(code, text);
      status.metadata.set(VOTES, formatRefusal({ kind: "refused", text }));
      transport.sendStatus(status);
    };
    const onReceiveMetadata = (metadata: grpc.Metadata, proceed: (metadata: grpc.Metadata) => void) => {
      try {
        call = IncomingCall.read(metadata, client);
      } catch (error) {
        return refuse(INVALID_ARGUMENT, messageOf(error));
      }
      if (!call) return enter(() => proceed(metadata));
      if (requestStream || responseStream) return refuse(UNIMPLEMENTED, NO_STREAMS);
      const { calls } = call;
      void call.admit().then((isAdmitted) => (isAdmitted ? enter(() => proceed(metadata)) : refuse(ABORTED, calls.failure!.text)));
    };
    return new grpc.ServerInterceptingCall(transport, {
      start: (listen) => listen({
        onReceiveMetadata,
        onReceiveMessage: (message, proceed) => enter(() => proceed(message)),
        onReceiveHalfClose: (proceed) => enter(proceed),
        onCancel: () => call?.abandon(),
      }),
      sendStatus: (status, send) => (call ? void finish(call, status).then(send) : send(status)),
    });
  };
}

async function finish(call: IncomingCall, status: Status): Promise<Status> {
  const hasFailed = kindOfStatus(status.code) === "failure";
  const votes = await call.finish(hasFailed ? `the service replied with status ${grpc.status[status.code]}` : undefined);
  const [header, metadata] = [formatVotes(votes, call.context), status.metadata?.clone() ?? new grpc.Metadata()];
  metadata.set(VOTES, header);
  return votes.kind !== "prepared" && status.code === OK ? { code: ABORTED, details: header, metadata } : { ...status, metadata };
}
