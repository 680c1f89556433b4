/**
 * Paces new transactions after refusals, so that an overloaded cluster spends its time on work.
 *
 * A refusal as overloaded opens a window for the calls that need the same participants. A call takes a slot of it until it
 * returns, but at most for `SLOT_MS`. The window shrinks with each refusal, grows while calls wait for it and succeed, and
 * ends after `CALM_MS` without a refusal.
 */

import type { OwnXid } from "./dating.js";

const SLOT_MS = 250;
const CALM_MS = 10_000;
const FIRST_SLOTS = 128;
const MIN_SLOTS = 32;
/** The successes that earn one more slot. */
const GROWTH = 16;

/** A transaction or a saga. */
export interface Work {
  /** Whether the cluster or a participant may know it. Then it is not paced: a refusal would hide its outcome. */
  hasBegun: boolean;
  own: OwnXid;
}

/** The permission to send a call. */
export interface Turn {
  readonly key: string;
  readonly window: Window | undefined;
  readonly askedAt: number;
  hasWaited: boolean;
}

export class Pacer {
  readonly #windows = new Map<string, Window>();

  /** Returns undefined if no slot was free within `patienceMs`. */
  async enter(resources: string[], patienceMs: number): Promise<Turn | undefined> {
    const key = [...new Set(resources)].sort().join();
    const turn = { key, window: this.#window(key), askedAt: performance.now(), hasWaited: false };
    return !turn.window || (await turn.window.take(turn, patienceMs)) ? turn : undefined;
  }

  recordOverload({ key }: Turn): void {
    let window = this.#window(key);
    if (!window) {
      for (const [name, other] of this.#windows) if (other.hasEnded) this.#windows.delete(name);
      window = new Window();
      this.#windows.set(key, window);
    }
    window.shrink();
  }

  leave(turn: Turn, hasSucceeded: boolean): void {
    turn.window?.release(turn, hasSucceeded && turn.hasWaited);
  }

  #window(key: string): Window | undefined {
    const window = this.#windows.get(key);
    return window?.hasEnded ? undefined : window;
  }
}

class Window {
  #size = FIRST_SLOTS * GROWTH;
  #refusedAt = performance.now();
  /** When each slot is free at the latest. */
  readonly #taken = new Map<Turn, number>();
  readonly #waiting = new Map<Turn, (hasSlot: boolean) => void>();
  #timer?: NodeJS.Timeout;

  get hasEnded(): boolean {
    return performance.now() - this.#refusedAt > CALM_MS;
  }

  take(turn: Turn, patienceMs: number): Promise<boolean> {
    return new Promise((resolve) => {
      const stopWaiting = (hasSlot: boolean): void => {
        clearTimeout(timer);
        this.#waiting.delete(turn);
        resolve(hasSlot);
      };
      // A longer time would overflow the timer, which then fires at once.
      const timer = setTimeout(stopWaiting, Math.min(patienceMs, 2 ** 31 - 1), false);
      this.#waiting.set(turn, stopWaiting);
      this.#admit();
      turn.hasWaited = this.#waiting.has(turn);
    });
  }

  release(turn: Turn, grow: boolean): void {
    if (grow) this.#size += 1;
    this.#taken.delete(turn);
    this.#admit();
  }

  shrink(): void {
    this.#size = Math.max(this.#size - GROWTH, MIN_SLOTS * GROWTH);
    this.#refusedAt = performance.now();
  }

  /** Gives the free slots to the calls that have waited longest. */
  #admit(): void {
    clearTimeout(this.#timer);
    const now = performance.now();
    for (const [turn, stopWaiting] of this.#waiting) {
      for (const [oldest, freeAt] of this.#taken) {
        if (this.#taken.size < Math.floor(this.#size / GROWTH)) break;
        if (freeAt > now) {
          this.#timer = setTimeout(() => this.#admit(), freeAt - now);
          return;
        }
        this.#taken.delete(oldest);
      }
      this.#taken.set(turn, now + SLOT_MS);
      stopWaiting(true);
    }
  }
}
