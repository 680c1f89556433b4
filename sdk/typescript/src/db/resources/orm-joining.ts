/** Makes a library take its connections from the current transaction. Each lends the connection of one branch, from `borrowing`. */

import { sharedPartOf } from "../../adapters/adapt.js";
import { drizzleBlocks, drizzleSource, isDrizzle } from "../../adapters/drizzle.js";
import type { Borrow } from "../../adapters/joined-clients.js";
import { isKnex, joinKnex, knexBlocks, knexSource } from "../../adapters/knex.js";
import type { BlockMethods, ConnectionSource, Lend, OutsideConnections } from "../../adapters/orm.js";
import { instrumentPrisma, joinPrisma, prismaBlocks } from "../../adapters/prisma.js";
import { joinSequelize, probeSequelize, sequelizeBlocks } from "../../adapters/sequelize.js";
import { joinTypeOrm, typeOrmBlocks } from "../../adapters/typeorm.js";
import type { Client } from "../../client/client.js";
import { hasMethod } from "../../core/shapes.js";
import { markBlocks } from "../../guards/blocks.js";
import { guardOf } from "../../guards/guard.js";
import { currentTransaction } from "../../services/context.js";
import { requestOf } from "../../services/incoming.js";
import { Transaction } from "../../transaction/transaction.js";
import { isMariadbConnector } from "../driver.js";
import type { Connect, MysqlPoolConnection } from "../lease.js";
import type { PoolConnection } from "../postgres-types.js";
import { borrowing, joinPoolInPlace, joiningMysqlPool, joiningPostgresPool, plainly, recordJoining, withCallbacks } from "./joining.js";
import { MysqlResource } from "./mysql.js";
import { requireOrm } from "./orm-branches.js";
import { unwatch, watchOutside } from "./outside-connections.js";
import { beginPostgres } from "./postgres.js";

const EXPECTED = "a PrismaClient, a DataSource of TypeORM, or an instance of Sequelize, Knex or Drizzle";
const OUTSIDE: OutsideConnections = { watch: watchOutside, unwatch };

interface Joinable extends ConnectionSource {
  /** Gets the branch's connection in both forms: as a pool hands it out, and as an ORM keeps it. */
  join(borrow: Borrow, lend: Lend): void;
  blocks: BlockMethods;
}

/**
 * From now on, the queries and transactions of this library join the current transaction, as a branch in `resource`. Outside of a
 * transaction they run as before. Takes an unused `PrismaClient` or one from `instrumentPrisma`, an initialized `DataSource` of
 * TypeORM, or an instance of Sequelize, Knex or Drizzle. Returns the same object.
 */
export async function joinTransactions<Orm extends object>(client: Client, resource: string, orm: Orm): Promise<Orm> {
  const { dialect, connect: take, join, blocks } = findJoinable(orm);
  const connect = plainly(take);
  // Fails if the library is not ready. Its queries would commit by themselves.
  (await connect()).end(true);
  const borrow: Borrow = dialect === "mysql"
    ? (await MysqlResource.openWith(client, resource, connect as Connect<MysqlPoolConnection>)).borrowing()
    : borrowing(client, resource, connect, (transaction, number) => {
      return beginPostgres(client, resource, connect as Connect<PoolConnection>, transaction, number);
    });
  join(borrow, () => {
    const owner = currentOwner();
    return owner && borrow().then((lent) => {
      const guard = guardOf(lent)!;
      const isMysql2 = dialect === "mysql" && !isMariadbConnector(lent);
      return { guard, owner, connection: isMysql2 ? withCallbacks(guard, lent) : lent, release: lent.release };
    });
  });
  markBlocks(blocks.instance, blocks.names, currentOwner);
  recordJoining(sharedPartOf(orm)!, dialect, borrow);
  return orm;
}

/** A request and an `atomic` within it have different scopes, but the same branches. */
function currentOwner(): object | undefined {
  const scope = currentTransaction();
  return scope instanceof Transaction ? scope.callOrigin : scope && (requestOf(scope) ?? scope);
}

function findJoinable(orm: object): Joinable {
  if (hasMethod(orm, "$connect")) {
    const source = requireOrm(instrumentPrisma(orm as { $connect(): unknown }), "$connect", EXPECTED);
    const joinPool = source.dialect === "mysql" ? joiningMysqlPool : joiningPostgresPool;
    return { ...source, blocks: prismaBlocks(orm), join: (borrow) => joinPrisma(orm, (pool) => joinPool(pool, borrow), currentOwner) };
  }
  if (isKnex(orm)) return { ...knexSource(orm), blocks: knexBlocks(orm), join: (_borrow, lend) => joinKnex(orm, lend, OUTSIDE) };
  if (isDrizzle(orm)) {
    const source = drizzleSource(orm);
    const join = (borrow: Borrow) => {
      // Its prepared queries keep the pool, and would not see a replacement.
      joinPoolInPlace(source.pool, source.dialect, borrow);
      if (hasMethod(orm.$client, "promise")) orm.$client = joiningMysqlPool(orm.$client!, borrow);
    };
    return { ...source, blocks: drizzleBlocks(orm), join };
  }
  if (hasMethod(orm, "createQueryRunner")) {
    const source = requireOrm(orm, "createQueryRunner", EXPECTED);
    const blocks = typeOrmBlocks(orm);
    return { ...source, blocks, join: (_borrow, lend) => joinTypeOrm(orm, source.dialect, lend, OUTSIDE, currentOwner) };
  }
  const source = requireOrm(orm, "getDialect", EXPECTED);
  const blocks = sequelizeBlocks(orm);
  return { ...source, blocks, join: (_borrow, lend) => joinSequelize(probeSequelize(orm), lend, OUTSIDE, currentOwner) };
}
