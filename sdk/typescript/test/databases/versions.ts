/** Each test changes an internal of a real library, as a later version might. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { Sequelize, Transaction } from "sequelize";
import { MysqlResource, PostgresResource, SequelizeResource, TypeOrmResource, instrumentPrisma } from "verdict-client";
import { createPrisma, openSequelize, openTypeOrm } from "./orm-stacks.js";
import { LIMIT, bankUrl, client, mysqlPool, postgresPool, shopUrl } from "./shared.js";

const refusal = (library: string, fault: string) => new RegExp(`this version of ${library} is not supported: .*${fault}.*Use ${library} \\d`);

describe("an unknown version", LIMIT, () => {
  test("of TypeORM is refused if its runner would take another connection", async (t) => {
    const { orm } = await openTypeOrm(bankUrl);
    t.mock.method(Object.getPrototypeOf(orm.createQueryRunner()), "connect", async () => ({}));
    await assert.rejects(TypeOrmResource.open(client, "bank", orm), refusal("TypeORM", "databaseConnection"));
  });

  test("of Sequelize works, unless it keeps its hooks elsewhere", async () => {
    const { orm } = await openSequelize(bankUrl, "postgres");
    Object.assign(orm, { Sequelize: { ...Sequelize, version: "99.0.0" } });
    const resource = await SequelizeResource.open(client, "bank", orm);
    await client.atomic((order) => resource.enlist(order));
    class Changed extends Transaction {
      _afterCommitHooks = undefined;
    }
    Object.assign(orm, { Sequelize: { ...Sequelize, Transaction: Changed } });
    await assert.rejects(SequelizeResource.open(client, "bank", orm), refusal("Sequelize", "_afterCommitHooks"));
  });

  test("of Prisma is refused if its engine begins transactions in another way", () => {
    const prisma = createPrisma(bankUrl);
    Object.assign(Reflect.get(prisma, "_engine"), { transaction: undefined });
    assert.throws(() => instrumentPrisma(prisma), refusal("Prisma", "_engine.transaction"));
  });

  test("of mysql2 is refused if it queues commands in another way", async (t) => {
    const pool = mysqlPool(shopUrl);
    const connection = await pool.getConnection();
    Object.assign(connection, { connection: Object.create(connection.connection, { addCommand: { writable: true } }), destroy() {} });
    t.mock.method(pool, "getConnection", async () => connection);
    await assert.rejects(MysqlResource.open(client, "shop", pool), refusal("mysql2", "addCommand"));
  });

  test("of pg is refused if it returns one result for several statements", async () => {
    const pool = postgresPool(bankUrl).on("connect", (connection) => {
      const query = connection.query.bind(connection);
      Object.assign(connection, { query: async (text: string) => [await query(text)].flat().at(-1) });
    });
    await assert.rejects(client.atomic((order) => new PostgresResource(client, "bank", pool).enlist(order)), refusal("pg", "each statement"));
  });
});
