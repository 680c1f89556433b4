/** Outbox and inbox in each database, with the command line as the operator. */

import assert from "node:assert/strict";
import { join } from "node:path";
import { before, beforeEach, describe, test } from "node:test";
import Database from "better-sqlite3";
import mysql from "mysql2/promise";
import pg from "pg";
import { type AnyDatabase, Event, Inbox, type NewEvent, type Order, Outbox, Refusal } from "verdict-client";
import { eventOf, messageOf } from "../messages.js";
import { MYSQL } from "../servers.js";
import { LIMIT, bankUrl, closing, createDatabase, servers, shopUrl } from "./shared.js";

interface Connection {
  db: AnyDatabase;
  sql(text: string): Promise<unknown> | unknown[];
}

async function connect(url: string): Promise<Connection> {
  if (url.startsWith("postgres:")) {
    const db = new pg.Client(url);
    await db.connect();
    closing.push(() => db.end());
    return { db, sql: async (text) => (await db.query({ text, rowMode: "array" })).rows };
  }
  if (url.startsWith("mysql:")) {
    // Neither setting may change what the package writes or reads.
    const db = await mysql.createConnection({ uri: url, rowsAsArray: true });
    await db.query("SET sql_mode = 'NO_BACKSLASH_ESCAPES'");
    closing.push(() => db.end());
    return { db, sql: async (text) => (await db.query(text))[0] };
  }
  const db = new Database(url);
  closing.push(() => db.close());
  return { db, sql: (text) => (text.startsWith("SELECT") ? db.prepare(text).raw().all() : [db.exec(text)]) };
}

const ODD = "it's \\' ? $1 🚌";
const LARGE = 2n ** 53n + 1n;
/** As in docs/outbox.md. */
const UNBLOCK = [
  "DELETE FROM verdict_inbox WHERE finished = 2",
  "UPDATE verdict_inbox_key SET version = version + 9000000000000000000 WHERE version < -4000000000000000000",
  "UPDATE verdict_inbox_parked SET reason = 'unblocked', released = 1 WHERE reason = 'blocked: its handler ended the transaction'",
];

