/** Somebody ends a prepared branch before the SDK does. */

import assert from "node:assert/strict";
import { after, describe, test } from "node:test";
import mysql from "mysql2/promise";
import pg from "pg";
import {
  HeuristicOutcome, type LocalVote, MysqlResource, type Outcome, PostgresResource, Refused, type Transaction, Unknown,
} from "verdict-client";
import { startNode } from "verdict-client/testing";
import { Servers, VERDICT, execute, waitFor } from "./servers.js";

const servers = new Servers();
const [postgres = ""] = await servers.startPostgres(["bank"]);
const [mariadb = ""] = await servers.startMariadb(["shop"], "mariadb");
const [oracle = ""] = await servers.startMariadb(["shop"], "mysql");
const urls = { postgres, mariadb, mysql: oracle };
for (const url of Object.values(urls)) await execute(url, "CREATE TABLE sale (xid varchar(50) PRIMARY KEY)");
const { client, stop } = await startNode({ binary: VERDICT, resources: { ...urls, seats: "stream" } });
const pools = [new pg.Pool({ connectionString: postgres }), mysql.createPool(mariadb), mysql.createPool(oracle)] as const;
after(async () => {
  await Promise.all([stop(), ...pools.map((pool) => pool.end())]);
  await servers.stop();
});
const resources = {
  postgres: new PostgresResource(client, "postgres", pools[0]),
  mariadb: await MysqlResource.open(client, "mariadb", pools[1]),
  mysql: await MysqlResource.open(client, "mysql", pools[2]),
};
type Name = keyof typeof resources;

/** Without a verb, it only kills the session of MariaDB. */
async function endByHand(name: Name, { payload }: LocalVote, verb?: string): Promise<void> {
  const run = (sql: string) => execute(urls[name], sql);
  if (name === "mariadb") {
    const [session] = String(payload).split("@");
    await run(`KILL ${session}`);
    const find = `SELECT 1 FROM information_schema.processlist WHERE id = ${session}`;
    await waitFor("the session has ended", async () => (await run(find)).length === 0);
    if (verb) await run(`XA ${verb} ${(await run("XA RECOVER FORMAT='SQL'"))[0]?.data}`);
  } else if (name === "mysql") {
    const [{ data, formatID } = {}] = await run("XA RECOVER CONVERT XID");
    await run(`XA ${verb} ${String(data).slice(0, 66)},0x${String(data).slice(66)},${formatID}`);
  } else {
    await run(`${verb} PREPARED '${(await run("SELECT gid FROM pg_prepared_xacts"))[0]?.gid}'`);
  }
}

async function sell(order: Transaction, name: Name, verb?: string) {
  const session = await resources[name].enlist(order);
  await (session as { query(sql: string): Promise<unknown> }).query(`INSERT INTO sale VALUES ('${order.xid}')`);
  const prepare = session.prepare.bind(session);
  session.prepare = async () => {
    const vote = await prepare();
    await endByHand(name, vote, verb);
    return vote;
  };
  return session;
}

function voteFor(order: Transaction, outcome: Outcome): void {
  const vote = outcome === "ABORTED" ? "REFUSED" : "READ_ONLY";
  order.driveLocally(order.add("seats", ""), { prepare: async () => ({ vote }), settle: async () => undefined });
}

async function recorded({ xid }: Transaction) {
  const read = async () => (await client.get(xid)).branches[0]?.settlement;
  await waitFor("the branch is settled", read);
  return read();
}

describe("a branch that was ended by hand", { timeout: 120_000 }, () => {
  for (const name of ["postgres", "mariadb", "mysql"] as const) {
    for (const [verb, same, opposite] of [["COMMIT", "COMMITTED", "ABORTED"], ["ROLLBACK", "ABORTED", "COMMITTED"]] as const) {
      test(`${name}: ${verb} is not reported as ${opposite}`, async () => {
        let order!: Transaction;
        const error = await client.atomic(async (transaction) => {
          await sell((order = transaction), name, verb);
          voteFor(order, opposite);
        }).catch((thrown: unknown) => thrown);
        assert.equal(await recorded(order), `HEURISTIC_${verb}`);
        assert.equal((await execute(urls[name], `SELECT 1 FROM sale WHERE xid = '${order.xid}'`)).length, Number(verb === "COMMIT"));
        assert.ok(!(error instanceof Unknown), "programs repeat the call after that");
        assert.ok(error instanceof HeuristicOutcome, `the application got ${error}`);
        const text = new RegExp(`${order.xid}.*${opposite}.*branch 1 \\(${name}\\).*HEURISTIC_${verb}.*check the data`);
        assert.match(error.message, text);
        await assert.rejects(order.commit(), HeuristicOutcome);
        await assert.rejects(order.rollback(), text);
        assert.equal(order.decision, undefined);
      });

      test(`${name}: ${verb} as decided changes nothing`, async () => {
        const order = client.transaction();
        await sell(order, name, verb);
        voteFor(order, same);
        assert.equal((await order.commit()).outcome, same);
      });
    }
  }

  test("a branch that the cluster never knew", async () => {
    for (const name of ["postgres", "mysql"] as const) {
      for (const [verb, expected] of [["COMMIT", HeuristicOutcome], ["ROLLBACK", Refused]] as const) {
        const order = client.transaction();
        await sell(order, name, verb);
        order.add("unknown", "");
        await assert.rejects(order.commit(), expected);
      }
    }
  });

  test("atomic throws although the function has caught the error", async () => {
    await assert.rejects(client.atomic(async (order) => {
      await sell(order, "postgres", "ROLLBACK");
      await order.commit().catch(() => undefined);
    }), /HEURISTIC_ROLLBACK/);
  });

  test("a commit whose session was given back, as after Unknown, waits for what the cluster finds", async () => {
    const order = client.transaction();
    const session = await sell(order, "postgres", "ROLLBACK");
    const settle = session.settle.bind(session);
    session.settle = (outcome) => {
      session.release();
      return settle(outcome);
    };
    await assert.rejects(order.commit(), /HEURISTIC_ROLLBACK/);
  });

  test("without the cluster, only a missing branch is an error", async (context) => {
    const order = client.transaction();
    await sell(order, "postgres", "ROLLBACK");
    await sell(order, "mariadb");
    voteFor(order, "ABORTED");
    const get = context.mock.method(client, "get", () => new Promise(() => undefined));
    await assert.rejects(order.commit(), { name: "Unknown", message: /\(postgres\) is no longer prepared[^(]*$/ });
    get.mock.restore();
    assert.equal((await order.commit()).outcome, "ABORTED");
  });
});
