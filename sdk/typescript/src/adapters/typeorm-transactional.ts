/** The package typeorm-transactional chooses the manager of each repository from its own context, which lacks the branch. */

/** The property that `addTransactionalDataSource` sets. */
const REGISTERED = "@transactional/data-source";

type Manager = Record<"getRepository" | "getTreeRepository" | "withRepository", (from: unknown) => object>;

/** Keeps the repositories of a branch's manager in the branch. An own property hides the package's getter. */
export function pinRepositories(branchManager: unknown): void {
  const manager = branchManager as Manager;
  for (const method of ["getRepository", "getTreeRepository", "withRepository"] as const) {
    const original = manager[method].bind(manager);
    manager[method] = (from) => Object.defineProperty(original(from), "manager", { value: manager });
  }
}

/** The runner that the package's context gives to each repository, if there is one. */
export function runnerInContext(dataSource: object): { isTransactionActive: boolean } | undefined {
  if (!(REGISTERED in dataSource)) return undefined;
  return (dataSource as unknown as { manager: { queryRunner?: { isTransactionActive: boolean } } }).manager.queryRunner;
}

/** A method that was part of its caller's transaction would commit by itself. */
export function refuseOuterTransaction(resource: string, dataSource: object): void {
  if (runnerInContext(dataSource)?.isTransactionActive) {
    throw new Error(`${resource}: a branch does not join the caller's @Transactional: replace the outermost one with atomic`);
  }
}

/** With the package, a program expects each query to join the transaction around it. Beside a branch, it would commit by itself. */
export function refuseStrayQueries(
  resource: string, dataSource: object, enlisted: WeakSet<object>, branchRunners: WeakSet<object>,
  currentTransaction: () => { isEnding: boolean } | undefined,
): void {
  (dataSource as { subscribers: object[] }).subscribers.push({
    beforeQuery({ query, queryRunner }: { query: string; queryRunner: object }) {
      const transaction = REGISTERED in dataSource && currentTransaction();
      // Without its ROLLBACK, a transaction would return to the pool open.
      if (!transaction || branchRunners.has(queryRunner) || query.startsWith("ROLLBACK")) return;
      // Before `enlist`, a read misses no write of the branch.
      if (!enlisted.has(transaction) && (transaction.isEnding || /^\s*select\b/i.test(query))) return;
      throw new Error(`${resource}: typeorm-transactional does not join the branch: use the manager from enlist, or its withRepository`);
    },
  });
}
