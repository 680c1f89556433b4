/** JSON without rounded numbers. */

import { randomUUID } from "node:crypto";
import { warnOnce } from "./report.js";

/** Marks a string that stands for a number: `JSON` of Node 20 gives no access to a number's text. */
const MARK = randomUUID();
const MARKED = new RegExp(`"${MARK}(-?\\d+)"`, "g");
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;
const INTEGER = /^-?\d+$/;

/** Like `JSON.parse`. An integer that `number` would round becomes a `bigint`, any other such number a string. */
export function parseJson(text: string): unknown {
  const plain: unknown = JSON.parse(text);
  const mark = (token: string) => (token.startsWith('"') || fitsNumber(token) ? token : `"${MARK}${token}"`);
  const marked = text.replace(STRING_OR_NUMBER, mark);
  if (marked === text) return plain;
  return JSON.parse(marked, (_name, value: unknown) => {
    if (typeof value !== "string" || !value.startsWith(MARK)) return value;
    const token = value.slice(MARK.length);
    return INTEGER.test(token) ? BigInt(token) : token;
  });
}

/** Like `JSON.stringify`. A `bigint` is written with all its digits. */
export function writeJson(value: unknown): string {
  const text: string | undefined = JSON.stringify(value, (_name, field: unknown) => {
    if (typeof field === "number" && !Number.isFinite(field)) {
      warnOnce("VERDICT_NOT_JSON", `JSON has no ${field}, so it was written as null`);
    }
    if (field instanceof Promise) throw new TypeError("a promise cannot be written as JSON: await it");
    if (field instanceof Map || field instanceof Set) {
      warnOnce("VERDICT_NOT_JSON", `JSON has no ${field.constructor.name}, so its entries were left out: pass an array`);
    }
    return typeof field === "bigint" ? `${MARK}${field}` : field;
  });
  if (text === undefined) throw new TypeError(`a ${typeof value} cannot be written as JSON`);
  return text.replace(MARKED, "$1");
}

function fitsNumber(token: string): boolean {
  const value = Number(token);
  if (!Number.isFinite(value)) return false;
  if (INTEGER.test(token)) return value === 0 || (String(value) === token && BigInt(value) === BigInt(token));
  // Some programs write each double with 17 digits: 0.1 as 0.10000000000000001.
  return [String(value), value.toPrecision(17)].map(significantDigits).includes(significantDigits(token));
}

function significantDigits(token: string): string {
  return /[1-9](?:\d*[1-9])?/.exec(token.replace(/e.*|\./gi, ""))?.[0] ?? "";
}
