/** Branches as transactions of Sequelize 6. */

import { type Sequelize, SequelizeBranches, type SequelizeOptions, probeSequelize } from "../../adapters/sequelize.js";
import type { Client } from "../../client/client.js";
import { currentTransaction } from "../../services/context.js";
import type { Transaction } from "../../transaction/transaction.js";
import { type Enlist, openOrm, requireOrm } from "./orm-branches.js";

/** An instance of Sequelize whose database the cluster has as a resource. */
export class SequelizeResource<SequelizeTransaction> {
  readonly #branches: SequelizeBranches;

  private constructor(
    /** Its name in the cluster's configuration. */
    readonly resource: string,
    sequelize: Sequelize,
    private readonly enlistOrm: Enlist,
  ) {
    this.#branches = new SequelizeBranches(resource, sequelize, currentTransaction);
  }

  /** With MariaDB and MySQL, this does what `MysqlResource.open` does. */
  static async open<SequelizeTransaction>(
    client: Client, resource: string, sequelize: { getDialect(): string; transaction(): Promise<SequelizeTransaction> },
  ): Promise<SequelizeResource<SequelizeTransaction>> {
    const handle = requireOrm(sequelize, "getDialect", "an instance of Sequelize");
    return new SequelizeResource(resource, probeSequelize(sequelize), await openOrm(client, resource, handle));
  }

  /** Begins a branch, and returns the value for the option `transaction` of each query. */
  enlist(transaction: Transaction, options: SequelizeOptions = {}): Promise<SequelizeTransaction> {
    if (typeof options !== "object" || (options as { transaction?: unknown }).transaction) {
      throw new TypeError(`${this.resource}: a branch takes options such as { isolationLevel }, and has no parent transaction`);
    }
    return this.enlistOrm(transaction, options, (open) => this.#branches.begin<SequelizeTransaction>(transaction, open, options));
  }
}
