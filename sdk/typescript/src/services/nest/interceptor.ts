/** A transaction for each request, without a decorator on its handler. */

import type { CallHandler, ExecutionContext, NestInterceptor } from "@nestjs/common";
import { type Observable, defer, lastValueFrom, mergeAll, toArray } from "rxjs";
import type { Client } from "../../client/client.js";
import { HAS_PROPAGATION, metadata } from "./transactional.js";

/** NestJS names each parameter of a route by its kind and its position. These kinds are `@Res()` and `@Next()`. */
const RESPONSE_PARAMETER = /^[12]:/;

/** Runs each handler in `atomic`, and replies after the commit. A handler with `@Transactional()` follows its own options instead. */
export class TransactionInterceptor implements NestInterceptor {
  constructor(private readonly client: Client) {}

  intercept(context: ExecutionContext, next: CallHandler): Observable<unknown> {
    const [controller, handler] = [context.getClass(), context.getHandler()];
    if (metadata.getMetadata(HAS_PROPAGATION, handler)) return next.handle();
    // Its client would be told of a success that may still abort.
    if (context.getType() === "http" && repliesByItself(controller, handler)) {
      const remedy = 'return the reply, or mark the handler with @Transactional({ propagation: "NOT_SUPPORTED" })';
      throw new Error(`${controller.name}.${handler.name} would reply before the commit: ${remedy}`);
    }
    return defer(() => this.client.atomic(() => lastValueFrom(next.handle().pipe(toArray())))).pipe(mergeAll());
  }
}

function repliesByItself(controller: object, handler: { name: string }): boolean {
  if (metadata.getMetadata("__sse__", handler)) return true;
  if (metadata.getMetadata("__responsePassthrough__", controller, handler.name)) return false;
  const parameters = metadata.getMetadata("__routeArguments__", controller, handler.name) ?? {};
  return Object.keys(parameters).some((key) => RESPONSE_PARAMETER.test(key));
}
