/** Plain JavaScript has no compiler that finds a misspelt option, and a key that is ignored lets a transaction commit twice. */
export function checkOptions(options: unknown, known: readonly string[]): void {
  if (typeof options !== "object" || options === null) {
    throw new TypeError(`the options must be an object with any of ${known.join(", ")}, not a ${typeof options}`);
  }
  for (const [name, value] of Object.entries(options)) {
    if (value !== undefined && !known.includes(name)) throw new TypeError(`this call has no option ${name}, only ${known.join(", ")}`);
  }
}

/** Each of them is "[object Object]" as a text, so all would share one key. */
export function isPlainObject(value: unknown): boolean {
  return typeof value === "object" && value !== null && Object.getPrototypeOf(value) === Object.prototype;
}
