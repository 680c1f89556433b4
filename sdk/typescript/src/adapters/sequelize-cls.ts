/** With `Sequelize.useCLS`, a program expects each query to join the transaction around it. The namespace may have none, or another. */

interface Nested {
  parent?: Nested;
  sequelize?: object;
}

export interface ClsSequelize {
  Sequelize: { _cls?: { get(key: "transaction"): Nested | null | undefined } };
  transaction(...values: unknown[]): Promise<unknown>;
  addHook(name: "beforeQuery", hook: (options: { transaction?: Nested | null }) => void): unknown;
}

const ADVICE = "set it as \"transaction\" in a new context within atomic, or pass { transaction }";

/** The call of `atomic` that has enlisted a branch. */
const owners = new WeakMap<Nested, object>();

const rootOf = (transaction: Nested): Nested => (transaction.parent ? rootOf(transaction.parent) : transaction);

export function isInNamespace(sequelize: ClsSequelize, transaction: Nested): boolean {
  const found = sequelize.Sequelize._cls?.get("transaction");
  return Boolean(found) && rootOf(found!) === rootOf(transaction);
}

/** Refuses a query that would end with another transaction than its own. */
export class NamespaceGuard {
  /** For each transaction with an open branch here: what the namespace had before. */
  readonly #outer = new WeakMap<object, Nested | undefined>();

  constructor(
    private readonly resource: string,
    private readonly sequelize: ClsSequelize,
    private readonly currentTransaction: () => object | undefined,
  ) {
    sequelize.addHook("beforeQuery", ({ transaction }) => this.#check(transaction));
    const begin = sequelize.transaction.bind(sequelize);
    sequelize.transaction = async (...values) => {
      // `findOrCreate` passes its own options, and would commit the new transaction.
      const options = values[0] as { where?: unknown; transaction?: Nested | null } | undefined;
      if (options?.where) this.#check(options.transaction);
      return begin(...values);
    };
  }

  addBranch(transaction: object, branch: Nested): void {
    this.#outer.set(transaction, this.#readNamespace());
    if (this.currentTransaction() === transaction) owners.set(branch, transaction);
  }

  removeBranch(transaction: object): void {
    this.#outer.delete(transaction);
  }

  #readNamespace(): Nested | undefined {
    const found = this.sequelize.Sequelize._cls?.get("transaction");
    return found ? rootOf(found) : undefined;
  }

  #check(used: Nested | null | undefined): void {
    if (!this.sequelize.Sequelize._cls || used === null) return;
    const [current, root] = [this.currentTransaction() ?? {}, used && rootOf(used)];
    if (root && root !== this.#readNamespace()) return;
    const owner = root && owners.get(root);
    if (owner && owner !== current) {
      throw new Error(`${this.resource}: the CLS namespace has the branch of another call of atomic: ${ADVICE}`);
    }
    // The namespace has one key for all instances, and Sequelize would send the query to the other database.
    if (owner && root.sequelize !== this.sequelize) {
      throw new Error(`${this.resource}: the CLS namespace has the branch of another database: ${ADVICE}`);
    }
    if (!owner && this.#outer.has(current) && (!root || root === this.#outer.get(current))) {
      throw new Error(`${this.resource}: the CLS namespace lacks the branch: ${ADVICE}`);
    }
  }
}
