/** JSON without rounded numbers. */

import { types } from "node:util";

/** What TypeScript's declarations of `JSON` lack. */
interface SourceAccess {
  parse(text: string, reviver: (name: string, value: unknown, context: { source: string }) => unknown): unknown;
  rawJSON(text: string): unknown;
}

const json = JSON as unknown as SourceAccess;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;
const INTEGER = /^-?\d+$/;

/** Like `JSON.parse`. An integer that `number` would round becomes a `bigint`, any other such number a string. */
export function parseJson(text: string): unknown {
  const plain: unknown = JSON.parse(text);
  // A reviver is slow, and overflows the stack on deep values, so only a text that needs it gets one.
  const isExact = text.matchAll(STRING_OR_NUMBER).every(([token]) => token.startsWith('"') || fitsNumber(token));
  if (isExact) return plain;
  return json.parse(text, (_name, value, { source }) => {
    if (typeof value !== "number" || fitsNumber(source)) return value;
    return INTEGER.test(source) ? BigInt(source) : source;
  });
}

/**
 * Like `JSON.stringify`, but throws where that would lose a value. A `bigint` is written with all its digits, a `Map` as an
 * object, and a `Set` as an array.
 */
export function writeJson(value: unknown): string {
  // A collection that contains itself must come back as the same object, or the cycle is not noticed.
  const converted = new Map<unknown, unknown>();
  const text: string | undefined = JSON.stringify(value, function (this: Record<string, unknown>, name, field: unknown) {
    const refuse = (what: string, advice: string): never => {
      throw new TypeError(`${what}${name && ` in ${JSON.stringify(name)}`} cannot be written as JSON: ${advice}`);
    };
    // `toJSON` has already turned an invalid date into null, and the NaN of a decimal library into a string.
    const original = field === null || field === "NaN" || field === "Infinity" || field === "-Infinity" ? this[name] : undefined;
    if (types.isDate(original) && Number.isNaN(original.getTime())) refuse("an invalid Date", "pass a valid one, or null");
    const plain = types.isNumberObject(field) || types.isBigIntObject(field) ? (field as object).valueOf() : field;
    if ((typeof plain === "number" && !Number.isFinite(plain)) || (field !== null && isObject(original))) {
      refuse(String(plain), "pass a finite number, a string or null");
    }
    if (typeof plain === "bigint") return json.rawJSON(String(plain));
    if (types.isPromise(field)) refuse("a promise", "await it");
    if (types.isSet(field) || types.isMap(field)) {
      const entries = converted.get(field) ?? (types.isSet(field) ? [...field] : objectOf(field));
      converted.set(field, entries);
      return entries ?? refuse("a Map", "its keys must be strings or numbers that differ as strings");
    }
    if (hidesItsContent(field)) refuse(`this ${(field as object).constructor?.name ?? "object"}`, "pass its content as plain data");
    return field;
  });
  if (text === undefined) throw new TypeError(`a ${typeof value} cannot be written as JSON`);
  return text;
}

function isObject(value: unknown): value is object {
  return typeof value === "object" && value !== null;
}

function objectOf(map: Map<unknown, unknown>): object | undefined {
  if (![...map.keys()].every((key) => typeof key === "string" || typeof key === "bigint" || Number.isFinite(key))) return undefined;
  const object = Object.fromEntries(map) as object;
  return Object.keys(object).length === map.size ? object : undefined;
}

/** Such as an Error, a RegExp, an ArrayBuffer or an iterator, which would be written as `{}`. */
function hidesItsContent(value: unknown): boolean {
  if (!isObject(value) || Array.isArray(value) || types.isBoxedPrimitive(value) || types.isTypedArray(value)) return false;
  const isPlain = Object.prototype.toString.call(value) === "[object Object]" && !(Symbol.iterator in value);
  return !isPlain && Object.keys(value).length === 0;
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
