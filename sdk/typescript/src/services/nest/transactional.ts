/**
 * The decorator `@Transactional()`.
 *
 * It is no adapter of `@nestjs-cls/transactional`, which keeps its own record of the active transaction. That package would miss
 * a caller's transaction, and it calls no adapter to leave a transaction or to report the failure of an inner method.
 */

import type { Client, RetryOptions } from "../../client/client.js";
import { checkOptions } from "../../core/options.js";
import { checkIsolationLevel } from "../../guards/modes.js";
import { currentTransaction, outsideTransaction } from "../context.js";

/** How a method relates to the transaction of its caller. */
export type Propagation = "REQUIRED" | "REQUIRES_NEW" | "MANDATORY" | "SUPPORTS" | "NOT_SUPPORTED" | "NEVER";

export interface TransactionalOptions extends Pick<RetryOptions, "isolationLevel" | "timeoutMs" | "voteTimeoutMs" | "totalTimeoutMs"> {
  /** Default: `REQUIRED`, which joins the caller's transaction, or begins one. */
  propagation?: Propagation;
  /** How often the outermost method runs at most, as with `retrying`. Default: 1. */
  attempts?: number;
}

/** The decorated method always returns a promise, so its type has to be one. */
export type TransactionalDecorator = <Method extends (...values: never[]) => PromiseLike<unknown>>(
  target: object, name: string | symbol, descriptor: TypedPropertyDescriptor<Method>,
) => void;

type Action = "join or begin" | "begin" | "run without" | "refuse";

/** What `reflect-metadata` adds to `Reflect`. NestJS loads it. */
export interface Metadata {
  getOwnMetadataKeys?(target: object): unknown[];
  getMetadata(key: unknown, target: object, member?: string): unknown;
  defineMetadata(key: unknown, value: unknown, target: object): void;
}

const ACTIONS: Record<Propagation, { inside: Action; outside: Action }> = {
  REQUIRED: { inside: "join or begin", outside: "join or begin" },
  REQUIRES_NEW: { inside: "begin", outside: "begin" },
  MANDATORY: { inside: "join or begin", outside: "refuse" },
  SUPPORTS: { inside: "join or begin", outside: "run without" },
  NOT_SUPPORTED: { inside: "run without", outside: "run without" },
  NEVER: { inside: "refuse", outside: "run without" },
};
const NO_APPLICATION = "no application is running: import VerdictModule.forRoot(), or call skipTransactions in a unit test";
const OPTIONS = ["propagation", "attempts", "isolationLevel", "timeoutMs", "voteTimeoutMs", "totalTimeoutMs"];

/** Marks a decorated method. It is metadata, so that it survives other decorators. */
export const HAS_PROPAGATION = "verdict:transactional";
export const metadata = Reflect as unknown as Metadata;

/** Those of the running applications. A decorator exists before any of them, and has no injection. */
const clients: Client[] = [];

/** Returns the function that withdraws the client. */
export function provideClient(client: Client): () => void {
  clients.push(client);
  return () => void clients.splice(clients.lastIndexOf(client), 1);
}

/** The calls of `skipTransactions` that are in force. */
const skips = new Set<object>();

/**
 * For unit tests with mocked repositories: while no application with `VerdictModule` is running, a method with `@Transactional()`
 * runs as a plain one, and needs no cluster. Returns the function that ends this.
 */
export function skipTransactions(): () => void {
  const skip = {};
  skips.add(skip);
  return () => void skips.delete(skip);
}

/** Runs a method in a transaction, which commits when the method returns, and rolls back if it throws. */
export function Transactional(options: TransactionalOptions = {}): TransactionalDecorator {
  checkOptions(options, OPTIONS);
  checkIsolationLevel(options.isolationLevel);
  checkPropagation(options.propagation ?? "REQUIRED");
  return (target, name, descriptor) => {
    const method = descriptor?.value;
    if (typeof method !== "function") throw new TypeError("@Transactional() belongs on a method, and needs experimentalDecorators");
    const title = `${target.constructor.name}.${String(name)}`;
    // A proxy keeps the name and the length, which NestJS reads.
    descriptor.value = new Proxy(method, {
      apply: (_method, self, values) => propagate(title, options, () => Reflect.apply(method, self, values)),
    });
    copyMetadata(method, descriptor.value);
  };
}

function checkPropagation(propagation: string): void {
  if (Object.hasOwn(ACTIONS, propagation)) return;
  const known = Object.keys(ACTIONS).join(", ");
  throw new TypeError(`the propagation must be one of ${known}, not ${propagation}. For a savepoint, use your library's own transaction`);
}

/** Decorators such as `@Post()` store their metadata by function. Without it, the route would be lost. */
function copyMetadata(from: object, to: object): void {
  if (!metadata.getOwnMetadataKeys) return;
  for (const key of metadata.getOwnMetadataKeys(from)) metadata.defineMetadata(key, metadata.getMetadata(key, from), to);
  metadata.defineMetadata(HAS_PROPAGATION, true, to);
}

async function propagate(title: string, options: TransactionalOptions, work: () => unknown): Promise<unknown> {
  // A running application has real databases, which would commit one by one.
  if (skips.size > 0 && clients.length === 0) return work();
  const { propagation = "REQUIRED", attempts = 1, ...others } = options;
  const place = currentTransaction() ? "inside" : "outside";
  const action = ACTIONS[propagation][place];
  if (action === "refuse") throw new Error(`${title} has the propagation ${propagation}: do not call it ${place} a transaction`);
  // A query may start only when it is awaited, which has to happen outside too.
  if (action === "run without") return outsideTransaction(async () => await work());
  const client = clients.at(-1);
  if (!client) throw new Error(`${title} is @Transactional(), but ${NO_APPLICATION}`);
  return client.retrying(work, { ...others, attempts, independent: action === "begin" });
}
