/**
 * Follows a request through Express and Fastify.
 *
 * A middleware may call `next` from the callback of a shared connection. That has the context of no request, or of another one, so
 * the handler's work would commit by itself or in a stranger's transaction. Each handler therefore gets its request's context back.
 */

import { channel } from "node:diagnostics_channel";
import { messageOf } from "../core/report.js";
import { TransactionContext, type TransactionScope, currentTransaction, runInScope, storage } from "./context.js";
import type { IncomingCall } from "./incoming.js";

type Handle = (this: unknown, ...values: unknown[]) => unknown;

interface Router {
  stack?: object[];
}

interface FastifyEvent {
  request: { raw: object };
  error?: unknown;
}

/** The requests that have passed the middleware. Those without a transaction have no call. */
export const servedCalls = new WeakMap<object, IncomingCall | undefined>();
/** The first error that a request's handlers have thrown. */
export const handlerErrors = new WeakMap<object, string>();

/** What `next` takes in the place of an error, to leave a route. */
const SKIPS: unknown[] = ["route", "router"];

const followed = new WeakSet<object>();

/** The application may have begun a transaction of its own around the handler. */
function scopeFor(request: object): TransactionScope | undefined {
  const current = currentTransaction();
  const isOwn = current && !(current instanceof TransactionContext);
  return isOwn || !servedCalls.has(request) ? current : servedCalls.get(request)?.context;
}

function recordError(request: object, error: unknown): void {
  if (servedCalls.get(request) && !handlerErrors.has(request)) handlerErrors.set(request, messageOf(error));
}

/** Express 4 spells the names with underscores, and throws if it is asked for `router`. */
export function followExpress(request: object): void {
  const { app } = request as { app?: { _router?: Router; router?: Router } };
  const layer = (app?._router ?? app?.router)?.stack?.[0];
  const methods = layer && (Object.getPrototypeOf(layer) as Record<string, Handle | undefined>);
  if (!methods || followed.has(methods)) return;
  followed.add(methods);
  for (const name of ["handleRequest", "handle_request"]) {
    const handle = methods[name];
    if (!handle) continue;
    methods[name] = function (served, response, next) {
      const noticeError = (error: unknown) => {
        if (error && !SKIPS.includes(error)) recordError(served as object, error);
        return (next as Handle)(error);
      };
      return runInScope(scopeFor(served as object), () => handle.call(this, served, response, noticeError));
    };
  }
  for (const name of ["handleError", "handle_error"]) {
    const handle = methods[name];
    if (!handle) continue;
    methods[name] = function (error, served, ...rest) {
      return runInScope(scopeFor(served as object), () => handle.call(this, error, served, ...rest));
    };
  }
}

const fastifyStart = channel("tracing:fastify.request.handler:start");
const fastifyError = channel("tracing:fastify.request.handler:error");

export function followFastify(): void {
  if (followed.has(fastifyStart)) return;
  followed.add(fastifyStart);
  fastifyStart.bindStore(storage, (event) => scopeFor((event as FastifyEvent).request.raw));
  fastifyError.subscribe((event) => {
    const { request, error } = event as FastifyEvent;
    recordError(request.raw, error);
  });
}
