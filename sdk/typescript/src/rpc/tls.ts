/** The files for TLS. */

import { readFileSync } from "node:fs";
import type { Credentials } from "./hold-sender.js";

/** Files for a cluster with TLS. `verdict init` and `verdict certs create` make them. */
export interface Tls {
  /** The path of the authority's certificate. */
  ca: string;
  /** The path of this client's certificate. May be missing for a client with a token. */
  cert?: string;
  /** The path of the certificate's key. */
  key?: string;
  /** The name in the certificates of all nodes: `nodes.shop` for the cluster `shop`. */
  serverName: string;
}

/** @internal */
export function tlsFromEnvironment(env: NodeJS.ProcessEnv): Tls | undefined {
  const { VERDICT_CA: ca, VERDICT_CERT: cert, VERDICT_KEY: key, VERDICT_SERVER_NAME: serverName } = env;
  if (!ca && !cert && !key && !serverName) return undefined;
  if (!ca || !serverName) throw new TypeError("TLS needs both VERDICT_CA and VERDICT_SERVER_NAME");
  return { ca, cert, key, serverName };
}

/**
 * Editors on Windows add a byte-order mark, and a file that was joined from several can have marks in the middle.
 * @internal
 */
export function readPem(path: string): string {
  const bytes = readFileSync(path);
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes).replaceAll("\uFEFF", "");
  } catch (cause) {
    throw new TypeError(`${path} is not UTF-8`, { cause });
  }
}

/** @internal */
export function loadTls({ ca, cert, key, serverName }: Tls): Credentials["tls"] {
  if (!cert !== !key) throw new TypeError("TLS needs a certificate and its key, or neither");
  const read = (path: string | undefined) => (path ? readPem(path) : undefined);
  return { ca: read(ca), key: read(key), cert: read(cert), servername: serverName };
}
