/** Branches as interactive transactions of Prisma 7. */

import { inBranch } from "../../adapters/prisma.js";
import type { Client } from "../../client/client.js";
import type { Transaction } from "../../transaction/transaction.js";
import { type Enlist, openOrm, requireOrm } from "./orm-branches.js";

/** Options of a branch, as in `$transaction` and with the same defaults. */
export interface PrismaOptions {
  isolationLevel?: "ReadUncommitted" | "ReadCommitted" | "RepeatableRead" | "Serializable";
  maxWait?: number;
  /** Milliseconds from `enlist` until the branch is prepared. */
  timeout?: number;
}

interface Prisma<TransactionClient> {
  $transaction(work: (client: TransactionClient) => Promise<void>, options: PrismaOptions): Promise<void>;
}

/** A `PrismaClient` whose database the cluster has as a resource. */
export class PrismaResource<TransactionClient> {
  private constructor(
    /** Its name in the cluster's configuration. */
    readonly resource: string,
    private readonly prisma: Prisma<TransactionClient>,
    private readonly enlistOrm: Enlist,
  ) {}

  /** Takes a client from `instrumentPrisma`, or an extension of it. With MariaDB and MySQL, this does what `MysqlResource.open` does. */
  static async open<PrismaClient extends { $connect(): unknown }>(
    client: Client, resource: string, prisma: PrismaClient,
  ): Promise<PrismaResource<Omit<PrismaClient, "$connect" | "$disconnect" | "$on" | "$use" | "$extends">>> {
    const handle = requireOrm(prisma, "$connect", "a PrismaClient");
    // Fails if the client was instrumented too late. Its transactions would not be branches.
    (await handle.connect()).end(true);
    return new PrismaResource(resource, prisma as unknown as Prisma<PrismaClient>, await openOrm(client, resource, handle));
  }

  /** Begins a branch, and returns the client that works in it. */
  enlist(transaction: Transaction, options: PrismaOptions = {}): Promise<TransactionClient> {
    if (typeof options !== "object") throw new TypeError(`${this.resource}: pass the isolation level as { isolationLevel }`);
    return this.enlistOrm(transaction, options, (open) => new Promise((begun, failed) => {
      // Prisma's transaction lasts as long as this function.
      const stayOpen = (handle: TransactionClient) => new Promise<void>((commit, rollBack) => {
        const afterEnd = (isCommitted: boolean) => {
          (isCommitted ? commit : rollBack)();
          return ended;
        };
        begun({ handle, afterEnd });
      });
      const ended: Promise<void> = inBranch(open, () => this.prisma.$transaction(stayOpen, options)).catch(failed);
    }));
  }
}
