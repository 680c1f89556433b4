/** Texts of errors, warnings, and the default log. */

import { inspect } from "node:util";

const MAX_TEXT = 1024;
const LOG_INTERVAL_MS = 10_000;
const MAX_LOGGED = 100;

/** Replaces halves of surrogate pairs, which have no encoding in UTF-8. */
export function wellFormed(text: string): string {
  return text.replace(/\p{Surrogate}/gu, "\ufffd");
}

/** Throws unless a key or a name is stored as it is. Otherwise two different ones could become the same. */
export function checkText(what: string, text: string): string {
  if (typeof text !== "string" || wellFormed(text) !== text) {
    throw new TypeError(`${what} must be a string of valid Unicode, not ${inspect(text)}`);
  }
  return text;
}

/** A text about any value that fits into each message and column. Never throws, because clean-up depends on it. */
export function diagnostic(value: unknown): string {
  try {
    const text = String(value);
    return wellFormed(text.length > MAX_TEXT ? `${text.slice(0, MAX_TEXT)}…` : text).replaceAll("\0", "\ufffd");
  } catch {
    return "an error without a text";
  }
}

export function messageOf(error: unknown): string {
  return diagnostic(error instanceof Error ? error.message : error);
}

export function warn(code: string, text: string): void {
  process.emitWarning(printable(text), { type: "VerdictWarning", code });
}

const warned = new Set<string>();

export function warnOnce(code: string, text: string): void {
  if (!warned.has(text)) warn(code, text);
  warned.add(text);
}

const logged = new Set<string>();

/** Writes an error with its stack to standard error. Failed calls are repeated, so equal errors are left out for a while. */
export function logError(error: unknown, { resource, call }: { resource: string; call: string }): void {
  const key = `${resource} ${call} ${messageOf(error)}`;
  if (logged.has(key) || logged.size >= MAX_LOGGED) return;
  logged.add(key);
  setTimeout(() => logged.delete(key), LOG_INTERVAL_MS).unref();
  console.error(printable(`verdict: ${call} of ${resource} failed, will be repeated: ${inspect(error)}`));
}

/** One line without control characters. A stack contains the user's text, so its line breaks are escaped too. */
function printable(text: string): string {
  return text.replace(/[\p{Cc}\p{Zl}\p{Zp}\p{Bidi_Control}]/gu, (character) => (character === "\n" ? "\\n" : "\ufffd"));
}