for (const [name, server] of [["PostgreSQL", bankUrl], ["MariaDB", shopUrl], ["SQLite", ""]] as const) {
  describe(`events in ${name}`, LIMIT, () => {
    const inbox = new Inbox("wallet", { retriesMs: 1, outageMs: 2, redriveMs: 3, replayMs: 4 });
    const refused = new Set<string>();
    let [url, handled] = ["", [] as Event[]];
    let main: Connection;

    before(async () => {
      url = server ? await createDatabase(server, "events") : join(servers.folder, "events.db");
      servers.operate(url, "outbox", "init", "--lanes", "3");
      main = await connect(url);
      await main.sql("CREATE TABLE effect (n int, name text)");
    });
    beforeEach(async () => {
      for (const table of ["", "_key", "_parked"]) await main.sql(`DELETE FROM verdict_inbox${table}`);
      await main.sql("DELETE FROM effect");
      refused.clear();
      handled = [];
    });

    const values = async (sql: string) => ((await main.sql(sql)) as unknown[][]).flat().map(String);
    const effects = () => values("SELECT name FROM effect ORDER BY n");
    const handler = (on: Connection) => (_db: unknown, event: Event) => {
      const written = on.sql(`INSERT INTO effect VALUES (${handled.push(event)}, '${event.payload}')`);
      const check = () => {
        if (refused.has(String(event.payload))) throw new Refusal("no\0wallet");
      };
      return written instanceof Promise ? written.then(check) : check();
    };
    const committed = async <T>(on: Connection, work: () => T) => {
      await on.sql("BEGIN");
      const value = await work();
      await on.sql("COMMIT");
      return value;
    };
    const apply = async (order: Order, events: Event[], on = main) => {
      const results = [];
      for (const event of events) results.push(await committed(on, () => inbox.apply(on.db, event, order, handler(on))));
      return results;
    };
    const operate = (command: string, key = "k") => {
      servers.operate(url, "inbox", command, "--consumer", "wallet", "--key", key);
      return committed(main, () => inbox.applyReleased(main.db, handler(main)));
    };
    const numbered = (key: string, ...versions: number[]) => versions.map((version) => eventOf(key, version, `${version}`));

    const [debit, commit] = ["INSERT INTO effect VALUES (0, 'debit')", name === "MariaDB" ? "DROP TABLE IF EXISTS scratch" : "COMMIT"];
    const cases = (["any", "arrival", "version"] as const).flatMap((order) => [[order, false], [order, true]] as const);
    for (const work of [[debit, commit], [debit, commit, "FAIL"], ["ROLLBACK", debit]]) {
      for (const [order, isParked] of cases) {
        test(`a handler that ends the transaction blocks its event: ${work}, ${order}, parked: ${isParked}`, async () => {
          const event = eventOf("k", 1, "whole");
          const deliver = async (handle: (db: unknown, event: Event) => unknown) => {
            await main.sql("UPDATE verdict_inbox_parked SET released = 1");
            await committed(main, async () => {
              await inbox.applyReleased(main.db, handle);
              await inbox.apply(main.db, event, order, handle);
            });
          };
          const query = async () => {
            for (const sql of work) await main.sql(sql);
          };
          refused.add("whole");
          if (isParked) await deliver(handler(main));
          refused.clear();
          for (const what of [/FAIL|ended the transaction/, /is blocked/, /is blocked/]) {
            await assert.rejects(deliver(server ? query : () => main.sql(work.join(";"))), what);
            if (server || (main.db as Database.Database).inTransaction) await main.sql("ROLLBACK");
          }
          for (const sql of UNBLOCK) await main.sql(sql);
          for (let repeat = 0; repeat < 2; repeat++) await deliver(handler(main));
          assert.deepEqual(await effects(), ["debit", "whole"]);
        });
      }
    }

    test("an inbox counts also what is rolled back", async () => {
      const [one, twin] = [new Inbox('a"\\\n'), new Inbox('a"\\\n')];
      const [event, effect] = [eventOf("a"), eventOf("b")];
      await main.sql("BEGIN");
      await one.once(main.db as pg.Client, event);
      await main.sql("ROLLBACK");
      for (const repeated of [0, 3]) {
        await committed(main, () => one.once(main.db as pg.Client, event));
        await committed(main, () => one.newer(main.db, "state", 1));
        await one.beginEffect(main.db, effect);
        assert.deepEqual(one.counts(), { applied: 4, repeated });
      }
      const bad = eventOf("d", undefined, "bad");
      refused.add("bad");
      for (const next of [event, eventOf("c"), bad]) {
        await committed(main, () => twin.apply(main.db, next, "any", handler(main)));
      }
      assert.equal(Inbox.metrics([one, twin]), String.raw`# TYPE verdict_inbox_applied_total counter
verdict_inbox_applied_total{consumer="a\"\\\n"} 5
# TYPE verdict_inbox_repeated_total counter
verdict_inbox_repeated_total{consumer="a\"\\\n"} 4
`);
    });

    test("a writer takes the lanes from the database, and writes only rows that can be read", async () => {
      const add = async (outbox: Outbox, more: object = {}) => {
        const event: NewEvent = { key: "123456789", payload: { id: LARGE }, ...more };
        await main.sql("BEGIN");
        try {
          return await outbox.add(main.db as pg.Client, ODD, event);
        } finally {
          await main.sql("COMMIT");
        }
      };
      for (const lanes of [1, 4]) await assert.rejects(add(new Outbox(lanes)), /has 3 lanes/);
      for (const more of [{ headers: { a: "\udcff" } }, { headers: new Map() }, { key: "\udcff" }, { version: 1.5 }]) {
        await assert.rejects(add(new Outbox(), more), /must be|expected an integer/);
      }
      if (name === "MariaDB") await assert.rejects(add(new Outbox(), { key: "k".repeat(256) }), /more than 255/);
      const accepted = { version: LARGE, xid: eventOf("k").xid, headers: { attempt: 1 } };
      for (const outbox of [new Outbox(), new Outbox(3)]) await add(outbox, accepted);
      // The check value of CRC-32.
      const row = [String(0xcbf43926 % 3), ODD, `{"id":${LARGE}}`, "0"];
      assert.deepEqual(await values(`SELECT lane, topic, payload, version - ${LARGE} FROM verdict_outbox`), [...row, ...row]);
    });

    const skip = !server && "needs a database server";

    test("a writer that may not read the lanes needs their number", { skip }, async () => {
      const user = name === "MariaDB" ? "writer@'127.0.0.1'" : "writer";
      await main.sql(`CREATE USER ${user}`);
      await main.sql(`GRANT INSERT ON verdict_outbox TO ${user}`);
      if (name === "PostgreSQL") await main.sql("GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO writer");
      const writer = await connect(url.replace(/\w+@/, "writer@"));
      const add = (outbox: Outbox) => outbox.add(writer.db as pg.Client, "denied", { key: "123456789", payload: 1 });
      await committed(writer, () => assert.rejects(add(new Outbox()), /grant this user SELECT on verdict_relay/));
      await committed(writer, () => add(new Outbox(3)));
      assert.deepEqual(await values("SELECT lane FROM verdict_outbox WHERE topic = 'denied'"), ["2"]);
    });

    // In PostgreSQL and MySQL, FOR UPDATE needs a privilege to write.
    const keys = "SELECT, INSERT, UPDATE ON verdict_inbox_key";
    const records = "SELECT, INSERT, UPDATE ON verdict_inbox";
    const locks = name === "MariaDB" && MYSQL === "mariadb" ? "SELECT" : "SELECT, UPDATE";
    const roles: [order: Order, grants: string[], missing: RegExp | undefined][] = [
      ["any", ["INSERT ON verdict_inbox"], /SELECT on verdict_inbox, UPDATE on verdict_inbox, SELECT on verdict_inbox_parked$/],
      ["any", ["SELECT, INSERT ON verdict_inbox", "SELECT ON verdict_inbox_parked"], /user UPDATE on verdict_inbox$/],
      ["any", ["SELECT, INSERT, UPDATE ON verdict_inbox"], /user SELECT on verdict_inbox_parked$/],
      ["arrival", ["INSERT ON verdict_inbox", keys, `${locks} ON verdict_inbox_parked`], /user SELECT on verdict_inbox, UPDATE on verdict_inbox$/],
      name === "MariaDB"
        ? ["version", [keys, records, "SELECT, INSERT, DELETE ON verdict_inbox_parked"], /user UPDATE on verdict_inbox_parked$/]
        : ["version", [keys, records, "SELECT, INSERT, UPDATE, DELETE ON verdict_inbox_parked"], undefined],
    ];
    for (const [index, [order, grants, missing]] of roles.entries()) {
      test(`a consumer needs the privileges for its marks: ${order}, ${grants.join("; ")}`, { skip }, async () => {
        const role = `consumer${index}`;
        const user = name === "MariaDB" ? `${role}@'127.0.0.1'` : role;
        await main.sql(`CREATE USER ${user}`);
        for (const grant of [...grants, "INSERT ON effect"]) await main.sql(`GRANT ${grant} TO ${user}`);
        const [own, on] = [new Inbox(`${role} of ${name}`), await connect(url.replace(/\w+@/, `${role}@`))];
        const [second, first] = numbered("k", 2, 1) as [Event, Event];
        const deliver = async () => {
          for (const event of [second, first]) await own.apply(on.db, event, order, handler(on));
        };
        await on.sql("BEGIN");
        await (missing ? assert.rejects(deliver(), missing) : deliver());
        await on.sql(missing ? "ROLLBACK" : "COMMIT");
        assert.deepEqual(await effects(), missing ? [] : ["1", "2"]);
      });
    }

    test("by version: early events wait, and come back as they were", async () => {
      const [first, second, third] = numbered(ODD, 1, 2, 3) as [Event, Event, Event];
      const results = await apply("version", [third, third, second, first, second, eventOf(ODD)]);
      assert.deepEqual(results, ["parked", "before", "parked", "now", "before", "parked"]);
      assert.deepEqual(handled, [first, second, third]);
      assert.match(servers.operate(url, "inbox", "parked"), /the message has no version of 1 or more/);
    });

    test("by version: a refusal among the parked holds the key until a redrive, a gap until a skip", async () => {
      refused.add("2");
      await apply("version", numbered(ODD, 5, 3, 2, 1));
      assert.deepEqual([await operate("redrive", ODD), await effects()], [0, ["1"]]);
      refused.clear();
      assert.equal(await committed(main, () => inbox.applyReleased(main.db, handler(main))), 0);
      assert.deepEqual([await operate("redrive", ODD), await operate("skip", ODD)], [2, 1]);
      assert.deepEqual([await effects(), await values("SELECT id FROM verdict_inbox_parked")], [["1", "2", "3", "5"], []]);
    });

    /** One each second. */
    const writtenFrom = (second: number, ...versions: number[]) =>
      versions.map((version, index) => eventOf("k", version, `${version}`, (second + index) * 1000));
    const times = (count: number, result: string) => Array<string>(count).fill(result);

    // At 98 the new primary's clock is behind.
    for (const restoredAt of [200, 98]) {
      test(`new events of a producer that was restored at ${restoredAt} are parked until a redrive`, async () => {
        const old = [...writtenFrom(1, 1, 2), ...writtenFrom(102, 3, 4)];
        const all = [...old, ...writtenFrom(restoredAt, 3, 4, 5)];
        assert.deepEqual(await apply("version", [...all, ...all]), [...times(4, "now"), ...times(3, "parked"), ...times(7, "before")]);
        assert.match(servers.operate(url, "inbox", "parked"), /the producer went back/);
        assert.equal(await operate("redrive"), 3);
        assert.deepEqual([await apply("version", all), handled], [times(7, "before"), all]);
      });
    }

    test("events without version records stay repeats, and hide no new event", async () => {
      // The transaction of version 4 began before that of version 2.
      const old = [...writtenFrom(3, 1, 2), ...writtenFrom(1, 3, 4)];
      const added = writtenFrom(1000, 2, 3);
      // This leaves no version record, as release 0.1.5 did.
      await committed(main, () => inbox.newer(main.db, "k", 2));
      assert.deepEqual(await apply("version", old), ["before", "before", "now", "now"]);
      assert.equal(await inbox.clean(main.db), 1);
      assert.deepEqual(await apply("version", [...old, ...added, ...old]), [...times(4, "before"), "parked", "parked", ...times(4, "before")]);
      assert.equal(await operate("skip"), 1);
      assert.deepEqual(await apply("version", [...old, ...added]), times(6, "before"));
    });

    test("of two early events with one version, none is lost", async () => {
      const events = writtenFrom(1, 1, 2, 2, 3);
      await apply("version", events.slice(1));
      // As release 0.1.5 has parked them.
      await main.sql("UPDATE verdict_inbox_parked SET reason = 'early'");
      await apply("version", events.slice(0, 1));
      assert.deepEqual(handled, events.slice(0, 2));
      await operate("redrive");
      assert.deepEqual(handled, events);
    });

    test("the state that was written last wins", async () => {
      const [one, two, three, four] = writtenFrom(100, 1, 2, 3, 4) as [Event, Event, Event, Event];
      const added = writtenFrom(110, 3, 4, 5);
      const applied = [];
      for (const event of [one, three, two, four, ...added.slice(0, 1), three, four, ...added]) {
        if (await committed(main, () => inbox.newerEvent(main.db, event))) applied.push(event);
      }
      assert.deepEqual(applied, [one, three, four, ...added]);
    });

    test("all SDKs write the same version record", async () => {
      const headers = { ...messageOf("trip 7", 1).headers, "verdict-id": "00000000-0000-0000-0000-000000000000" };
      await apply("version", [Event.read(headers, "")]);
      assert.deepEqual(await values("SELECT id FROM verdict_inbox"), ["043dcc104586063800000000000000112c93"]);
    });

    test("a refusal holds back its key in the order of arrival, and nothing in any order", async () => {
      refused.add("1");
      assert.deepEqual(await apply("arrival", [...numbered("k", 1, 3, 2), ...numbered("K", 4)]), ["parked", "parked", "parked", "now"]);
      assert.deepEqual(await apply("any", numbered("m", 1, 5)), ["parked", "now"]);
      refused.clear();
      assert.deepEqual([await operate("skip"), await operate("redrive", "m")], [2, 1]);
      assert.deepEqual(await effects(), ["4", "5", "3", "2", "1"]);
    });

    test("two consumers apply shuffled and doubled events once and in order", { skip }, async () => {
      const events = numbered("k", 4, 8, 1, 6, 2, 9, 5, 3, 7);
      const other = await connect(url);
      await Promise.all([apply("version", events), apply("version", [...events].reverse(), other)]);
      assert.equal((await effects()).join(""), "123456789");
    });

    test("apply records nothing outside a transaction", async () => {
      await assert.rejects(async () => inbox.apply(main.db, eventOf("k"), "any", handler(main)), /no open transaction/);
      assert.deepEqual(await values("SELECT id FROM verdict_inbox"), []);
    });

    test("versions and offsets are exact", async () => {
      const { db } = main;
      for (const [version, isNew] of [[0, true], [LARGE - 1n, true], [LARGE, true], [LARGE, false], [5, false]] as const) {
        assert.equal(await committed(main, () => inbox.newer(db, "k", version)), isNew);
      }
      assert.deepEqual(await apply("version", [2n, 1n].map((n) => eventOf("k", LARGE + n, `${n}`))), ["parked", "now"]);
      assert.deepEqual([await effects(), await inbox.position(db, "log")], [["1", "2"], 0n]);
      for (const [from, to, moves] of [[0, 7, true], [0, 8, false], [7, LARGE, true], [LARGE - 1n, 9, false]] as const) {
        assert.equal(await committed(main, () => inbox.advance(db, "log", from, to)), moves);
      }
      assert.equal(await inbox.position(db, "log"), LARGE);
      await assert.rejects(async () => inbox.advance(db, "log", 0, 2 ** 53), RangeError);
    });

    test("clean-up goes by the newest event, and keeps parked events and unfinished effects", async () => {
      const { db } = main;
      const at = (timeMs: number) => eventOf("k", 1, `${timeMs}`, timeMs);
      const [effect, events] = [at(1), [2, 89, 90, 100].map(at)];
      refused.add("2");
      assert.equal(await inbox.beginEffect(db, effect), "new");
      await apply("any", events);
      assert.equal(await inbox.clean(db), 1);
      assert.deepEqual(await apply("any", events), ["before", "now", "before", "before"]);
      assert.equal(await inbox.beginEffect(db, effect), "interrupted");
      await inbox.finishEffect(db, effect);
      assert.equal(await inbox.beginEffect(db, effect), "finished");
      assert.throws(() => new Inbox("wallet").clean(db), /needs a window/);
    });
  });
}
