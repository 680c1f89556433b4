/** Promises that record whether the application has awaited them. */

import { messageOf } from "./report.js";

/** A call whose result the application must wait for. */
export interface Awaitable {
  readonly isAwaited: boolean;
  ignoreUnhandled(): unknown;
}

/** `await` and `Promise.all` call `then` of a subclass. They skip it for a plain promise. */
export class WatchedPromise<T> extends Promise<T> implements Awaitable {
  #isAwaited = false;
  #onAwait: (() => void) | undefined;

  static override get [Symbol.species](): PromiseConstructor {
    return Promise;
  }

  static of<T>(promise: Promise<T>): WatchedPromise<T> {
    return new WatchedPromise<T>((resolve, reject) => void promise.then(resolve, reject));
  }

  get isAwaited(): boolean {
    return this.#isAwaited;
  }

  override then<Value = T, Other = never>(
    onValue?: ((value: T) => Value | PromiseLike<Value>) | null, onError?: ((error: unknown) => Other | PromiseLike<Other>) | null,
  ): Promise<Value | Other> {
    if (!this.#isAwaited) this.#onAwait?.();
    this.#isAwaited = true;
    return super.then(onValue, onError);
  }

  /** Sets the one function that is called when the promise is first awaited. */
  onAwait(listener: () => void): void {
    this.#onAwait = listener;
  }

  /** For a call whose transaction fails anyway: its rejection need not end the process too. Resolves when the call has ended. */
  ignoreUnhandled(): Promise<unknown> {
    return this.onFailure(() => undefined);
  }

  /** Handles a rejection without counting as an `await`. Resolves when the call has ended. */
  onFailure(listener: (error: unknown) => void): Promise<unknown> {
    return super.then(undefined, listener);
  }
}

/** Calls whose effect a transaction needs. The application handles the error of one that it waits for. Any other error aborts. */
export class NeededCalls {
  /** Resolve when their calls have ended. */
  readonly #running = new Set<Promise<unknown>>();
  readonly #failed = new Map<Awaitable, string>();
  #isOverdue = false;
  #lateFault: string | undefined;

  get isRunning(): boolean {
    return this.#running.size > 0;
  }

  /** Why the transaction must not commit, if there is a reason. */
  get fault(): string | undefined {
    return this.#lateFault ?? [...this.#failed].find(([call]) => !call.isAwaited)?.[1];
  }

  add<T>(name: string, call: WatchedPromise<T>): WatchedPromise<T> {
    const ended: Promise<unknown> = call.onFailure((error) => {
      const fault = `${name} was not awaited, and has failed: ${messageOf(error)}`;
      if (this.#isOverdue) this.#lateFault ??= fault;
      this.#failed.set(call, fault);
    }).then(() => this.#running.delete(ended));
    this.#running.add(ended);
    return call;
  }

  /** The application has finished its work. It can no longer react to an error, even one that it catches. */
  markOverdue(): void {
    this.#isOverdue = true;
  }

  async waitForAll(): Promise<void> {
    while (this.isRunning) await Promise.all(this.#running);
  }
}
