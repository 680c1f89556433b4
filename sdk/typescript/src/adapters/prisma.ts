/** Prisma keeps its pool and the connections of its transactions private. This module records them at its driver adapter. */

import { AsyncLocalStorage } from "node:async_hooks";
import { type Library, hasMethod, kindOf, requireMembers, unsupportedVersion } from "../core/shapes.js";
import type { MysqlPool, PostgresPool } from "../db/lease.js";
import { currentBlock } from "../guards/blocks.js";
import { connectMysql } from "./drivers/mysql2.js";
import { connectPostgres } from "./drivers/pg.js";
import { type BlockMethods, type CurrentTransaction, type OpenBranch, type OrmHandle, dialectOf } from "./orm.js";

interface AdapterTransaction {
  client: object;
  options: { usePhantomQuery: boolean };
  executeRaw(query: { sql: string }): Promise<number>;
  commit(): Promise<void>;
  rollback(): Promise<void>;
}

interface Adapter {
  startTransaction(isolationLevel?: string): Promise<AdapterTransaction>;
  underlyingDriver(): object;
}

const SCOPE = Symbol.for("prisma.client.transaction.scope_context");

interface Prisma {
  _engine: { transaction(action: string, ...values: unknown[]): Promise<{ id: string }> };
  _engineConfig: { adapter: { adapterName: string; provider: string; connect(): Promise<Adapter> } };
  $connect?(): Promise<void>;
  [SCOPE]?: { txId: string };
}

interface Recorded {
  pool?: object;
  adapter?: Adapter;
  /** Makes a pool join the current transaction. */
  joinPool?: (pool: object) => object;
  /** By the id of an open transaction. */
  connections: Map<string, object>;
}

const PRISMA: Library = { name: "Prisma", versions: "7.10" };
const ADAPTERS = ["@prisma/adapter-pg", "@prisma/adapter-mariadb"];
const NOT_INSTRUMENTED = "pass the PrismaClient to instrumentPrisma before its first use";
const ROLLBACK = { sql: "ROLLBACK", args: [], argTypes: [] };

/** By engine, which a client shares with its extensions and transactions. */
const clients = new WeakMap<object, Recorded>();
const adapters = new WeakSet<object>();
/** Links a call of `$transaction` to the adapter's `startTransaction`. */
const starting = new AsyncLocalStorage<{ open?: OpenBranch; started?: AdapterTransaction }>();

/** Lets branches, outboxes and inboxes use the connections of a new `PrismaClient`. Returns the same client. */
export function instrumentPrisma<PrismaClient extends { $connect(): unknown }>(prisma: PrismaClient): PrismaClient {
  const { _engine: engine, _engineConfig: config } = (prisma ?? {}) as unknown as Prisma;
  if (hasMethod(prisma, "$executeRaw")) requireMembers(PRISMA, prisma, ["_engine.transaction", "_engineConfig"]);
  if (!hasMethod(engine, "transaction") || !ADAPTERS.includes(config?.adapter?.adapterName)) {
    throw new TypeError(`expected a client of Prisma 7 with ${ADAPTERS.join(" or ")}, not ${kindOf(prisma)}`);
  }
  if (clients.has(engine)) return prisma;
  if (adapters.has(config.adapter)) throw new TypeError("give each PrismaClient an adapter of its own");
  adapters.add(config.adapter);
  const recorded: Recorded = { connections: new Map() };
  clients.set(engine, recorded);
  const [connect, control] = [config.adapter.connect.bind(config.adapter), engine.transaction.bind(engine)];
  config.adapter.connect = async () => {
    const adapter = await connect();
    requireMembers(PRISMA, adapter, ["underlyingDriver", "startTransaction"]);
    recorded.pool = adapter.underlyingDriver();
    recorded.adapter = adapter;
    replacePool(recorded);
    return Object.create(adapter, { startTransaction: { value: (level?: string) => startTransaction(adapter, level) } });
  };
  engine.transaction = async (action, ...values) => {
    if (action !== "start") return control(action, ...values);
    const call = { ...starting.getStore() };
    const reply = await starting.run(call, () => control(action, ...values));
    if (call.started) {
      recorded.connections.set(reply.id, call.started.client);
      onEnd(call.started, () => recorded.connections.delete(reply.id));
    }
    return reply;
  };
  return prisma;
}

function replacePool({ adapter, pool, joinPool }: Recorded): void {
  if (!adapter || !pool || !joinPool) return;
  const client = joinPool(pool);
  if (Object.assign(adapter, { client }).underlyingDriver() !== client) {
    throw new TypeError("a wrapper of Prisma's adapter hides its pool, so its queries cannot join a transaction");
  }
}

