/**
 * Two services and a client: a seat and its payment are booked together, or neither is.
 *
 * Run `verdict dev`, then `npm run example`. Each service enlists itself with the transaction of its caller; the client does not
 * know which resources they use. Here they use the participants `seats` and `wallet` of `verdict dev`.
 */

import { type RequestListener, createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { Client, TransactionContext, currentTransaction, transactionFetch, transactionMiddleware } from "verdict-client";

const client = new Client();

/** Starts a service. A request's body is what its participant has to do when the caller commits. */
async function startService(resource: string): Promise<{ url: string; stop: () => void }> {
  const withTransaction = transactionMiddleware(client);
  const listener: RequestListener = (request, response) =>
    withTransaction(request, response, async (error) => {
      const context = currentTransaction();
      if (error || !(context instanceof TransactionContext)) {
        response.writeHead(400).end("call this within a transaction");
        return;
      }
      try {
        await context.enlist(client, resource, Buffer.concat(await request.toArray()));
        response.end("accepted");
      } catch (refused) {
        response.writeHead(503).end(String(refused));
      }
    });
  const server = createServer(listener).listen(0, "127.0.0.1");
  await new Promise((resolve) => server.once("listening", resolve));
  return { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, stop: () => server.close() };
}

const [trips, payments] = await Promise.all([startService("seats"), startService("wallet")]);
const fetch = transactionFetch();

async function call(url: string, body: string): Promise<void> {
  const response = await fetch(url, { method: "POST", body });
  if (!response.ok) throw new Error(await response.text());
}

async function book(seat: string, payment: string): Promise<void> {
  const decision = await client.run(async () => {
    await call(trips.url, seat);
    await call(payments.url, payment);
  });
  console.log(`${seat}: ${decision.committed ? "booked" : `not booked: ${decision.reason}`}`);
}

await book("bus 9, seat 1", "carol, 30.00");
await book("bus 9, seat 2", "carol, 900.00");

trips.stop();
payments.stop();
await client.close();
