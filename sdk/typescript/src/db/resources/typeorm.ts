/** Branches as transactions of TypeORM. */

import { refuseOuterTransaction, refuseStrayQueries } from "../../adapters/typeorm-transactional.js";
import { type TypeOrmOptions, beginTypeOrm, branchRunners, probeTypeOrm } from "../../adapters/typeorm.js";
import type { Client } from "../../client/client.js";
import { currentTransaction } from "../../services/context.js";
import { Transaction } from "../../transaction/transaction.js";
import { type Enlist, openOrm, requireOrm } from "./orm-branches.js";

/** A `DataSource` of TypeORM whose database the cluster has as a resource. */
export class TypeOrmResource<Manager> {
  /** The transactions with an open branch here. */
  readonly #enlisted = new WeakSet<object>();

  private constructor(
    /** Its name in the cluster's configuration. */
    readonly resource: string,
    private readonly dataSource: { createQueryRunner(): unknown },
    private readonly enlistOrm: Enlist,
  ) {
    refuseStrayQueries(resource, dataSource, this.#enlisted, branchRunners, () => {
      const scope = currentTransaction();
      return scope instanceof Transaction ? scope : undefined;
    });
  }

  /** The data source must be initialized. With MariaDB and MySQL, this does what `MysqlResource.open` does. */
  static async open<Manager>(
    client: Client, resource: string, dataSource: { manager: Manager; createQueryRunner(): unknown },
  ): Promise<TypeOrmResource<Manager>> {
    const handle = requireOrm(dataSource, "createQueryRunner", "a DataSource of TypeORM");
    await probeTypeOrm(dataSource);
    return new TypeOrmResource(resource, dataSource, await openOrm(client, resource, handle));
  }

  /** Begins a branch, and returns the `EntityManager` that works in it. */
  enlist(transaction: Transaction, options: TypeOrmOptions = {}): Promise<Manager> {
    if (typeof options !== "object") throw new TypeError(`${this.resource}: pass the isolation level as { isolationLevel }`);
    return this.enlistOrm(transaction, options, async (open) => {
      refuseOuterTransaction(this.resource, this.dataSource);
      const branch = await beginTypeOrm<Manager>(this.dataSource, open, options);
      this.#enlisted.add(transaction);
      const afterEnd = (isCommitted: boolean) => {
        this.#enlisted.delete(transaction);
        return branch.afterEnd(isCommitted);
      };
      return { ...branch, afterEnd };
    });
  }
}
