/** Calls that the application does not await: the transaction includes them, or aborts. */

import assert from "node:assert/strict";
import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { Readable } from "node:stream";
import { type TestContext, before, beforeEach, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import express, { type Response } from "express";
import {
  BranchTable, type Client, Outbox, Participants, type Transaction, type TransactionContext, currentTransaction, transactionMiddleware,
} from "verdict-client";
import { startNode } from "verdict-client/testing";
import { VERDICT, execute, waitFor } from "../servers.js";
import { LIMIT, bank, bankUrl, client, closing, column, createDatabase, postgresPool, shop, shopUrl } from "./shared.js";

describe("outbox.add without await", LIMIT, () => {
  beforeEach(() => Promise.all([bankUrl, shopUrl].map((url) => execute(url, "DELETE FROM item; DELETE FROM verdict_outbox"))));

  for (const [resource, url] of [[bank, bankUrl], [shop, shopUrl]] as const) {
    const order = (add: (session: never) => unknown) => client.atomic(async (transaction) => {
      const session: { query(sql: string): Promise<unknown> } = await resource.enlist(transaction);
      await session.query("INSERT INTO item VALUES ('a')");
      await add(session as never);
    });
    const counts = () => Promise.all(["item", "verdict_outbox"].map(async (table) => (await column(url, `SELECT 1 FROM ${table}`)).length));
    const event = { key: "a", payload: {} };
    const failing = new Outbox(999);

    test(`${resource.resource}: the event commits with the transaction`, async () => {
      await order((session) => void new Outbox().add(session, "ordered", event));
      assert.deepEqual(await counts(), [1, 1]);
    });

    test(`${resource.resource}: its failure aborts, before the commit or during it`, async () => {
      for (const pauseMs of [0, 300]) {
        await assert.rejects(order((session) => {
          void failing.add(session, "ordered", event);
          return pauseMs && sleep(pauseMs);
        }), /was not awaited/);
      }
      assert.deepEqual(await counts(), [0, 0]);
      await order((session) => assert.rejects(failing.add(session, "ordered", event), /lanes/));
      assert.deepEqual(await counts(), [1, 0]);
    });
  }
});

describe("enlist without await", LIMIT, () => {
  let caller: Client;
  const confirmed: string[] = [];

  before(async () => {
    const node = await startNode({ binary: VERDICT, resources: { seats: "stream" } });
    closing.push(node.stop);
    caller = node.client;
    const seats = await BranchTable.open(postgresPool(await createDatabase(bankUrl, "seats")), {
      reserve: async () => undefined,
      confirm: async (_db, _branch, payload) => void confirmed.push(String(payload)),
      cancel: async () => undefined,
    });
    const participants = new Participants(caller, { seats });
    closing.push(() => participants.stop());
    await participants.attach();
  });

  /** Its enlists take longer than a reply and a commit. */
  function slowClient(): Client {
    type Enlisting = { enlist(...values: unknown[]): Promise<unknown> };
    const enlist = (...values: unknown[]) => sleep(200).then(() => (caller as unknown as Enlisting).enlist(...values));
    return { enlist } as unknown as Client;
  }

  /** Returns a function that calls the handler in a transaction. */
  async function serve(t: TestContext, handler: (context: TransactionContext, response: Response) => unknown) {
    const app = express().use(transactionMiddleware());
    app.get("/", (_request, response) => handler(currentTransaction() as TransactionContext, response));
    const server = app.listen(0, "127.0.0.1");
    t.after(() => server.close().closeAllConnections());
    await once(server, "listening");
    const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
    return (transaction: Transaction) => fetch(url, { headers: transaction.callContext().headers() });
  }

  const replies: Record<string, (response: Response) => unknown> = {
    json: (response) => response.json("ok"),
    head: (response) => response.writeHead(200).end('"ok"'),
    stream: (response) => Readable.from(['"o', 'k"']).pipe(response),
  };
  for (const [name, reply] of Object.entries(replies)) {
    test(`${name}: the response waits for the enlist`, async (t) => {
      const call = await serve(t, (context, response) => {
        void context.enlist(slowClient(), "seats", name);
        reply(response);
      });
      assert.equal(await (await caller.atomic(call)).json(), "ok");
      await waitFor("the branch is confirmed", () => confirmed.includes(name));
    });

    test(`${name}: the caller gets an error if the enlist fails`, async (t) => {
      const warnings = t.mock.method(process, "emitWarning", () => undefined);
      const ways: ((context: TransactionContext) => unknown)[] = [
        (context) => void context.enlist(slowClient(), "unknown", ""),
        (context) => void context.enlist(slowClient(), "unknown", "").catch(() => undefined),
        (context) => [context.enlist(caller, "unknown", ""), sleep(300)][1],
      ];
      for (const enlist of name === "stream" ? [ways[0]!, ways[2]!] : ways) {
        const call = await serve(t, async (context, response) => {
          await enlist(context);
          reply(response);
        });
        assert.equal((await call(caller.transaction())).status, 409);
      }
      assert.match(String(warnings.mock.calls.at(-1)?.arguments[0]), /unknown: enlist was not awaited/);
    });
  }

  test("the handler decides about an error that it has awaited", async (t) => {
    const call = await serve(t, async (context, response) => {
      await assert.rejects(context.enlist(caller, "unknown", ""));
      response.sendStatus(202);
    });
    assert.equal((await call(caller.transaction())).status, 202);
  });

  test("the commit waits for the enlists of its own process", async () => {
    await caller.atomic((transaction) => {
      void transaction.enlist("seats", "own");
      void transaction.callContext().enlist(slowClient(), "seats", "called");
    });
    await waitFor("both are confirmed", () => confirmed.includes("own") && confirmed.includes("called"));
  });

  test("the commit aborts if such an enlist fails", async () => {
    for (const enlist of [
      (transaction: Transaction) => transaction.enlist("seats", Buffer.alloc(5000)),
      (transaction: Transaction) => transaction.callContext().enlist(slowClient(), "unknown", ""),
    ]) {
      await assert.rejects(caller.atomic((transaction) => {
        transaction.add("seats", "alone");
        void enlist(transaction);
      }), /enlist was not awaited/);
      await caller.atomic((transaction) => {
        transaction.add("seats", "handled");
        return assert.rejects(enlist(transaction));
      });
    }
    assert.ok(!confirmed.includes("alone"));
  });
});
