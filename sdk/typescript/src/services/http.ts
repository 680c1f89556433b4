/** Calls between services over HTTP: `fetch` for the caller, and middleware for the service. */

import { createHash } from "node:crypto";
import type { IncomingMessage, ServerResponse } from "node:http";
import type { Client } from "../client/client.js";
import { messageOf, warn } from "../core/report.js";
import { hasMethod } from "../core/shapes.js";
import { currentTransaction, outsideTransaction, runInScope } from "./context.js";
import { followExpress, followFastify, handlerErrors, servedCalls } from "./frameworks.js";
import { HeldResponse, type Release } from "./held-response.js";
import { IncomingCall } from "./incoming.js";
import { OutgoingCall, type StatusKind } from "./outgoing.js";
import { VOTES, formatRefusal, formatVotes } from "./votes.js";

const CONFLICT = 409;

type Next = (error?: unknown) => void;
type Fetch = typeof globalThis.fetch;

interface HttpRequest {
  headers: Record<string, string | string[] | undefined>;
}

function kindOfStatus(status: number): StatusKind {
  if (status === 408 || status === 429 || status >= 500) return "failure";
  return status >= 400 ? "error" : "success";
}

/**
 * Makes middleware for Express and other frameworks with functions `(request, response, next)`. A request with a context works in
 * its caller's transaction, and `currentTransaction` returns its `TransactionContext`. The response is sent when the work is prepared.
 *
 * With `client`, a caller of another cluster is refused before the handler runs, and not only at the handler's first work.
 */
export function transactionMiddleware(client?: Client) {
  return (request: HttpRequest, response: unknown, next: Next): void => {
    followExpress(request);
    serve(client, request, response as ServerResponse, next);
  };
}

/** Makes a hook that does the same in Fastify: `app.addHook("onRequest", transactionHook(client))`. */
export function transactionHook(client: Client) {
  followFastify();
  return (request: { raw: HttpRequest }, reply: { raw: unknown }, done: (error?: Error) => void): void => {
    serve(client, request.raw, reply.raw as ServerResponse, done as Next);
  };
}

function serve(client: Client | undefined, request: HttpRequest, response: ServerResponse, next: Next): void {
  // An application and its router may both have the middleware.
  const served = servedCalls.get(request);
  if (served) return runInScope(served.context, next);
  let call: IncomingCall | undefined;
  try {
    call = IncomingCall.read(request.headers, client);
  } catch (error) {
    if (hasMethod(response, "setHeader")) response.setHeader(VOTES, formatRefusal({ kind: "refused", text: messageOf(error) }));
    return next(error);
  }
  servedCalls.set(request, call);
  if (!call) return outsideTransaction(next);
  if (!hasMethod(response, "writeHead")) return next(new TypeError("the middleware needs the response of Node's http, to hold it"));
  join(call, request as IncomingMessage, response, next);
}

function join(call: IncomingCall, request: IncomingMessage, response: ServerResponse, next: Next): void {
  new HeldResponse(response, (status) => finish(call, status, handlerErrors.get(request)));
  response.once("close", () => call.abandon());
  // Listeners run in the context of the socket. Work that begins at the end of the body would commit by itself.
  const emit = request.emit.bind(request) as (...values: unknown[]) => boolean;
  request.emit = (...values: unknown[]) => runInScope(call.context, () => emit(...values));
  if (!call.client) return runInScope(call.context, next);
  void call.admit().then((isAdmitted) => (isAdmitted ? runInScope(call.context, next) : response.end()));
}

async function finish(call: IncomingCall, status: number, handlerError: string | undefined): Promise<Release> {
  const kind = kindOfStatus(status);
  let refusal = kind === "failure" ? `the service replied with status ${status}` : undefined;
  if (refusal && handlerError) refusal += `: ${handlerError}`;
  if (status < 300 && handlerError !== undefined) refusal = `an error handler has reported success after this error: ${handlerError}`;
  // A client follows a redirect, and sees only the votes of the last request.
  if (status >= 300 && status < 400 && call.hasWork) refusal = `the service replied with the redirect ${status} after it had worked`;
  const votes = await call.finish(refusal);
  const headers = { [VOTES]: formatVotes(votes, call.context) };
  if (votes.kind === "prepared" || kind !== "success") return { headers };
  if (votes.kind !== "conflict") warn("VERDICT_REFUSED", `replaced a response with an error: ${votes.text}`);
  return { headers, replacement: { status: CONFLICT, text: headers[VOTES] } };
}

/**
 * Makes a `fetch` whose requests join the current transaction, and are plain ones outside. Use it for your own services only.
 *
 * A call that fails aborts the transaction, even if its error is caught. An error status is returned as usual. A conflict in the
 * service, and a success without its votes, throw `CallFailed`. A request that has the header `verdict-xid` is sent as it is.
 */
export function transactionFetch(fetch: Fetch = globalThis.fetch): Fetch {
  return async (input, init) => {
    if (!currentTransaction()) return fetch(input, init);
    const request = input instanceof Request ? input : undefined;
    const headers = new Headers(init?.headers ?? request?.headers);
    if (headers.has("verdict-xid")) return fetch(input, init);
    const [url, method] = [new URL(request?.url ?? String(input)), (init?.method ?? request?.method ?? "GET").toUpperCase()];
    const call = OutgoingCall.begin(`${method} ${url.origin}${url.pathname}`);
    if (!call) return fetch(input, init);
    call.identity = identify(`${method} ${url.href}`, init?.body ?? request?.body ?? "");
    let response: Response | undefined;
    try {
      for (const [name, value] of Object.entries(await call.headers())) headers.set(name, value);
      response = await fetch(input, { ...init, headers });
      response = await readWhole(response);
    } catch (error) {
      const { cause } = (error ?? {}) as { cause?: unknown };
      if (!response && isFailureToConnect(cause)) call.failToConnect(codeOf(cause));
      else call.fail(`it got no whole reply: ${codeOf(cause) || nameOf(error)}`, response?.headers.get(VOTES) ?? undefined);
      throw error;
    }
    const [{ status }, votes] = [response, response.headers.get(VOTES) ?? undefined];
    const error = await call.end({ kind: kindOfStatus(status), status: `status ${status}`, votes });
    if (error) throw error;
    return response;
  };
}

/** A call counts only with its whole reply. The application then reads the body from memory. */
async function readWhole(response: Response): Promise<Response> {
  const { status, statusText, headers, url, redirected } = response;
  const body = response.body && (await response.arrayBuffer());
  const whole = new Response(body, { status, statusText, headers });
  return Object.defineProperties(whole, { url: { value: url }, redirected: { value: redirected } });
}

function identify(line: string, body: unknown): string | undefined {
  const bytes = body instanceof URLSearchParams ? String(body) : body;
  if (typeof bytes !== "string" && !(bytes instanceof Uint8Array)) return undefined;
  return `${line} ${createHash("sha256").update(bytes).digest("base64")}`;
}

/** The texts of `fetch` can have the whole URL, with its password and query. */
function codeOf(error: unknown): string {
  return String((error as NodeJS.ErrnoException | undefined)?.code ?? "");
}

function nameOf(error: unknown): string {
  return error instanceof Error ? error.name : "an error";
}

function isFailureToConnect(error: unknown): boolean {
  // One for each address of the host.
  if (error instanceof AggregateError) return error.errors.every(isFailureToConnect);
  const { syscall, code } = (error ?? {}) as NodeJS.ErrnoException;
  return syscall === "connect" || syscall === "getaddrinfo" || code === "UND_ERR_CONNECT_TIMEOUT";
}