interface DataLoader {
  options: object;
  request(query: unknown): Promise<unknown>;
}

export function prismaBlocks(prisma: object): BlockMethods {
  return { instance: prisma, names: ["$transaction"] };
}

/** Takes a client that is connected. */
export function joinPrisma(prisma: object, joinPool: (pool: object) => object, currentTransaction: CurrentTransaction): void {
  requireMembers(PRISMA, prisma, ["_requestHandler.dataloader.request", "_requestHandler.dataloader.options"]);
  const { _engine: engine, _requestHandler: handler } = prisma as Prisma & { _requestHandler: { dataloader: DataLoader } };
  replacePool(Object.assign(clients.get(engine)!, { joinPool }));
  // Prisma sends the batches of one tick in the context of the first, so each transaction and each block needs a loader of its own.
  const { dataloader } = handler;
  const [plain, loaders] = [dataloader.request.bind(dataloader), new WeakMap<object, DataLoader>()];
  const Loader = dataloader.constructor as new (options: object) => DataLoader;
  dataloader.request = (query) => {
    const [owner, block] = [currentTransaction(), currentBlock()];
    if (!owner) return plain(query);
    const scope = block?.owner === owner ? block : owner;
    if (!loaders.has(scope)) loaders.set(scope, new Loader(dataloader.options));
    return loaders.get(scope)!.request(query);
  };
}

/** Calls `listener` before COMMIT or ROLLBACK is sent, by the client for PostgreSQL and by the adapter for MariaDB. */
function onEnd(transaction: AdapterTransaction, listener: () => void): void {
  const executeRaw = transaction.executeRaw.bind(transaction);
  transaction.executeRaw = (query) => {
    if (query.sql === "COMMIT" || query.sql === "ROLLBACK") listener();
    return executeRaw(query);
  };
  for (const method of ["commit", "rollback"] as const) {
    const end = transaction[method].bind(transaction);
    transaction[method] = () => {
      listener();
      return end();
    };
  }
}

async function startTransaction(adapter: Adapter, level?: string): Promise<AdapterTransaction> {
  const call = starting.getStore() ?? {};
  return (call.started = await (call.open ? startBranch(adapter, call.open, level) : adapter.startTransaction(level)));
}

async function startBranch(adapter: Adapter, open: OpenBranch, level?: string): Promise<AdapterTransaction> {
  const { connection, guard } = await open();
  // The session listens for errors, and releases the connection.
  const skip = { value: () => undefined };
  let isTaken = false;
  const take = async () => {
    isTaken = true;
    return Object.create(connection, { on: skip, release: skip });
  };
  const overBranch: Adapter = Object.create(adapter, { client: { value: { connect: take, getConnection: take } } });
  const started = await overBranch.startTransaction(level);
  if (!isTaken) {
    // It has begun on another connection, which also got the isolation level.
    if (!started.options.usePhantomQuery) await started.executeRaw(ROLLBACK).catch(() => undefined);
    await started.rollback();
    throw new TypeError("a wrapper of Prisma's adapter must call startTransaction with its own `this`, and not bind it");
  }
  return Object.assign(started, {
    client: connection,
    // With this option, Prisma leaves COMMIT and ROLLBACK to the two functions.
    options: { usePhantomQuery: true },
    commit: async () => undefined,
    rollback: () => guard.abandon("Prisma has ended its transaction: its timeout has passed, or it was disconnected"),
  });
}

/** The `$transaction` that `start` calls runs in the branch. */
export function inBranch<T>(open: OpenBranch, start: () => T): T {
  return starting.run({ open }, start);
}

export function prismaHandle(db: object): OrmHandle {
  const prisma = db as Prisma;
  const [recorded, isTransaction, id] = [clients.get(prisma._engine), !hasMethod(prisma, "$connect"), prisma[SCOPE]?.txId];
  if (!recorded || (isTransaction && !recorded.pool)) throw new TypeError(NOT_INSTRUMENTED);
  if (isTransaction && !id) throw unsupportedVersion(PRISMA, "its transactions do not show their id");
  const dialect = dialectOf("Prisma", prisma._engineConfig.adapter.provider);
  return {
    name: "Prisma",
    dialect,
    shared: prisma._engine,
    isTransaction,
    connection: () => recorded.connections.get(id ?? ""),
    async connect() {
      await prisma.$connect!();
      if (!recorded.pool) throw new TypeError(NOT_INSTRUMENTED);
      return dialect === "postgres" ? connectPostgres(recorded.pool as PostgresPool)() : connectMysql(recorded.pool as MysqlPool)();
    },
  };
}
