/** A service in the process of the tests. */

import { once } from "node:events";
import { type Server, createServer } from "node:http";
import type { AddressInfo } from "node:net";
import express from "express";
import { transactionFetch, transactionMiddleware } from "verdict-client";
import { client, closing } from "./shared.js";

export async function urlOf(server: Server): Promise<string> {
  closing.push(() => server.close().closeAllConnections());
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

/** Calls a new service whose handler runs `work`. */
export async function asService(work: () => PromiseLike<unknown>): Promise<void> {
  const app = express().set("env", "test").use(transactionMiddleware(client));
  app.get("/", async (_request, response) => {
    await work();
    response.end();
  });
  const response = await transactionFetch()(await urlOf(createServer(app)));
  if (!response.ok) throw new Error(await response.text());
}
