/** The package against a real cluster and real databases. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import pg from "pg";
import {
  BranchTable, Client, Event, Existing, Inbox, Outbox, Participants, PostgresResource, type Queryable, Refusal, Refused,
  TransactionContext, Unknown, currentTransaction, transactionFetch, transactionMiddleware,
} from "verdict-client";
import { Servers, VERDICT, execute, freePort, waitFor } from "./servers.js";

const servers = new Servers();
const pools: pg.Pool[] = [];
let [bank, shop, hotel, garage] = ["", "", "", ""];
let client: Client;
let nodes: string[];
let participants: Participants;
let cars: Participants;

function poolOf(connectionString: string): pg.Pool {
  const pool = new pg.Pool({ connectionString });
  pool.on("error", () => undefined);
  pools.push(pool);
  return pool;
}

before(async () => {
  const databases = await servers.startPostgres(["bank", "shop", "hotel", "garage"]);
  [bank, shop, hotel, garage] = databases as [string, string, string, string];
  for (const [url, balance] of [[bank, 100], [shop, 0]]) {
    await execute(String(url), `CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0));
      INSERT INTO account VALUES (1, ${balance})`);
  }
  await execute(hotel, "CREATE TABLE room (name text PRIMARY KEY, held_by text, booked boolean NOT NULL DEFAULT false)");
  await execute(garage, "CREATE TABLE car (name text PRIMARY KEY, taken_by text NOT NULL)");
  const port = await freePort();
  nodes = await servers.startCluster({ rooms: "stream", cars: `http://127.0.0.1:${port}`, bank, shop });
  client = new Client({ nodes });

  const rooms = await BranchTable.open(poolOf(hotel), {
    async reserve(db, branch, payload) {
      const sql = "INSERT INTO room (name, held_by) VALUES ($1, $2)";
      await db.query(sql, [payload.toString(), `${branch.xid}/${branch.number}`]);
    },
    async confirm(db, _branch, payload) {
      await db.query("UPDATE room SET booked = true WHERE name = $1", [payload.toString()]);
    },
    async cancel(db, branch) {
      await db.query("DELETE FROM room WHERE held_by = $1", [`${branch.xid}/${branch.number}`]);
    },
  });
  participants = new Participants(client, { rooms });
  await participants.attach();

  const steps = await BranchTable.open(poolOf(garage), {
    async run(db: Queryable, { input, key }: { input: { car: string }; key: string }) {
      const sql = "INSERT INTO car VALUES ($1, $2) ON CONFLICT DO NOTHING";
      const { rowCount } = await db.query(sql, [input.car, key]);
      if (rowCount !== 1) throw new Refusal(`${input.car} is taken`, "TAKEN");
      return { keys: `box ${input.car}` };
    },
    async undo(db: Queryable, { key }: { key: string }) {
      await db.query("DELETE FROM car WHERE taken_by = $1", [key]);
    },
  });
  cars = new Participants(client, { cars: steps });
  await cars.listen(`127.0.0.1:${port}`);
});

after(async () => {
  await participants?.stop();
  await cars?.stop();
  await client?.close();
  await Promise.all(pools.map((pool) => pool.end()));
  await servers.stop();
});

function book(seat: number | string, wallet = "alice, 1.00") {
  const booking = client.transaction();
  booking.add("seats", `bus 7, seat ${seat}`);
  booking.add("wallet", wallet);
  return booking;
}

test("the package has the present API and schema", () => {
  const root = "../..";
  const python = readFileSync(`${root}/sdk/python/src/verdict/verdict.binpb`);
  assert.deepEqual(readFileSync("verdict.binpb"), python, "make verdict.binpb again");
  const schema = readFileSync(`${root}/client/participant/src/postgres/table/verdict_branch.sql`, "utf8");
  assert.equal(readFileSync("verdict_branch.sql", "utf8"), schema, "copy verdict_branch.sql again");
});

test("a transaction commits in all participants or in none", async () => {
  const booking = book(1);
  assert.equal((await booking.commit()).committed, true);
  assert.equal((await booking.commit()).outcome, "COMMITTED", "a repeated commit has the same outcome");
  const status = await client.get(booking.xid);
  assert.equal(status.decision?.outcome, "COMMITTED");

  const refused = await book(1).commit();
  assert.deepEqual([refused.committed, refused.outcome, refused.code], [false, "ABORTED", "REFUSED"]);
  assert.equal((await book(2).commit()).committed, true, "the wallet is not locked");
});

test("run commits at the end, and rolls back after an error", async () => {
  const decision = await client.run(async (transaction) => {
    assert.equal(currentTransaction(), transaction);
    transaction.add("seats", "bus 7, seat 3");
  });
  assert.equal(decision.committed, true);
  let xid = "";
  const failing = client.run(async (transaction) => {
    xid = transaction.xid;
    await transaction.enlist("seats", "bus 7, seat 4");
    throw new Error("no seats left");
  });
  await assert.rejects(failing, /no seats left/);
  assert.equal((await client.get(xid)).decision?.outcome, "ABORTED");
});

test("a key commits once", async () => {
  const first = await client.beginOnce("order 1");
  await assert.rejects(client.beginOnce("order 1"), (error) => error instanceof Existing && error.status.xid === first.xid);
  const open = [];
  for await (const status of client.list()) open.push(status.xid);
  assert.ok(open.includes(first.xid));
  await first.rollback();
  await (await client.beginOnce("order 1")).rollback();
});

test("a new session fences the old one", async () => {
  const old = await client.openSession("till 3");
  const session = await client.openSession("till 3");
  const late = client.beginOnce("order 2", { session: old });
  await assert.rejects(late, (error) => error instanceof Refused && error.code === "FENCED");
  await (await client.beginOnce("order 2", { session })).rollback();
});

test("errors", async () => {
  const transaction = client.transaction();
  transaction.add("no-such-resource", "");
  await assert.rejects(transaction.commit(), (error) => error instanceof Refused && error.code === "INVALID");
  const nobody = new Client({ nodes: [`127.0.0.1:${await freePort()}`], deadlineMs: 500 });
  await assert.rejects(nobody.get(transaction.xid), Unknown);
  await nobody.close();
});

test("commits are repeated while the leader is killed", async () => {
  const status = JSON.parse(execFileSync(VERDICT, ["cluster", "status", "--node", nodes[0]!, "-o", "json"], { encoding: "utf8" }));
  const bookings = Array.from({ length: 20 }, async (_, seat) => {
    await new Promise((resolve) => setTimeout(resolve, seat * 50));
    return book(100 + seat, "dave, 1.00").commit();
  });
  await new Promise((resolve) => setTimeout(resolve, 300));
  servers.signalNode(status.leader);
  const committed = (await Promise.all(bookings)).filter((decision) => decision.committed);
  assert.equal(committed.length, 20);
});

test("a saga undoes its steps if a later one refuses", async () => {
  const first = client.saga("trip 1");
  const car = first.step("cars", { car: "red" });
  assert.equal((await first.run()).decision?.committed, true);
  const again = client.saga("trip 1");
  again.step("cars", { car: "red" });
  const status = await again.run();
  assert.equal(status.xid, first.xid, "a saga runs once for its key");
  assert.deepEqual(status.results.get(car), { keys: "box red" });

  const second = client.saga();
  second.step("cars", { car: "blue" });
  second.pivot("cars", { car: "red" });
  const { decision } = await second.run();
  assert.deepEqual([decision?.committed, decision?.reason], [false, "red is taken"]);
  assert.deepEqual(await execute(garage, "SELECT name FROM car"), [{ name: "red" }]);

  const third = client.saga();
  third.step("cars", { car: "green" });
  third.pivot("cars", { car: "white" });
  third.retriable("cars", { car: "black" });
  assert.equal((await third.run()).decision?.committed, true);
  assert.equal((await execute(garage, "SELECT name FROM car")).length, 4);
});

test("a participant with a stream reserves, confirms and cancels", async () => {
  const transaction = client.transaction();
  transaction.add("rooms", "101");
  assert.equal((await transaction.commit()).committed, true);
  const isBooked = async () => (await execute(hotel, "SELECT booked FROM room WHERE name = '101'"))[0]?.booked;
  await waitFor("the room is booked", isBooked);

  const last = client.transaction();
  last.add("seats", "bus 7, seat 5");
  last.setLastResource(last.add("rooms", "100"));
  assert.equal((await last.commit()).committed, true);
  assert.equal((await execute(hotel, "SELECT booked FROM room WHERE name = '100'"))[0]?.booked, true, "it decides");

  // The constraint of the table refuses the second room. The first one is free again.
  const refused = client.transaction();
  refused.add("rooms", "102");
  refused.add("rooms", "101");
  const decision = await refused.commit();
  assert.equal(decision.committed, false);
  assert.match(decision.reason, /duplicate key/);
  await waitFor("room 102 is free", async () => (await execute(hotel, "SELECT 1 FROM room WHERE name = '102'")).length === 0);
});

test("a participant asks for the outcome of a branch in doubt", async () => {
  const { xid } = client.transaction();
  await client.rollback(xid);
  const [id, number] = [xid.replaceAll("-", ""), 1];
  await execute(hotel, `INSERT INTO room VALUES ('103', '${xid}/${number}');
    INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms) VALUES ('\\x${id}', ${number}, 0, '103', 0)`);
  await waitFor("the room is free", async () => (await execute(hotel, "SELECT 1 FROM room WHERE name = '103'")).length === 0);
});

test("a transfer between two PostgreSQL databases", async () => {
  const [from, to] = [new PostgresResource(client, "bank", poolOf(bank)), new PostgresResource(client, "shop", poolOf(shop))];
  const change = "UPDATE account SET balance = balance + $1 WHERE id = 1";
  const transfer = (amount: number) =>
    client.run(async (transaction) => {
      await (await from.enlist(transaction)).query(change, [-amount]);
      await (await to.enlist(transaction)).query(change, [amount]);
    });
  const balances = async () => {
    const rows = await Promise.all([bank, shop].map((url) => execute(url, "SELECT balance::int FROM account")));
    return rows.map(([row]) => row?.balance);
  };
  assert.equal((await transfer(5)).committed, true);
  assert.deepEqual(await balances(), [95, 5]);
  await assert.rejects(transfer(96), /account_balance_check/);
  assert.deepEqual(await balances(), [95, 5]);

  // PREPARE TRANSACTION succeeds in a failed block, but rolls back.
  const failed = await client.run(async (transaction) => {
    await (await to.enlist(transaction)).query(change, [1]);
    await (await from.enlist(transaction)).query("SELECT 1 / 0").catch(() => undefined);
  });
  assert.deepEqual([failed.committed, await balances()], [false, [95, 5]]);

  const read = await client.run(async (transaction) => {
    await (await from.enlist(transaction)).query("SELECT balance FROM account");
  });
  assert.equal(read.committed, true);

  // The client dies after the commit: the cluster settles what it left prepared.
  const abandoned = client.transaction();
  const session = await to.enlist(abandoned);
  await session.query(change, [1]);
  const settle = session.settle.bind(session);
  session.settle = async () => undefined;
  assert.equal((await abandoned.commit()).committed, true);
  await waitFor("the cluster commits the branch", async () => (await balances())[1] === 6);
  assert.equal(await settle("COMMITTED"), undefined, "somebody else has settled the branch");
  assert.deepEqual(await execute(bank, "SELECT gid FROM pg_prepared_xacts"), []);
});

test("a service enlists itself with the transaction of its caller", async () => {
  const { createServer } = await import("node:http");
  const withTransaction = transactionMiddleware();
  const server = createServer((request, response) =>
    withTransaction(request, response, async (error) => {
      const context = currentTransaction();
      if (context instanceof TransactionContext) await context.enlist(client, "seats", "bus 8, seat 1");
      response.writeHead(error ? 400 : 200).end(JSON.stringify(context?.callContext().headers() ?? {}));
    }),
  );
  await new Promise<void>((resolve) => server.listen(0, "127.0.0.1", resolve));
  const address = server.address();
  const url = `http://127.0.0.1:${typeof address === "object" && address?.port}`;
  const fetch = transactionFetch();
  const transaction = client.transaction();
  const headers = transaction.callContext().headers();
  assert.equal((await fetch(url, { headers })).status, 200);
  assert.deepEqual(await (await fetch(url, { headers })).json(), { "verdict-xid": transaction.xid, "verdict-branch": "257" });
  assert.equal((await transaction.commit()).committed, true);
  assert.deepEqual((await client.get(transaction.xid)).branches.map(({ resource }) => resource), ["seats"]);
  assert.equal((await fetch(url, { headers: { "verdict-xid": "1", "verdict-branch": "1" } })).status, 400);
  assert.deepEqual(await (await fetch(url)).json(), {});
  server.close();
});

test("the example books both or neither", () => {
  const env = { ...process.env, VERDICT_NODES: nodes.join() };
  const output = execFileSync(process.execPath, ["build/example/booking.js"], { encoding: "utf8", env, timeout: 30_000 });
  assert.match(output, /^bus 9, seat 1: booked\nbus 9, seat 2: not booked: .+\n$/);
});

test("events are written and applied in the transactions of their callers", async () => {
  const { port, pathname } = new URL(shop);
  writeFileSync(join(servers.folder, "relay.toml"), '[database]\nkind = "postgres"\ndsn_file = "shop.dsn"\n');
  writeFileSync(join(servers.folder, "shop.dsn"), `host=127.0.0.1 port=${port} user=postgres dbname=${pathname.slice(1)}`);
  execFileSync(VERDICT, ["outbox", "init"], { cwd: servers.folder });
  const database = await poolOf(shop).connect();
  const [outbox, inbox] = [new Outbox(), new Inbox("wallet")];
  await database.query("BEGIN");
  await outbox.add(database, "trip.booked", { key: "trip 7", payload: { seat: "A2" } });
  await database.query("ROLLBACK");
  const event = { key: "trip 7", payload: { seat: "A3" }, version: 3, headers: { a: "b" } };
  await database.query("BEGIN");
  const id = await outbox.add(database, "trip.booked", event);
  await database.query("COMMIT");
  const { rows } = await database.query("SELECT id, key, version::int, payload, headers FROM verdict_outbox");
  assert.deepEqual(rows, [{ id, key: "trip 7", version: 3, payload: Buffer.from('{"seat":"A3"}'), headers: '{"a":"b"}' }]);

  const headers = {
    "verdict-id": id, "verdict-topic": Buffer.from("trip.booked"), "verdict-key": "trip 7", a: "b",
    "verdict-time": String(Date.now() * 1000), "verdict-source": "s", "verdict-position": "1",
  };
  const published = Event.read(headers, "{}");
  assert.deepEqual([published.topic, published.version, published.headers], ["trip.booked", undefined, { a: "b" }]);
  await database.query("BEGIN");
  assert.equal(await inbox.once(database, published), true);
  await database.query("ROLLBACK");
  await database.query("BEGIN");
  assert.equal(await inbox.once(database, published), true, "the consumer died before its commit");
  await database.query("COMMIT");
  await database.query("BEGIN");
  assert.equal(await inbox.once(database, published), false);
  await database.query("COMMIT");
  database.release();
});
