// Our own mocks. They follow the OpenAPI files of Adyen Checkout v71, PayPal Payments v2 and Square 2025-08-20, and were never
// compared with the real services. They demand a key even where it is optional.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import express from "express";
import { Service, TOKEN } from "./services.js";

/** Each route returns a status and a body, which are stored under the key. A failed assertion gives status 400. */
function mock({ login, keyOf, longestKey }, routes) {
  const [app, replies, records] = [express().use(express.json()), new Map(), []];
  const books = {
    add(fields) {
      records.push({ id: randomUUID(), undos: 0, ...fields });
      return records.at(-1).id;
    },
    get: (id) => records.find((it) => it.id === id) ?? assert.fail(`${id} is unknown`),
  };
  for (const [path, route] of Object.entries(routes)) {
    app.post(path, (request, response) => {
      if (login && request.get(login) !== TOKEN) return response.sendStatus(401);
      try {
        const [key, asked] = [keyOf(request), [request.url, request.body]];
        assert.ok(request.is("json"), "the body must be JSON");
        assert.ok(key && key.length <= longestKey, `the key must have 1 to ${longestKey} characters`);
        if (!replies.has(key)) replies.set(key, [asked, ...route(request, books)]);
        const [first, status, body] = replies.get(key);
        assert.deepEqual(asked, first);
        response.status(status).json(body);
      } catch ({ message }) {
        response.status(400).json({ message });
      }
    });
  }
  return new Service(app, () => records);
}

function checkFields(body, required, optional = []) {
  assert.deepEqual(new Set(Object.keys(body).filter((name) => !optional.includes(name))), new Set(required));
}

export const adyenMock = () =>
  mock({ login: "X-API-Key", keyOf: (request) => request.get("Idempotency-Key"), longestKey: 64 }, {
    "/v71/payments"({ body }, books) {
      checkFields(body, ["amount", "merchantAccount", "paymentMethod", "reference", "returnUrl"]);
      if (body.paymentMethod.storedPaymentMethodId === "declined") return [200, { pspReference: randomUUID(), resultCode: "Refused" }];
      return [200, { pspReference: books.add(body), resultCode: "Authorised" }];
    },
    "/v71/payments/:id/reversals"({ body, params: { id } }, books) {
      assert.deepEqual(body, { merchantAccount: books.get(id).merchantAccount });
      books.get(id).undos++;
      return [201, { ...body, paymentPspReference: id, pspReference: randomUUID(), status: "received" }];
    },
  });

export const paypalMock = () =>
  mock({ login: "Authorization", keyOf: (request) => request.get("PayPal-Request-Id"), longestKey: 38 }, {
    "/v2/payments/authorizations/:id/capture"({ body, params: { id } }, books) {
      checkFields(body, ["amount"], ["final_capture"]);
      checkFields(body.amount, ["value", "currency_code"]);
      if (id === "declined") return [422, { name: "UNPROCESSABLE_ENTITY", details: [{ issue: "TRANSACTION_REFUSED" }] }];
      return [201, { id: books.add(body), status: "COMPLETED" }];
    },
    "/v2/payments/captures/:id/refund"({ body, params: { id } }, books) {
      checkFields(body, []);
      books.get(id).undos++;
      return [201, { id: randomUUID(), status: "COMPLETED" }];
    },
  });

export const squareMock = () =>
  mock({ login: "Authorization", keyOf: ({ body }) => body.idempotency_key, longestKey: 45 }, {
    "/v2/payments"({ body }, books) {
      checkFields(body, ["idempotency_key", "source_id", "amount_money"], ["tip_money"]);
      if (body.source_id === "declined") return [400, { errors: [{ category: "PAYMENT_METHOD_ERROR", code: "GENERIC_DECLINE" }] }];
      const { amount_money, tip_money } = body;
      const total_money = { ...amount_money, amount: amount_money.amount + (tip_money?.amount ?? 0) };
      return [200, { payment: { id: books.add({ total_money }), status: "COMPLETED", amount_money, total_money } }];
    },
    "/v2/refunds"({ body }, books) {
      checkFields(body, ["idempotency_key", "payment_id", "amount_money"]);
      assert.deepEqual(body.amount_money, books.get(body.payment_id).total_money);
      books.get(body.payment_id).undos++;
      return [200, { refund: { id: randomUUID(), status: "PENDING", amount_money: body.amount_money } }];
    },
  });

/** It imitates no particular service. */
export const mailMock = () =>
  mock({ keyOf: (request) => request.get("Idempotency-Key"), longestKey: 255 }, {
    "/messages"({ body }, books) {
      checkFields(body, ["to", "charge"]);
      return body.to.includes("@") ? [202, { id: books.add(body) }] : [400, { message: "invalid address" }];
    },
  });
