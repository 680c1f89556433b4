/**
 * Selects the node for each attempt. The leader is preferred once it is known.
 *
 * A node that leaves an attempt unanswered is suspected until it answers a probe or a call. It gets no calls while there is
 * another node, even if that names it as the leader: followers forward calls.
 */

const PROBE_SUSPECT_EVERY_MS = 1000;

export class Routes {
  /** The configured nodes always stay, so an outdated list of members does no harm. */
  #known: string[];
  #members: string[] = [];
  #preferred: string;
  /** When each is probed next. The one that has failed first comes first. */
  readonly #suspects = new Map<string, number>();
  /** Nodes whose probe has failed since any node has answered. More probes would keep a slow cluster slow. */
  readonly #spared = new Set<string>();
  readonly #answeredAt = new Map<string, number>();

  constructor(
    readonly configured: string[],
    private readonly probe: (node: string) => void,
    private readonly changed: (nodes: string[]) => void,
    private readonly isRedialDue: (node: string) => boolean = () => false,
    /** A member that may not be called is left out: the other nodes forward calls. */
    private readonly mayCall: (node: string) => boolean = () => true,
  ) {
    this.#known = [...new Set(configured)];
    this.#preferred = this.after(undefined);
  }

  mayBeBalancer(node: string): boolean {
    return this.configured.includes(node) && this.#members.length > 0 && !this.#members.includes(node);
  }

  /** Before the first reply, three or more addresses count as those of the nodes. */
  mayRedial(node: string): boolean {
    return (this.#members.length > 0 ? this.mayBeBalancer(node) : this.configured.length < 3) && this.isRedialDue(node);
  }

  setMembers(members: string[]): void {
    this.#members = members;
    this.#setKnown(members);
  }

  #setKnown(members: string[]): void {
    const known = [...new Set([...this.configured, ...members.filter(this.mayCall)])];
    if (known.join() === this.#known.join()) return;
    this.#known = known;
    for (const node of this.#suspects.keys()) if (!known.includes(node)) this.#suspects.delete(node);
    this.changed(known);
  }

  addMember(node: string): void {
    this.#setKnown([...this.#known, node]);
  }

  pick(): string {
    this.#probeSuspects();
    if (this.#suspects.has(this.#preferred)) {
      const next = this.after(this.#preferred);
      this.#preferred = this.#suspects.has(next) ? [...this.#suspects.keys()][0]! : next;
    }
    return this.#preferred;
  }

  /** The nodes in turn, if possible without the suspected ones. The first one is any of the configured nodes. */
  after(node: string | undefined): string {
    this.#probeSuspects();
    const first = node ?? this.configured[Math.floor(Math.random() * this.configured.length)]!;
    const start = this.#known.indexOf(first);
    const others = [...this.#known.slice(start), ...this.#known.slice(0, start)].filter((other) => other !== node);
    return others.find((other) => !this.#suspects.has(other)) ?? others[0] ?? first;
  }

  /** So no call has to find out whether they are back. */
  #probeSuspects(): void {
    for (const [node, dueAt] of this.#suspects) {
      if (dueAt > performance.now() || (this.#spared.has(node) && !this.mayRedial(node))) continue;
      this.#suspects.set(node, performance.now() + PROBE_SUSPECT_EVERY_MS);
      this.probe(node);
    }
  }

  /** Returns whether another node is preferred now. */
  prefer(node: string): boolean {
    if (!node || node === this.#preferred || this.#suspects.has(node) || !this.mayCall(node)) return false;
    this.#preferred = node;
    return true;
  }

  moveOn(node: string): void {
    if (this.#preferred === node) this.#preferred = this.after(node);
  }

  /** An error of the node is an answer too. */
  recordAnswer(node: string): void {
    this.#answeredAt.set(node, performance.now());
    this.#suspects.delete(node);
    this.#spared.clear();
  }

  spare(node: string): void {
    this.#spared.add(node);
  }

  hasAnswered(node: string, since: number): boolean {
    return (this.#answeredAt.get(node) ?? -Infinity) > since;
  }

  suspect(node: string): void {
    const dueAt = this.#suspects.get(node) ?? 0;
    this.#suspects.delete(node);
    this.#suspects.set(node, dueAt);
  }
}
