/** What a joining instance of Drizzle needs of that library's internals. */

import { hasMethod, kindOf } from "../core/shapes.js";
import { connectMysql, isMysqlPool } from "./drivers/mysql2.js";
import { connectPostgres, isPostgresPool } from "./drivers/pg.js";
import type { BlockMethods, ConnectionSource } from "./orm.js";

export interface Drizzle {
  /** With mysql2 it may have callbacks. The session then has its form with promises. */
  $client?: object;
  session?: { client?: unknown };
}

export function isDrizzle(db: unknown): db is Drizzle {
  return hasMethod(db, "$with");
}

export function drizzleBlocks({ session }: Drizzle): BlockMethods {
  return { instance: session!, names: ["transaction"] };
}

export function drizzleSource({ session }: Drizzle): ConnectionSource & { pool: object } {
  const pool = session?.client;
  if (isMysqlPool(pool)) return { pool, dialect: "mysql", connect: connectMysql(pool) };
  if (isPostgresPool(pool)) return { pool, dialect: "postgres", connect: connectPostgres(pool) };
  throw new TypeError(`Drizzle can join only over a pool of pg or mysql2, not over ${kindOf(pool)}`);
}
