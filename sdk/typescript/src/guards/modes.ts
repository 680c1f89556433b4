/** The isolation level and the access mode. A savepoint has none of its own, so all transactions within a branch share them. */

const ISOLATION_LEVELS = ["READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"] as const;

export type IsolationLevel = (typeof ISOLATION_LEVELS)[number];

/** Each as SQL writes it, in lower case. A missing one is the session's default. */
export interface Modes {
  level?: string;
  access?: string;
  deferrable?: string;
}

export const MODE = /isolation level (?:serializable|repeatable read|read (?:un)?committed)|read only|read write|(?:not )?deferrable/g;
export const TOO_LATE = "the isolation level and the access mode can only be set before the first statement of a branch";
export const SET_LEVEL_EARLIER = "pass isolationLevel to the outermost atomic or @Transactional";
const ACTIVE_TRANSACTION = "25001";

/** The level becomes a part of a statement, so it must be a known one. */
export function checkIsolationLevel(level: IsolationLevel | undefined): void {
  if (level === undefined || ISOLATION_LEVELS.includes(level)) return;
  throw new TypeError(`isolationLevel must be one of ${ISOLATION_LEVELS.join(", ")}, not ${String(level)}`);
}

/** Of two modes of one kind, the later one counts. */
export function readModes(text = ""): Modes {
  const modes: Modes = {};
  for (const mode of text.match(MODE) ?? []) {
    if (mode.startsWith("isolation")) modes.level = mode;
    else if (mode.startsWith("read")) modes.access = mode;
    else modes.deferrable = mode;
  }
  return modes;
}

export function writeModes(modes: Modes): string {
  return Object.values(modes).join(", ");
}

export function includesModes(held: Modes, asked: Modes): boolean {
  return Object.values(asked).every((mode) => Object.values(held).includes(mode));
}

/** Whether a transaction loses nothing if it runs with the modes of an earlier one. No default is stricter than SERIALIZABLE. */
export function mayInherit(held: Modes, asked: Modes): boolean {
  const level = asked.level ?? (held.level?.endsWith("serializable") ? held.level : undefined);
  return level === held.level && asked.access === held.access && asked.deferrable === held.deferrable;
}

/** The server's refusal of a late SET TRANSACTION names no remedy. */
export function explainLateModes(error: unknown, sql: string): void {
  if (!(error instanceof Error) || !/^\s*set\s+transaction\b/i.test(sql)) return;
  const { code, sqlState } = error as { code?: unknown; sqlState?: unknown };
  if ((sqlState ?? code) !== ACTIVE_TRANSACTION) return;
  const advice = `. This transaction is a part of a branch: ${SET_LEVEL_EARLIER}`;
  // A log shows the stack, and Prisma shows `sqlMessage`.
  error.stack = error.stack?.replace(error.message, (message) => message + advice);
  error.message += advice;
  if ("sqlMessage" in error) error.sqlMessage += advice;
}
