/** The ways in which with_node.mjs works without `enlist`. VERDICT_WAY chooses one. */

import { createRequire } from "node:module";
import * as verdict from "../../../sdk/typescript/dist/index.js";

export const require = createRequire(new URL("../../../sdk/typescript/package.json", import.meta.url));
const isPostgres = (url) => url.startsWith("postgres");

export function openPool(url) {
  if (!isPostgres(url)) return require("mysql2/promise").createPool(url);
  return new (require("pg").Pool)({ connectionString: url }).on("error", console.error);
}

export function openResource(client, resource, url) {
  if (isPostgres(url)) return new verdict.PostgresResource(client, resource, openPool(url));
  return verdict.MysqlResource.open(client, resource, openPool(url));
}

async function createPrisma(url) {
  const provider = isPostgres(url) ? "postgresql" : "mysql";
  const { PrismaClient } = await import(`../../../sdk/typescript/build/test/prisma/generated/${provider}/client.js`);
  const Adapter = isPostgres(url) ? require("@prisma/adapter-pg").PrismaPg : require("@prisma/adapter-mariadb").PrismaMariaDb;
  return new PrismaClient({ adapter: new Adapter(url), transactionOptions: { maxWait: 60_000, timeout: 60_000 } });
}

/** `write` runs a statement in a transaction of the library, as a program without Verdict does. */
const LIBRARIES = {
  knex: {
    create: (url) => require("knex")({ client: isPostgres(url) ? "pg" : "mysql2", connection: url, log: { warn: console.error } }),
    write: (knex, sql) => knex.transaction((trx) => trx.raw(sql)),
  },
  drizzle: {
    create: (url) => require(isPostgres(url) ? "drizzle-orm/node-postgres" : "drizzle-orm/mysql2").drizzle(openPool(url)),
    write: (db, sql) => db.transaction((tx) => tx.execute(sql)),
  },
  typeorm: {
    create: (url) => new (require("typeorm").DataSource)({ type: isPostgres(url) ? "postgres" : "mariadb", url }).initialize(),
    write: (source, sql) => source.transaction((manager) => manager.query(sql)),
  },
  sequelize: {
    create: (url) => new (require("sequelize").Sequelize)(url.replace(/^postgresql/, "postgres"), { logging: false }),
    write: (orm, sql) => orm.transaction((transaction) => orm.query(sql, { transaction })),
  },
  prisma: { create: createPrisma, write: (orm, sql) => orm.$transaction((tx) => tx.$executeRawUnsafe(sql)) },
};

/** A way gets the `work` of a request. It returns `atomic`, and for each database a function that runs a statement there. */
async function withPools(client, work) {
  const resources = await Promise.all(work.map(({ resource, url }) => openResource(client, resource, url)));
  return { atomic: (body) => client.atomic(body), writers: resources.map(({ pool }) => (sql) => pool.query(sql)) };
}

const withLibrary = ({ create, write }) => async (client, work) => {
  const join = async ({ resource, url }) => verdict.joinTransactions(client, resource, await create(url));
  const orms = await Promise.all(work.map(join));
  return { atomic: (body) => client.atomic(body), writers: orms.map((orm) => (sql) => write(orm, sql)) };
};

/** Starts NestJS, in which the clients of `databases` join under their keys. Returns a method with `@Transactional()`. */
export async function startNest(client, databases) {
  const [{ NestFactory }, { Transactional, VerdictModule }] = [require("@nestjs/core"), require("verdict-client/nestjs")];
  const names = Object.keys(databases);
  const providers = names.map((name) => ({ provide: name, useFactory: () => databases[name] }));
  const imports = [{ module: class Databases {}, providers, exports: names }];
  const join = Object.fromEntries(names.map((name) => [name, name]));
  await NestFactory.createApplicationContext(VerdictModule.forRoot({ client, join, imports }), { logger: false, abortOnError: false });
  const method = { value: (body) => body(verdict.currentTransaction()) };
  Transactional()({}, "run", method);
  return method.value;
}

async function withNest(client, work) {
  const { create, write } = LIBRARIES.typeorm;
  const sources = await Promise.all(work.map(({ url }) => create(url)));
  const atomic = await startNest(client, Object.fromEntries(work.map(({ resource }, index) => [resource, sources[index]])));
  return { atomic, writers: sources.map((source) => (sql) => write(source, sql)) };
}

export const WAYS = {
  pool: withPools,
  nestjs: withNest,
  ...Object.fromEntries(Object.entries(LIBRARIES).map(([name, library]) => [name, withLibrary(library)])),
};
