/**
 * The users of one branch's connection. Each has taken it from a pool, and works as if it had a connection of its own.
 *
 * Their transactions are savepoints on one connection, where a rollback undoes all that came after its BEGIN. So one that begins
 * within the block of another is nested in it, and the others take turns.
 */

import type { Block, LibraryTransaction } from "./blocks.js";
import type { Control } from "./statements.js";

/** An open transaction that sends nothing for this long probably waits for one that waits for it. */
const MAX_IDLE_MS = 3000;
const NO_TURN = "a transaction of the pool has waited for another, which shares its connection: await each before the next begins, or "
  + "nest it through that one. Within a transaction that was begun by hand, use its connection and not the injected client, also for a "
  + "save of TypeORM or an upsert of Prisma, which begin transactions of their own";
const UNDONE = "the library's transaction in which this work began has rolled back: await the work within it, or begin it afterwards";
const UNDOES_OTHERS = "a rollback has undone a statement that ran beside its transaction: run that within the transaction, or before it";

export interface Statement {
  borrower: object;
  control: Control | undefined;
  /** The one in which it was sent. */
  block: Block | undefined;
}

interface Waiting {
  statement: Statement;
  turn: Promise<void>;
  start(): void;
}

export class Borrowers {
  /** Each is nested in the one before it. */
  readonly #open: LibraryTransaction[] = [];
  /** How many statements of open transactions are running. */
  #running = 0;
  #lastProgress = 0;
  /** Those that have lost their turn or their transaction, with the reason. A library then sends ROLLBACK, and throws its error. */
  readonly #refused = new WeakMap<object, string>();
  /** By borrower. */
  readonly #waiting = new Map<object, Waiting>();

  /** `resource` begins each error message. `veto` aborts the branch. */
  constructor(private readonly resource: string, private readonly veto: (fault: string) => void) {}

  /** What a statement has to wait for, if anything. Those of one borrower keep their order. */
  findTurn(statement: Statement): Promise<void> | undefined {
    const { borrower } = statement;
    const earlier = this.#waiting.get(borrower);
    if (earlier) return earlier.turn;
    if (this.#takeTurn(statement)) return undefined;
    const { promise, resolve } = Promise.withResolvers<void>();
    const start = () => {
      clearTimeout(timer);
      this.#waiting.delete(borrower);
      resolve();
    };
    const check = () => {
      const idleMs = this.#running > 0 ? 0 : performance.now() - this.#lastProgress;
      if (idleMs < MAX_IDLE_MS) return void (timer = setTimeout(check, MAX_IDLE_MS - idleMs));
      this.veto(NO_TURN);
      this.#refused.set(borrower, NO_TURN);
      start();
    };
    let timer = setTimeout(check, MAX_IDLE_MS);
    this.#waiting.set(borrower, { statement, turn: promise, start });
    return promise;
  }

  /** A long queue or a slow statement is no reason to refuse those that wait, so the progress of open transactions counts. */
  watch(statement: Statement, reply: Promise<unknown>): void {
    if (this.#open.length === 0 || this.#waiting.has(statement.borrower)) return;
    if (!this.#findTransaction(statement)) return;
    this.#running += 1;
    const note = () => {
      this.#lastProgress = performance.now();
      this.#running -= 1;
    };
    reply.then(note, note);
  }

  /** Called right before a statement is sent. */
  admit(statement: Statement): void {
    const refusal = this.#findRefusal(statement);
    if (refusal) throw new Error(`${this.resource}: ${refusal}`);
    if (this.#open.length === 0) return;
    const { borrower, control, block } = statement;
    const own = this.#ownedBy(borrower);
    if (own && block) block.transaction ??= own;
    if (control && !own) {
      const fault = "COMMIT or ROLLBACK without BEGIN would end the transaction of another connection of the pool";
      this.veto(fault);
      throw new Error(`${this.resource}: ${fault}`);
    }
    if (control === "rollback" && own?.isShared) this.veto(UNDOES_OTHERS);
    for (const inner of this.#nestedIn(this.#findTransaction(statement))) inner.isShared = true;
  }

  /** Its transaction is still open, and the library may never end it. So the rollback of an outer one must not wait for it. */
  noteFailure(borrower: object): void {
    const own = this.#ownedBy(borrower);
    if (own) own.state = "failed";
    this.#startWaiting();
  }

  /** The transaction of this borrower has ended, if it had one. */
  passTurn(borrower: object): void {
    const own = this.#ownedBy(borrower);
    if (!own) return;
    this.#open.length = this.#open.indexOf(own);
    if (own.state !== "rolled back") own.state = "committed";
    this.#startWaiting();
  }

  #startWaiting(): void {
    this.#lastProgress = performance.now();
    for (const { statement, start } of this.#waiting.values()) if (this.#takeTurn(statement)) start();
  }

  /** False if the statement has to wait. Otherwise records its effect at once, so that no other comes between. */
  #takeTurn(statement: Statement): boolean {
    const { borrower, control } = statement;
    if (!control || this.#findRefusal(statement)) return true;
    const own = this.#ownedBy(borrower);
    if (!own) return control !== "begin" || this.#tryToBegin(statement);
    // The end of a savepoint removes those within it.
    const inner = this.#nestedIn(own);
    if (control !== "rollback") {
      if (inner.length > 0) return false;
      if (control === "commit") own.state = "committing";
      return true;
    }
    if (inner.some(({ state }) => state !== "failed")) return false;
    for (const each of inner) this.#refused.set(each.borrower, UNDONE);
    for (const each of [own, ...inner]) each.state = "rolled back";
    return true;
  }

  #tryToBegin(statement: Statement): boolean {
    const outer = this.#findTransaction(statement);
    if (outer !== this.#open.at(-1)) return false;
    if (outer && outer.state !== "open") return false;
    this.#open.push({ branch: this, borrower: statement.borrower, state: "open", isShared: false });
    return true;
  }

  /** Work that goes on after the rollback of its block would lose its first half, and keep the second. */
  #findRefusal(statement: Statement): string | undefined {
    const earlier = this.#refused.get(statement.borrower);
    if (earlier) return earlier;
    const transaction = this.#findTransaction(statement);
    const isOwn = transaction?.borrower === statement.borrower;
    return transaction?.state === "rolled back" && !isOwn ? UNDONE : undefined;
  }

  /** The one that the statement is a part of: its borrower's, or else that of the innermost block that has not committed. */
  #findTransaction({ borrower, block }: Statement): LibraryTransaction | undefined {
    const own = this.#ownedBy(borrower);
    if (own) return own;
    for (let around = block; around; around = around.outer) {
      const { transaction } = around;
      if (transaction?.branch !== this || transaction.state === "committed") continue;
      // A hook may use the library's connection after the rollback.
      const isOwnHook = transaction.borrower === borrower;
      if (!isOwnHook) return transaction;
    }
    return undefined;
  }

  #ownedBy(borrower: object): LibraryTransaction | undefined {
    return this.#open.find((each) => each.borrower === borrower);
  }

  /** Without an argument, all that are open. */
  #nestedIn(outer: LibraryTransaction | undefined): LibraryTransaction[] {
    return this.#open.slice(outer ? this.#open.indexOf(outer) + 1 : 0);
  }
}
