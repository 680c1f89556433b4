/** Promises that record whether the application has awaited them. */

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
    return super.then(undefined, () => undefined);
  }
}
