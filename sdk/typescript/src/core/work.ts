/** Code that is written once, and runs synchronously with SQLite and asynchronously with other databases. */

/**
 * Work in a local transaction. It waits with `yield* wait(…)` and not with `await`, because a transaction of SQLite has to end
 * before other code of the process runs.
 */
export type Work<T> = Generator<unknown, T, unknown>;

/** Waits for a value that the database or the service returns, now or as a promise. */
export function* wait<T>(value: T): Work<Awaited<T>> {
  return (yield value) as Awaited<T>;
}

/** Waits for a function of the service. An error that it returns, instead of throwing it, must not count as success. */
export function* waitForHandler<T>(value: T): Work<Awaited<T>> {
  const result = yield* wait(value);
  if (result instanceof Error) throw result;
  return result;
}

export async function runAsync<T>(work: Work<T>): Promise<T> {
  let step = work.next();
  while (!step.done) {
    step = await Promise.resolve(step.value).then((value) => work.next(value), (error: unknown) => work.throw(error));
  }
  return step.value;
}

export function runSync<T>(work: Work<T>): T {
  let step = work.next();
  while (!step.done) {
    if (step.value instanceof Promise) {
      // It fails when it goes on without its transaction.
      step.value.catch(() => undefined);
      step = work.throw(new Error("with SQLite, the functions of the service must be synchronous"));
    } else {
      step = work.next(step.value);
    }
  }
  return step.value;
}
