/** Finds out whether a node still serves. A frozen node, or one behind a broken link, keeps its connections open. */

/** How long an attempt waits before its node is probed, and the time between two probes. */
const PROBE_EVERY_MS = 600;
const MAX_DOUBLINGS = 5;
/** A probe's time limit is counted in ticks of a timer, so that a blocked event loop does not use it up. */
const TICK_MS = 200;
const TIMEOUT_TICKS = 5;

export type Health = "serving" | "not serving" | "silent";

/** Asks a node for its status, until the signal ends that. Never rejects. */
type Ask = (node: string, signal: AbortSignal) => Promise<Health>;

/** When an attempt's node is first probed. One silent node has failed. If the next is silent too, the cluster may be merely slow. */
export function probeAfterMs(silences: number): number {
  return PROBE_EVERY_MS << Math.min(Math.max(silences - 1, 0), MAX_DOUBLINGS);
}

export class Probes {
  /** The latest probe of each node, which all calls share. */
  readonly #latest = new Map<string, { sentAt: number; isRunning: boolean; health: Promise<Health> }>();

  constructor(private readonly ask: Ask) {}

  /**
   * Calls `failed` if the node is silent, or with `needsService` if it does not serve. Returns a function that stops this.
   * A connection that was replaced counts as silent, because probes take the new one.
   */
  watch(node: string, needsService: boolean, afterMs: number, isReplaced: () => boolean, failed: (health: Health) => void): () => void {
    let isStopped = false;
    const check = (health: Health) => {
      if (isStopped) return;
      if (isReplaced()) failed("silent");
      else if (health === "silent" || (health === "not serving" && needsService)) failed(health);
      else timer = probeIn(PROBE_EVERY_MS);
    };
    const probeIn = (ms: number) => setTimeout(() => void this.probe(node).then(check), ms).unref();
    let timer = probeIn(afterMs);
    return () => {
      isStopped = true;
      clearTimeout(timer);
    };
  }

  probe(node: string): Promise<Health> {
    const latest = this.#latest.get(node);
    if (latest && (latest.isRunning || performance.now() - latest.sentAt < PROBE_EVERY_MS / 2)) return latest.health;
    const timeout = new AbortController();
    let ticks = 0;
    const timer = setInterval(() => {
      // A reply that has arrived is read first.
      if (++ticks === TIMEOUT_TICKS) setImmediate(() => timeout.abort());
    }, TICK_MS).unref();
    const probe = { sentAt: performance.now(), isRunning: true, health: this.ask(node, timeout.signal) };
    this.#latest.set(node, probe);
    return probe.health.finally(() => {
      probe.isRunning = false;
      clearInterval(timer);
    });
  }
}
