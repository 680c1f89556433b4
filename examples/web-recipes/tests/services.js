// Runs the recipes' files against servers on loopback, which can be made to fail.

import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import jsonServer from "json-server";
import stripeMock from "stripe-stateful-mock";
import { freePort } from "../../../sdk/typescript/build/test/servers.js";
import { Cluster } from "../../../tests/console/cluster.js";

export const TOKEN = "Bearer sk_test_recipe";

export const pass = (request, response, app) => app(request, response);

/** The request takes effect, but the connection ends without a reply. */
export function loseReply(request, response, app) {
  response.end = () => response.destroy();
  app(request, response);
}

/** The request has no effect, and gets this reply. */
export const reply = (status, body, headers) => (request, response) =>
  request.resume().on("end", () => response.writeHead(status, { "content-type": "application/json", ...headers }).end(JSON.stringify(body)));

export class Service {
  /** What happens to the next requests, one each. */
  script = [];
  otherwise = pass;
  /** The idempotency key of each request that has arrived. */
  keys = [];
  #server;
  #port;

  /** `records` returns what the service has stored. */
  constructor(app, records) {
    this.records = records;
    this.#server = createServer((request, response) => {
      if (request.method === "GET") return app(request, response.setHeader("connection", "close"));
      this.keys.push(request.headers["idempotency-key"]);
      (this.script.shift() ?? this.otherwise)(request, response, app);
    });
  }

  async up() {
    this.#port ??= await freePort();
    this.url = `http://127.0.0.1:${this.#port}`;
    if (!this.#server.listening) await once(this.#server.listen(this.#port, "127.0.0.1"), "listening");
  }

  down() {
    this.#server.close().closeAllConnections();
  }

  async reset() {
    Object.assign(this, { script: [], otherwise: pass });
    await this.up();
  }
}

export function stripeService() {
  const service = new Service(stripeMock.createExpressApp(), async () => {
    const page = await (await fetch(`${service.url}/v1/charges?limit=100`, { headers: { authorization: TOKEN } })).json();
    if (page.has_more) throw new Error("the charges do not fit on one page");
    return page.data.filter(({ paid }) => paid);
  });
  return service;
}

/** json-server, with a check of the room's number. */
export function restService() {
  const router = jsonServer.router({ bookings: [] });
  const check = ({ body }, response, next) => (body.room > 0 ? next() : response.status(400).json({ error: "no such room" }));
  return new Service(jsonServer.create().post("/bookings", jsonServer.bodyParser, check).use(router), () => router.db.get("bookings").value());
}

/** A cluster with the recipe of each service's name. Only the hosts are replaced. */
export class RecipeCluster extends Cluster {
  #folder = mkdtempSync(`${tmpdir()}/recipes-`);
  config = `${this.#folder}/web.toml`;

  constructor(services) {
    super();
    this.services = services;
  }

  async start() {
    for (const [name, service] of Object.entries(this.services)) {
      await service.up();
      const recipe = readFileSync(new URL(`../${name}.toml`, import.meta.url), "utf8");
      writeFileSync(this.config, recipe.replaceAll(/https?:\/\/[\w.-]+/g, service.url), { flag: "a" });
      writeFileSync(`${this.#folder}/${name}.token`, TOKEN, { mode: 0o600 });
    }
    await super.start("--web", this.config);
    this.node = `127.0.0.1:${new URL(this.console).port - 6}`;
  }

  async resetServices() {
    for (const service of Object.values(this.services)) await service.reset();
  }

  async stop() {
    for (const service of Object.values(this.services)) service.down();
    await super.stop();
    rmSync(this.#folder, { recursive: true });
  }
}
