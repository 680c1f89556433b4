/** Libraries are recognized by the shape of their objects, and never imported. */

export function hasMethod(value: unknown, name: string): boolean {
  return typeof (value as Record<string, unknown> | undefined)?.[name] === "function";
}

/** Names a wrong argument without its content, which may be a password. */
export function kindOf(value: unknown): string {
  if (typeof value === "string") return "a connection string or path";
  if (hasMethod(value, "then")) return "a promise (await it)";
  return value ? `this ${value.constructor?.name ?? "object"}` : String(value);
}

/** A library whose internals an adapter uses. */
export interface Library {
  name: string;
  /** The tested versions. Others work if they pass the adapter's probe. */
  versions: string;
}

export function unsupportedVersion({ name, versions }: Library, fault: string): TypeError {
  return new TypeError(`this version of ${name} is not supported: ${fault}. Use ${name} ${versions}, or a newer verdict-client`);
}

/** Throws unless `object` has all these members. Each is a path, such as `driver.connect`. */
export function requireMembers(library: Library, object: unknown, paths: string[]): void {
  const missing = paths.filter((path) => !hasMember(object, path));
  if (missing.length > 0) throw unsupportedVersion(library, `it lacks ${missing.join(", ")}`);
}

function hasMember(object: unknown, path: string): boolean {
  try {
    return path.split(".").reduce((owner, name) => (owner as Record<string, unknown> | undefined)?.[name], object) !== undefined;
  } catch {
    // A library may leave a getter that throws in the place of a removed member.
    return false;
  }
}
