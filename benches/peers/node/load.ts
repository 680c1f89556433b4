/** Closed load: each client waits for its outcome, then begins the next operation. */

export const LOAD_OPTIONS = {
  clients: { type: "string", default: "64" },
  "warm-up": { type: "string", default: "4s" },
  duration: { type: "string", default: "5s" },
} as const;

function milliseconds(seconds: string): number {
  if (!/^\d+s$/.test(seconds)) throw new Error(`${seconds} is not a time such as 5s`);
  return parseInt(seconds) * 1000;
}

/** Returns one line of JSON, like that of `verdict bench`. Throws if an operation fails. */
export async function runLoad(options: Record<keyof typeof LOAD_OPTIONS, string>, run: (client: number) => Promise<void>): Promise<string> {
  const durationMs = milliseconds(options.duration);
  const clients = Array.from({ length: Number(options.clients) }, (_, client) => client);
  // The warm-up begins when all connections are open.
  await Promise.all(clients.map(run));
  const from = performance.now() + milliseconds(options["warm-up"]);
  const latenciesMs: number[] = [];
  let total = clients.length;
  await Promise.all(clients.map(async (client) => {
    for (;;) {
      const began = performance.now();
      await run(client);
      total++;
      const ended = performance.now();
      if (ended > from + durationMs) return;
      if (ended > from) latenciesMs.push(ended - began);
    }
  }));
  latenciesMs.sort((one, other) => one - other);
  const quantile = (share: number): number | undefined => latenciesMs[Math.ceil(share * latenciesMs.length) - 1];
  const rate = (latenciesMs.length * 1000) / durationMs;
  return JSON.stringify({ rate, failed: 0, total, latency_ms: { p50: quantile(0.5), p99: quantile(0.99) } });
}
