/** Branches on connections from an ORM's pool. The ORM begins its own transaction there, which the guard adopts as the branch. */

import { ormHandleOf } from "../../adapters/adapt.js";
import type { OpenBranch, OrmBranch, OrmHandle } from "../../adapters/orm.js";
import type { Client } from "../../client/client.js";
import { hasMethod, kindOf } from "../../core/shapes.js";
import { guardOf } from "../../guards/guard.js";
import type { Transaction } from "../../transaction/transaction.js";
import { isMariadbConnector } from "../driver.js";
import type { Connect, MysqlPoolConnection } from "../lease.js";
import type { PoolConnection } from "../postgres-types.js";
import { type Session, plainly, withCallbacks } from "./joining.js";
import { MysqlResource } from "./mysql.js";
import { beginPostgres } from "./postgres.js";

export type Enlist = <Handle>(
  transaction: Transaction, options: object, begin: (open: OpenBranch) => Promise<OrmBranch<Handle>>,
) => Promise<Handle>;

/** `method` distinguishes the ORM's main object from its others. */
export function requireOrm(orm: unknown, method: string, expected: string): OrmHandle {
  const handle = hasMethod(orm, method) ? ormHandleOf(orm) : undefined;
  if (!handle) throw new TypeError(`expected ${expected}, not ${kindOf(orm)}`);
  return handle;
}

export async function openOrm(client: Client, resource: string, { dialect, connect: take }: OrmHandle): Promise<Enlist> {
  const connect = plainly(take);
  const mysql = dialect === "mysql" ? await MysqlResource.openWith(client, resource, connect as Connect<MysqlPoolConnection>) : undefined;
  return (transaction, options, begin) => {
    let branch: Awaited<ReturnType<typeof begin>>;
    const beginSession = async (number: number): Promise<Session> => {
      let opening: Promise<Session> | undefined;
      try {
        branch = await begin(async () => {
          opening = mysql?.begin(transaction, number)
            ?? beginPostgres(client, resource, connect as Connect<PoolConnection>, transaction, number);
          const guard = guardOf((await opening).connection)!;
          const isMysql2 = mysql && !isMariadbConnector(guard.connection);
          return { guard, connection: isMysql2 ? withCallbacks(guard) : guard.connection };
        });
      } catch (error) {
        // Not awaited: Prisma may have given up waiting for the pool.
        void opening?.then((session) => session.settle("ABORTED"), () => undefined);
        throw error;
      }
      const session = await opening!;
      guardOf(session.connection)!.adopt();
      return session;
    };
    return transaction.sessions.enlist(connect, options, () => transaction.beginLocal(resource, beginSession, (hooks) => {
      hooks.add(branch);
      return branch.handle;
    }));
  };
}
