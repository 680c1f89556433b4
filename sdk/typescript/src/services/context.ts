/**
 * Transaction context: two headers on an HTTP or gRPC call, with which the called service enlists itself as a branch.
 *
 * The caller assigns a branch number to each call, so two services never use the same number, and a repeated call enlists
 * nothing new. A branch number is a path of up to four steps, one byte each, with the first step in the lowest byte. So the
 * called service can number calls of its own without asking anybody.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import type { Client } from "../client/client.js";
import { WatchedPromise } from "../core/awaited.js";
import { isXid, payloadBytes, xidText } from "../rpc/api.js";

/** How many branches and calls each caller can number. */
export const MAX_STEP = 255;
const MAX_DEPTH = 4;

/** What calls can be made in: a transaction, or the context with which a service was called. */
export interface TransactionScope {
  readonly xid: string;
  /** Makes the context for a call to a service. */
  callContext(): TransactionContext;
}

/** The headers of a call, as Node's `http`, `fetch` or grpc-js represent them. */
export type HeaderSource =
  | Record<string, string | string[] | undefined>
  | { get(name: string): string | null | (string | Buffer)[] };

/** The headers of a call are not a transaction context. Refuse such a call: `status` is 400, which Express replies with. */
export class InvalidContext extends Error {
  override readonly name = "InvalidContext";
  readonly status = 400;
}

/** What has to wait for the enlists of a context: a response, or the commit of the transaction that has made the context. */
interface EnlistOwner {
  add(name: string, enlist: () => Promise<void>, client: Client): WatchedPromise<void>;
}

const owners = new WeakMap<TransactionContext, EnlistOwner>();

/** @internal */
export function ownedBy(owner: EnlistOwner | undefined, context: TransactionContext): TransactionContext {
  if (owner) owners.set(context, owner);
  return context;
}

/** The transaction that a call belongs to, and the branch number that is reserved for the called service. */
export class TransactionContext implements TransactionScope {
  #lastCall = 0;
  #hasEnlisted = false;

  /** Others than tests use `callContext` or `extract`. */
  constructor(
    readonly xid: string,
    readonly branch: number,
  ) {}

  /** The headers that carry this context. For gRPC, add them to the call's metadata. */
  headers(): Record<"verdict-xid" | "verdict-branch", string> {
    return { "verdict-xid": this.xid, "verdict-branch": String(this.branch) };
  }

  /** Reads the context from the headers of a call. Undefined if the call does not belong to a transaction. */
  static extract(headers: HeaderSource): TransactionContext | undefined {
    const [text, branch] = [readHeader(headers, "verdict-xid"), readHeader(headers, "verdict-branch")];
    if (text === undefined && branch === undefined) return undefined;
    const xid = readXid(text ?? "");
    if (!isXid(xid)) throw new InvalidContext("verdict-xid is not the id of a transaction");
    if (branch === undefined || !isPath(branch)) throw new InvalidContext("verdict-branch is not the number of a call");
    return new TransactionContext(xid, Number(branch));
  }

  /**
   * Enlists the called service as a branch. Its participant gets the payload when the caller commits, and does the work then.
   *
   * After `Refused`, do nothing. After `Unknown`, reply with an error: the caller repeats its call or rolls back. A context has one
   * branch. For each further one, use `callContext().enlist`.
   */
  enlist(client: Client, resource: string, payload: Uint8Array | string): Promise<void> {
    const enlist = () => this.#enlist(client, resource, payload);
    return owners.get(this)?.add(`${resource}: enlist`, enlist, client) ?? WatchedPromise.of(enlist());
  }

  async #enlist(client: Client, resource: string, payload: Uint8Array | string): Promise<void> {
    // The cluster would take an equal payload for a repeat, and do the work once.
    if (this.#hasEnlisted) throw new Error(`${resource}: this context has a branch already: use callContext().enlist for a further one`);
    this.#hasEnlisted = true;
    try {
      await client.enlist(this.xid, { number: this.branch, resource, payload: payloadBytes(payload) });
    } catch (error) {
      this.#hasEnlisted = false;
      throw error;
    }
  }

  /**
   * Makes the context for a call that this service makes in turn. If the service runs again for a repeated call, it must make
   * its calls in the same order: each gets the same context as before.
   */
  callContext(): TransactionContext {
    const branch = nestedBranch(this.branch, this.#lastCall + 1);
    this.#lastCall += 1;
    return ownedBy(owners.get(this), new TransactionContext(this.xid, branch));
  }
}

/** @internal */
export const storage = new AsyncLocalStorage<TransactionScope | undefined>();

/** The transaction of the running function: that of `client.run`, or the context of the request that is being served. */
export function currentTransaction(): TransactionScope | undefined {
  return storage.getStore();
}

/** Runs a function, in which `currentTransaction` returns `scope`. */
export function runInScope<T>(scope: TransactionScope | undefined, work: () => T): T {
  return storage.run(scope, work);
}

/** Runs a function that belongs to no transaction. */
export function outsideTransaction<T>(work: () => T): T {
  return storage.run(undefined, work);
}

/** The branch number for a call that the service with the number `branch` makes. `step` numbers its calls, from 1. */
export function nestedBranch(branch: number, step: number): number {
  const depth = pathOf(branch).length;
  if (depth >= MAX_DEPTH) throw new RangeError(`calls can be nested ${MAX_DEPTH} deep`);
  if (step < 1 || step > MAX_STEP) throw new RangeError(`a service can make ${MAX_STEP} calls in a transaction`);
  return branch + step * 256 ** depth;
}

/** The steps of a branch number, the first one first. */
function pathOf(branch: number): number[] {
  const steps = [];
  for (let rest = branch; rest > 0; rest = Math.floor(rest / 256)) steps.push(rest % 256);
  return steps;
}

function isPath(text: string): boolean {
  const branch = Number(text);
  return /^[0-9]+$/.test(text) && branch > 0 && branch < 2 ** 32 && !pathOf(branch).includes(0);
}

const UUID = "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}";
/** The forms in which all clients read an xid. They write the first one. */
const UUID_FORMS = new RegExp(`^(${UUID}|[0-9a-f]{32}|\\{${UUID}\\}|urn:uuid:${UUID})$`, "i");

/** Returns the usual form of an xid, or an invalid text. */
function readXid(text: string): string {
  if (!UUID_FORMS.test(text)) return "";
  return xidText(Buffer.from(text.replace(/^urn:uuid:|[-{}]/gi, ""), "hex"));
}

export function readHeader(headers: HeaderSource, name: string): string | undefined {
  const value = typeof headers.get === "function" ? headers.get(name) : (headers as Record<string, string | string[]>)[name];
  if (value === null || value === undefined || (Array.isArray(value) && value.length === 0)) return undefined;
  // Node joins repeated headers with a comma, which makes them invalid.
  return Array.isArray(value) ? value.join(", ") : value;
}
