/**
 * The users of one branch's connection. Each has taken it from a pool, and believes that it has a connection of its own.
 *
 * Their transactions are savepoints on one connection, where a rollback undoes all that came after its BEGIN. So they take turns.
 */

import type { Control } from "./statements.js";

/** An open transaction that sends nothing for this long probably waits for one that waits for it. */
const MAX_IDLE_MS = 3000;
const NO_TURN = "a transaction of the pool has waited for another, which shares its connection: nest it through that one. Within a "
  + "library's transaction, use its object and not the injected one, also for a save of TypeORM, a subscriber or an upsert of Prisma, "
  + "which begin transactions of their own";

export class Borrowers {
  /** The one with an open transaction. */
  #owner: object | undefined;
  /** Whether another one has sent a statement during that transaction. */
  #isShared = false;
  /** The last statement of the open transaction, until it ends. */
  #running: Promise<unknown> | undefined;
  #lastProgress = 0;
  /** Those whose BEGIN was refused. A library then sends ROLLBACK, and throws that statement's error instead. */
  readonly #refused = new WeakSet<object>();
  /** For each whose BEGIN waits. */
  readonly #waiting = new Map<object, { turn: Promise<void>; start(): void }>();

  /** `fail` aborts the branch, and throws. */
  constructor(private readonly fail: (fault: string) => never, private readonly veto: (fault: string) => void) {}

  isInTransaction(borrower: object): boolean {
    return this.#owner === borrower;
  }

  /** What a statement has to wait for, if anything. Those of one borrower keep their order. */
  findTurn(borrower: object, control: Control | undefined): Promise<void> | undefined {
    const earlier = this.#waiting.get(borrower);
    if (earlier || control !== "begin") return earlier?.turn;
    this.#owner ??= borrower;
    if (this.#owner === borrower) return undefined;
    let start!: () => void;
    const turn = new Promise<boolean>((resolve) => {
      const check = () => {
        const idleMs = this.#running ? 0 : performance.now() - this.#lastProgress;
        if (idleMs >= MAX_IDLE_MS) resolve(false);
        else timer = setTimeout(check, MAX_IDLE_MS - idleMs);
      };
      let timer = setTimeout(check, MAX_IDLE_MS);
      start = () => {
        clearTimeout(timer);
        resolve(true);
      };
    }).then((hasTurn) => {
      this.#waiting.delete(borrower);
      if (hasTurn) return;
      this.#refused.add(borrower);
      this.fail(NO_TURN);
    });
    this.#waiting.set(borrower, { turn, start });
    return turn;
  }

  /** A long queue or a slow statement is no reason to refuse those that wait, so the open transaction's progress counts. */
  watch(borrower: object, statement: Promise<unknown>): void {
    if (this.#owner !== borrower) return;
    this.#running = statement;
    const note = () => {
      this.#lastProgress = performance.now();
      if (this.#running === statement) this.#running = undefined;
    };
    statement.then(note, note);
  }

  /** Called right before a statement is sent. */
  admit(borrower: object, control: Control | undefined): void {
    if (!this.#owner) return;
    if (this.#owner !== borrower) {
      if (this.#refused.has(borrower)) this.fail(NO_TURN);
      if (control) this.fail("COMMIT or ROLLBACK without BEGIN would end the transaction of another connection of the pool");
      this.#isShared = true;
    } else if (control === "rollback" && this.#isShared) {
      this.veto("a rollback has undone a statement that ran beside its transaction: run that within the transaction, or before it");
    }
  }

  /** The open transaction has ended. */
  passTurn(): void {
    const [next] = [...this.#waiting].filter(([borrower]) => borrower !== this.#owner);
    [this.#owner, this.#isShared] = [next?.[0], false];
    next?.[1].start();
  }
}
