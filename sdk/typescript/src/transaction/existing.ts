/** The error for an idempotency key that is taken. */

import type { Status } from "../rpc/api.js";

/** Another transaction works under the idempotency key, or has committed. */
export class Existing extends Error {
  override readonly name = "Existing";

  /** `status` is that of the other transaction. */
  constructor(readonly status: Status) {
    super(`transaction ${status.xid} has the key, and is ${status.state}`);
  }
}
