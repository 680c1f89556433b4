/** Makes an ORM take its connections from the current transaction. */

import type { Lend } from "../../adapters/orm.js";
import { joinPrisma } from "../../adapters/prisma.js";
import { joinSequelize, probeSequelize } from "../../adapters/sequelize.js";
import { joinTypeOrm } from "../../adapters/typeorm.js";
import type { Client } from "../../client/client.js";
import { hasMethod } from "../../core/shapes.js";
import { guardOf } from "../../guards/guard.js";
import { currentTransaction } from "../../services/context.js";
import { isMariadbConnector } from "../driver.js";
import type { Connect, MysqlPoolConnection } from "../lease.js";
import type { PoolConnection } from "../postgres-types.js";
import { type Borrow, borrowing, joiningMysqlPool, joiningPostgresPool, plainly, withCallbacks } from "./joining.js";
import { MysqlResource } from "./mysql.js";
import { requireOrm } from "./orm-branches.js";
import { beginPostgres } from "./postgres.js";

const EXPECTED = "a PrismaClient, a DataSource of TypeORM or an instance of Sequelize";

/**
 * From now on, the queries and transactions of this ORM join the current transaction, as a branch in `resource`. Outside of a
 * transaction they run as before. Takes a client from `instrumentPrisma`, an initialized `DataSource` of TypeORM, or an instance
 * of Sequelize, and returns the same object.
 */
export async function joinTransactions<Orm extends object>(client: Client, resource: string, orm: Orm): Promise<Orm> {
  const method = ["$connect", "createQueryRunner"].find((name) => hasMethod(orm, name)) ?? "getDialect";
  const { name, dialect, connect: take } = requireOrm(orm, method, EXPECTED);
  const connect = plainly(take);
  // Fails if the ORM is not ready. Its queries would commit by themselves.
  (await connect()).end(true);
  const borrow: Borrow = dialect === "mysql"
    ? (await MysqlResource.openWith(client, resource, connect as Connect<MysqlPoolConnection>)).borrowing()
    : borrowing(client, resource, connect, (transaction, number) => {
      return beginPostgres(client, resource, connect as Connect<PoolConnection>, transaction, number);
    });
  const lend: Lend = () => currentTransaction() && borrow().then((lent) => {
    const guard = guardOf(lent)!;
    const isMysql2 = dialect === "mysql" && !isMariadbConnector(lent);
    return { guard, connection: isMysql2 ? withCallbacks(guard, lent) : lent, release: lent.release };
  });
  const joinPool = dialect === "mysql" ? joiningMysqlPool : joiningPostgresPool;
  if (name === "Prisma") joinPrisma(orm, (pool) => joinPool(pool, borrow), currentTransaction);
  else if (name === "TypeORM") joinTypeOrm(orm, dialect, lend);
  else joinSequelize(probeSequelize(orm), lend);
  return orm;
}
