/** How a transfer uses each library: with `enlist`, or with a client that joins. The libraries are those of the SDK's tests. */

import { createRequire } from "node:module";
import mysql from "mysql2/promise";
import pg from "pg";
import {
  type Client, MysqlResource, PostgresResource, PrismaResource, SequelizeResource, type Transaction, TypeOrmResource, instrumentPrisma,
  joinTransactions,
} from "verdict-client";

const SDK = new URL("../../../sdk/typescript/", import.meta.url);
export const require = createRequire(SDK);

export interface Database {
  client: Client;
  resource: "bank" | "shop";
  url: string;
  connections: number;
}

export type Write = (sql: string, transaction: Transaction) => Promise<unknown>;

interface Library {
  enlisting(database: Database): Promise<Write>;
  joining(database: Database): Promise<Write>;
}

interface Queryable {
  query(sql: string): Promise<unknown>;
}

interface Resource {
  pool: Queryable;
  enlist(transaction: Transaction): Promise<Queryable & { connection: object }>;
}

const isPostgres = ({ resource }: Database) => resource === "bank";
const postgresPool = ({ url, connections }: Database) => new pg.Pool({ connectionString: url, max: connections });
const mysqlPool = ({ url, connections }: Database) => mysql.createPool({ uri: url, connectionLimit: connections });

async function openResource(database: Database): Promise<Resource> {
  const { client, resource } = database;
  if (isPostgres(database)) return new PostgresResource(client, resource, postgresPool(database));
  return MysqlResource.open(client, resource, mysqlPool(database));
}

const pool: Library = {
  async enlisting(database) {
    const resource = await openResource(database);
    return async (sql, transaction) => (await resource.enlist(transaction)).query(sql);
  },
  async joining(database) {
    const resource = await openResource(database);
    return (sql) => resource.pool.query(sql);
  },
};

function createKnex(database: Database) {
  const client = isPostgres(database) ? "pg" : "mysql2";
  return require("knex")({ client, connection: database.url, pool: { max: database.connections } });
}

const knex: Library = {
  async enlisting(database) {
    const [resource, db] = [await openResource(database), createKnex(database)];
    return async (sql, transaction) => db.raw(sql).connection((await resource.enlist(transaction)).connection);
  },
  async joining(database) {
    const db = await joinTransactions(database.client, database.resource, createKnex(database));
    return async (sql) => db.raw(sql);
  },
};

const loadDrizzle = (database: Database) => require(isPostgres(database) ? "drizzle-orm/node-postgres" : "drizzle-orm/mysql2").drizzle;

const drizzle: Library = {
  async enlisting(database) {
    const [resource, over] = [await openResource(database), loadDrizzle(database)];
    return async (sql, transaction) => over((await resource.enlist(transaction)).connection).execute(sql);
  },
  async joining(database) {
    const plain = loadDrizzle(database)(isPostgres(database) ? postgresPool(database) : mysqlPool(database));
    const db = await joinTransactions(database.client, database.resource, plain);
    return async (sql) => db.execute(sql);
  },
};

function createDataSource(database: Database) {
  const type = isPostgres(database) ? "postgres" : "mariadb";
  return new (require("typeorm").DataSource)({ type, url: database.url, poolSize: database.connections }).initialize();
}

const typeorm: Library = {
  async enlisting(database) {
    const resource = await TypeOrmResource.open<Queryable>(database.client, database.resource, await createDataSource(database));
    return async (sql, transaction) => (await resource.enlist(transaction)).query(sql);
  },
  async joining(database) {
    const source = await joinTransactions(database.client, database.resource, await createDataSource(database));
    return (sql) => source.query(sql);
  },
};

function createSequelize({ url, connections }: Database) {
  return new (require("sequelize").Sequelize)(url, { logging: false, pool: { max: connections } });
}

const sequelize: Library = {
  async enlisting(database) {
    const orm = createSequelize(database);
    const resource = await SequelizeResource.open(database.client, database.resource, orm);
    return async (sql, transaction) => orm.query(sql, { transaction: await resource.enlist(transaction) });
  },
  async joining(database) {
    const orm = await joinTransactions(database.client, database.resource, createSequelize(database));
    return (sql) => orm.query(sql);
  },
};

interface Prisma {
  $connect(): unknown;
  $executeRawUnsafe(sql: string): Promise<number>;
}

function createPrisma(database: Database): Prisma {
  const { url, connections } = database;
  const { PrismaClient } = require(`./build/test/prisma/generated/${isPostgres(database) ? "postgresql" : "mysql"}/client.js`);
  const adapter = isPostgres(database)
    ? new (require("@prisma/adapter-pg").PrismaPg)({ connectionString: url, max: connections })
    : new (require("@prisma/adapter-mariadb").PrismaMariaDb)(`${url}?connectionLimit=${connections}`);
  return instrumentPrisma(new PrismaClient({ adapter }));
}

const prisma: Library = {
  async enlisting(database) {
    const resource = await PrismaResource.open(database.client, database.resource, createPrisma(database));
    return async (sql, transaction) => (await resource.enlist(transaction)).$executeRawUnsafe(sql);
  },
  async joining(database) {
    const orm = await joinTransactions(database.client, database.resource, createPrisma(database));
    return async (sql) => orm.$executeRawUnsafe(sql);
  },
};

export const LIBRARIES: Record<string, Library> = { pool, knex, drizzle, typeorm, sequelize, prisma, nestjs: typeorm };
