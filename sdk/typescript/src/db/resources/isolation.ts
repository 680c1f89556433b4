/** Gives a new branch the isolation level of its transaction. */

import { guardOf } from "../../guards/guard.js";
import type { Transaction } from "../../transaction/transaction.js";
import type { Session } from "./joining.js";

export async function isolate<Begun extends Session>({ isolationLevel }: Transaction, session: Begun): Promise<Begun> {
  if (!isolationLevel) return session;
  try {
    await guardOf(session.connection)!.setLevel(isolationLevel);
  } catch (error) {
    // The transaction does not know the session yet, so nothing else would free its connection.
    await session.settle("ABORTED");
    throw error;
  }
  return session;
}
