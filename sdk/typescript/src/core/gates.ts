/** Queues in which the calls of a branch table wait without a connection. */

export class Gates<Key> {
  readonly #gates = new Map<Key, { past: number; waiting: (() => void)[] }>();

  /** Runs at most `width` works with this key at a time, in the order of their arrival. */
  async pass<T>(key: Key, width: number, work: () => Promise<T>): Promise<T> {
    const gate = this.#gates.get(key) ?? { past: 0, waiting: [] };
    this.#gates.set(key, gate);
    if (gate.past < width) gate.past += 1;
    else await new Promise<void>((resolve) => gate.waiting.push(resolve));
    try {
      return await work();
    } finally {
      const next = gate.waiting.shift();
      if (next) next();
      else if (--gate.past === 0) this.#gates.delete(key);
    }
  }
}
