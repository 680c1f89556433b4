/** What the layers below the client need of it. */

import type { Decision, Status } from "./api.js";
import type { Caller } from "./call.js";

export interface Cluster {
  /** @internal */
  readonly caller: Caller;
  get(xid: string): Promise<Status>;
  rollback(xid: string, reason?: string): Promise<Decision>;
}
