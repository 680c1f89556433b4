/** The ORMs behind one interface. Each has a pool of one connection, so that a leak stops the next test. */

import { createRequire } from "node:module";
import { PrismaMariaDb } from "@prisma/adapter-mariadb";
import { PrismaPg } from "@prisma/adapter-pg";
import { DataTypes, Sequelize } from "sequelize";
import type * as TypeOrm from "typeorm";
import {
  type AsyncDatabase, PrismaResource, SequelizeResource, type Transaction, TypeOrmResource, instrumentPrisma,
} from "verdict-client";
import { PrismaClient as MysqlPrisma } from "../prisma/generated/mysql/client.js";
import { PrismaClient } from "../prisma/generated/postgresql/client.js";
import { bankUrl, client, closing } from "./shared.js";

export interface Entry {
  name: string;
  at?: Date | null;
}

export interface Stack<Handle = AsyncDatabase> {
  orm: AsyncDatabase;
  resource: { enlist(transaction: Transaction): Promise<Handle> };
  natively<T>(work: (handle: Handle) => Promise<T>): Promise<T>;
  save(handle: Handle, entry: Entry): Promise<unknown>;
  find(handle: Handle, name: string): Promise<unknown>;
}

const resourceOf = (url: string) => (url === bankUrl ? "bank" : "shop");
const stackOf = <Handle extends AsyncDatabase, Orm extends AsyncDatabase, Resource>(
  stack: Stack<Handle> & { orm: Orm; resource: Resource },
) => stack;

export async function openTypeOrm(url: string, version = "typeorm", poolSize = 1) {
  const { DataSource, EntitySchema } = createRequire(import.meta.url)(version) as typeof TypeOrm;
  const schema = new EntitySchema<Entry>({ name: "entry", columns: { name: { type: String, primary: true }, at: { type: Date } } });
  const driver = url === bankUrl ? { type: "postgres" as const } : { type: "mariadb" as const, timezone: "+05:00" };
  const orm = await new DataSource({ ...driver, url, entities: [schema], poolSize }).initialize();
  closing.push(() => orm.destroy());
  return stackOf({
    orm,
    resource: await TypeOrmResource.open(client, resourceOf(url), orm),
    natively: (work) => orm.transaction(work),
    save: (manager, entry) => manager.save(schema, entry),
    find: (manager, name) => manager.findOneBy(schema, { name }),
  });
}

export async function openSequelize(url: string, dialect: string, max = 1) {
  const orm = new Sequelize(url.replace(/^\w+/, dialect), { logging: false, pool: { max }, timezone: "+05:00" });
  closing.push(() => orm.close());
  const columns = { name: { type: DataTypes.STRING, primaryKey: true }, at: DataTypes.DATE };
  const model = orm.define("entry", columns, { tableName: "entry", timestamps: false });
  return stackOf({
    orm,
    resource: await SequelizeResource.open(client, resourceOf(url), orm),
    natively: (work) => orm.transaction(work),
    save: (transaction, entry) => model.create({ ...entry }, { transaction }),
    find: async (transaction, name) => (await model.findByPk(name, { transaction }))?.get(),
  });
}

export function createPrisma(url: string, max = 1): PrismaClient {
  const transactionOptions = { maxWait: 60_000, timeout: 60_000 };
  const prisma: unknown = url === bankUrl
    ? new PrismaClient({ adapter: new PrismaPg({ connectionString: url, max }), transactionOptions })
    : new MysqlPrisma({ adapter: new PrismaMariaDb(`${url}?connectionLimit=${max}&allowPublicKeyRetrieval=true`), transactionOptions });
  closing.push(() => (prisma as PrismaClient).$disconnect());
  return prisma as PrismaClient;
}

export async function openPrisma(url: string) {
  const orm = instrumentPrisma(createPrisma(url));
  return stackOf({
    orm,
    resource: await PrismaResource.open(client, resourceOf(url), orm),
    natively: (work) => orm.$transaction(work),
    save: (tx, data) => tx.entry.create({ data }),
    find: (tx, name) => tx.entry.findUnique({ where: { name } }),
  });
}
