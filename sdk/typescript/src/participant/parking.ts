/** When an external step asks the cluster to park it: to call it no more until an operator retries it. */

import { messageOf } from "../core/report.js";

const MARKER = "VERDICT_PARK";
const MAX_COUNTED = 10_000;

/** Thrown by `call` or `undo` of an `ExternalStep` if a repeat cannot help. The step is parked, and may have taken effect. */
export class DoNotRetry extends Error {
  override readonly name = "DoNotRetry";
}

/** Its message starts with a marker. */
class Parked extends Error {}

/**
 * Other errors may quote a provider or a client, who must not be able to park a step.
 * @internal
 */
export function replyText(error: unknown): string {
  const text = messageOf(error);
  return text.startsWith(MARKER) && !(error instanceof Parked) ? `error: ${text}` : text;
}

/**
 * How long and how often a key is sent.
 * @internal
 */
export class Bounds {
  readonly #failures = new Map<string, number>();

  constructor(
    private readonly keyLifetimeMs = 23 * 3_600_000,
    private readonly attempts = Infinity,
    private readonly undoEarlier = false,
  ) {
    if (!(keyLifetimeMs > 0 && attempts > 0)) throw new RangeError("keyLifetimeMs and attempts must be positive");
  }

  async attempt<T>(key: string, sinceMs: number, endsAtAbort: boolean, send: () => Promise<T>): Promise<T> {
    const how = endsAtAbort ? "_UNTIL_ABORT" : this.undoEarlier ? "_AND_UNDO_EARLIER" : "";
    const park = (reason: string, options?: ErrorOptions): Parked => new Parked(`${MARKER}${how}: ${reason}`, options);
    const attempt = (this.#failures.get(key) ?? 0) + 1;
    this.#failures.delete(key);
    if (Date.now() - sinceMs > this.keyLifetimeMs) {
      throw park(`the key ${key} has expired: resolve the step by hand, or raise the key lifetime and retry`);
    }
    try {
      return await send();
    } catch (cause) {
      if (cause instanceof DoNotRetry) throw park(messageOf(cause), { cause });
      if (attempt >= this.attempts) throw park(`attempt ${attempt} was the last: ${messageOf(cause)}`, { cause });
      this.#failures.set(key, attempt);
      if (this.#failures.size > MAX_COUNTED) this.#failures.delete(this.#failures.keys().next().value!);
      throw cause;
    }
  }
}
