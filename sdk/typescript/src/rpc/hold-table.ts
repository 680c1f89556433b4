/** The held xids, in memory that two threads share. One writes, and the other reads without being told. */

const SLOTS_PER_PAGE = 1024;
/** A slot has the start of the hold, or 0 if it is free, and then the xid. */
const SLOT_BYTES = 24;
const TIME_BYTES = 8;

export class Slot {
  readonly #since: BigInt64Array;
  readonly #xid: Uint8Array;

  constructor(page: SharedArrayBuffer, index: number) {
    this.#since = new BigInt64Array(page, index * SLOT_BYTES, 1);
    this.#xid = new Uint8Array(page, index * SLOT_BYTES + TIME_BYTES, SLOT_BYTES - TIME_BYTES);
  }

  /** `since` is from `process.hrtime`, which is the same in all threads. */
  write(xid: Uint8Array, since: bigint): void {
    this.#xid.set(xid);
    Atomics.store(this.#since, 0, since);
  }

  clear(): void {
    Atomics.store(this.#since, 0, 0n);
  }

  read(): { xid: Uint8Array; ageMs: number } | undefined {
    const since = Atomics.load(this.#since, 0);
    if (since === 0n) return undefined;
    const xid = this.#xid.slice();
    // The slot may have got another xid meanwhile.
    return Atomics.load(this.#since, 0) === since ? { xid, ageMs: Number(process.hrtime.bigint() - since) / 1e6 } : undefined;
  }
}

export function newPage(): SharedArrayBuffer {
  return new SharedArrayBuffer(SLOTS_PER_PAGE * SLOT_BYTES);
}

export function slotsOf(page: SharedArrayBuffer): Slot[] {
  return Array.from({ length: SLOTS_PER_PAGE }, (_, index) => new Slot(page, index));
}
