/** Finds the statements in a text of SQL that begin, end or configure a transaction. */

import { MODE } from "./modes.js";

export type Dialect = "postgres" | "mysql";

/** `unsupported` begins or ends a transaction in a way that a savepoint cannot imitate. */
export type Control = "begin" | "commit" | "rollback" | "unsupported";

export interface Reading {
  /** Undefined if the text leaves the transaction open. */
  control?: Control;
  /** The options of a BEGIN, such as "isolation level serializable, read only". */
  modes?: string;
  /** The text is one SET TRANSACTION of MariaDB and MySQL, which applies to a transaction that has not begun. */
  setTransaction?: string;
  /** It changes the isolation level or the access mode of the session's later transactions. */
  setsDefaults?: boolean;
  /** It has a statement that commits, if a transaction is open. */
  commits?: boolean;
}

/** The first tokens of a statement show what it does to the transaction. */
const MAX_TOKENS = 24;
const TOKEN = {
  postgres: /\s+|--[^\n\r]*|\/\*|e'|\$(?:[a-z_\x80-\uffff][\w\x80-\uffff]*)?\$|[a-z_\x80-\uffff][\w$\x80-\uffff]*|[^]/iy,
  // The server runs what is within /*! */.
  mysql: /\s+|(?:#|--(?=[\0- ]|$))[^\n]*|\/\*m?!\d*|\/\*|[\w$\x80-\uffff]+|[^]/iy,
};
/** PostgreSQL joins two strings if a line break is between them. The second one has the escapes of the first. */
const CONTINUATION = /[ \t\f]*(?:--[^\n\r]*)?[\n\r](?:\s|--[^\n\r]*[\n\r])*'/y;
/** Most texts. They need no tokens. */
const SINGLE_DATA_STATEMENT = /^\s*(?:select|insert|update|delete|with)\s[^;]*$/i;
const CONTROL = /^(begin|start transaction|commit|end|rollback|abort|xa|prepare transaction)(?: work| transaction)?(?: (.*))?$/;
const DEFAULTS = {
  postgres: /^set (session characteristics|(session )?default_transaction_)/,
  mysql: /^set ((session|local) transaction|.*\b(tx|transaction)_(isolation|read_only) (: )?=)/,
};

/** The position after the closing quote, or -1. */
function endOfQuoted(sql: string, start: number, quote: string, hasEscapes: boolean): number {
  for (let position = start; position < sql.length; position++) {
    if (hasEscapes && sql[position] === "\\") position += 1;
    else if (sql[position] === quote && sql[++position] !== quote) return position;
  }
  return -1;
}

function endOfEscapeString(sql: string, start: number): number {
  for (let position = start; ; position = CONTINUATION.lastIndex) {
    const end = endOfQuoted(sql, position, "'", true);
    CONTINUATION.lastIndex = end;
    if (end < 0 || !CONTINUATION.test(sql)) return end;
  }
}

function endOfComment(sql: string, start: number, canNest: boolean): number {
  for (let [position, depth] = [start, 1]; position < sql.length; position++) {
    const change = sql.startsWith("*/", position) ? -1 : Number(canNest && sql.startsWith("/*", position));
    [position, depth] = [position + Math.abs(change), depth + change];
    if (depth === 0) return position + 1;
  }
  return sql.length;
}

/**
 * The beginning of each statement: tokens in lower case with a space between them, and `'` for all that is quoted. With
 * `hasEscapes`, a backslash escapes a quote in each string. Undefined if a quote is not closed.
 */
function split(sql: string, dialect: Dialect, hasEscapes: boolean, maxTokens = MAX_TOKENS): string[] | undefined {
  const [pattern, isPostgres] = [TOKEN[dialect], dialect === "postgres"];
  const statements: string[][] = [[]];
  let [previous, isInFunction, isInVersionComment] = ["", false, false];
  for (let position = 0; position < sql.length; ) {
    pattern.lastIndex = position;
    const text = pattern.exec(sql)![0];
    const [tokens, start] = [statements.at(-1)!, position + text.length];
    let token = text.toLowerCase();
    position = start;
    if (text === "/*") {
      position = endOfComment(sql, start, isPostgres);
      continue;
    }
    if (text.startsWith("/*") || (isInVersionComment && text === "*" && sql[start] === "/")) {
      isInVersionComment = text !== "*";
      if (!isInVersionComment) position += 1;
      continue;
    }
    if (/^(\s|--)/.test(text) || (!isPostgres && text.startsWith("#"))) continue;
    if (isPostgres && /^\$.*\$$/s.test(text)) {
      const end = sql.indexOf(text, start);
      [token, position] = ["'", end < 0 ? end : end + text.length];
    } else if (token === "e'" || (token === "'" && isPostgres && hasEscapes)) {
      [token, position] = ["'", endOfEscapeString(sql, start)];
    } else if (token === "'" || token === '"' || (token === "`" && !isPostgres)) {
      [token, position] = ["'", endOfQuoted(sql, start, text, !isPostgres && hasEscapes && text !== "`")];
    }
    if (position < 0) return undefined;
    // The body of a function, from BEGIN ATOMIC to END, has semicolons of its own.
    if (isPostgres && tokens[0] === "create" && previous === "begin" && token === "atomic") isInFunction = true;
    else if (token === "end" && [";", "atomic"].includes(previous)) isInFunction = false;
    if (token === ";" && !isInFunction) statements.push([]);
    else if (tokens.length < maxTokens) tokens.push(token);
    previous = token;
  }
  return statements.map((tokens) => tokens.join(" ")).filter(Boolean);
}

function readStatement(statement: string, dialect: Dialect): Reading {
  const [, verb, rest] = CONTROL.exec(statement) ?? [];
  if (!verb) {
    const isSetTransaction = dialect === "mysql" && /^set (session |local )?transaction [a-z, ]+$/.test(statement);
    return { setTransaction: isSetTransaction ? statement : undefined, setsDefaults: DEFAULTS[dialect].test(statement) };
  }
  // ROLLBACK TO SAVEPOINT, and the compound statements of MariaDB.
  if (/^(to|not atomic)\b/.test(rest ?? "") || (dialect === "mysql" && verb === "end")) return {};
  if (verb === "begin" && dialect === "mysql" && rest) return {};
  if (verb === "begin" || verb === "start transaction") {
    if (rest?.replace(MODE, "").match(/[^, ]/)) return { control: "unsupported" };
    return { control: "begin", modes: rest?.match(MODE)?.join(", ") };
  }
  const commits = verb === "commit" || verb === "end";
  if (rest || verb === "xa" || verb === "prepare transaction") return { control: "unsupported", commits };
  return { control: commits ? "commit" : "rollback", commits };
}

/** What a text of one or more statements does to the transaction. */
export function readSql(sql: string, dialect: Dialect): Reading {
  if (SINGLE_DATA_STATEMENT.test(sql)) return { setTransaction: undefined, setsDefaults: false };
  // A setting of the session decides what a backslash in a string means. In PostgreSQL nothing else would stop a COMMIT.
  const isPostgres = dialect === "postgres";
  const usual = split(sql, dialect, !isPostgres);
  const other = sql.includes("\\") && (isPostgres || !usual) ? split(sql, dialect, isPostgres) : undefined;
  // Without closing its quote, MySQL still runs the statements before it.
  const statements = usual ?? other ?? (isPostgres ? [] : ['"', "'", "`"].flatMap((end) => split(sql + end, dialect, true) ?? []));
  const readings = statements.map((statement) => readStatement(statement, dialect));
  if (readings.length === 1 && readings[0]!.control) return readings[0]!;
  const commits = readings.some((each) => each.commits) || other?.some((each) => readStatement(each, dialect).control === "commit");
  // PostgreSQL ignores a BEGIN within a transaction, or applies its options.
  if (commits || readings.some(({ control }, index) => control && !(control === "begin" && isPostgres && index > 0))) {
    return { control: "unsupported", commits };
  }
  return readings.length === 1 ? readings[0]! : { setsDefaults: readings.some((each) => each.setsDefaults) };
}

/** A text of MariaDB or MySQL in which a handler can hide a ROLLBACK. */
interface Call {
  /** The text has a ROLLBACK or an EXECUTE of its own, so it needs no procedure to roll back. */
  mayRollBack: boolean;
}

/** Undefined if the text has no CALL, no EXECUTE and no compound statement. */
export function findCall(sql: string): Call | undefined {
  if (!/(?:call|execute|end)\b/i.test(sql) || SINGLE_DATA_STATEMENT.test(sql)) return undefined;
  const statements = split(sql, "mysql", true, Infinity) ?? split(sql, "mysql", false, Infinity);
  if (!statements) return { mayRollBack: true };
  const [first = "", ...later] = statements;
  if (later.length === 0 && /^(?:select|insert|update|delete|replace|with|\() /.test(first)) return undefined;
  const text = ` ${statements.join(" ; ")} `;
  // Each compound statement has a semicolon before its END.
  if (!/(?<![.@]) (?:call|execute) /.test(text) && !` ${later.join(" ")} `.includes(" end ")) return undefined;
  return { mayRollBack: /(?<![.@]) (?:execute|rollback(?! (?:work )?to )) /.test(text) };
}

/** The SQL in the first argument of `query`, of `pg` or `mysql2`. */
export function sqlOf(statement: unknown): string {
  if (typeof statement === "string") return statement;
  const { text, sql } = (statement ?? {}) as { text?: unknown; sql?: unknown };
  return String(text ?? sql ?? "");
}
