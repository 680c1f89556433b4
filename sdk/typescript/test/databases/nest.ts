/** An application of NestJS with injected repositories in two databases. */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, describe, test } from "node:test";
import { Controller, Inject, Injectable, Module, type OnModuleInit, Param, Post, Res } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { InjectRepository, TypeOrmModule, getDataSourceToken } from "@nestjs/typeorm";
import type { Response } from "express";
import { EntitySchema, type Repository } from "typeorm";
import { Aborted, Client, currentTransaction, transactionFetch, transactionMiddleware } from "verdict-client";
import { type Propagation, TransactionInterceptor, Transactional, type TransactionalOptions, VerdictModule } from "verdict-client/nestjs";
import { skipTransactions } from "verdict-client/testing";
import { execute } from "../servers.js";
import { asService } from "./serving.js";
import { LIMIT, bankUrl, client, column, shopUrl } from "./shared.js";

interface Note {
  name: string;
}

await execute(bankUrl, "CREATE TABLE note (name varchar(50) PRIMARY KEY, late int DEFAULT NULL UNIQUE DEFERRABLE INITIALLY DEFERRED)");
await execute(shopUrl, "CREATE TABLE note (name varchar(50) PRIMARY KEY)");
const schema = new EntitySchema<Note>({ name: "note", columns: { name: { type: String, primary: true } } });
const fail = () => Promise.reject(new Error("changed its mind"));

/** In how many databases the note is. */
async function copies(name: string): Promise<number> {
  const found = await Promise.all([bankUrl, shopUrl].map((each) => column(each, `SELECT name FROM note WHERE name = '${name}'`)));
  return found.flat().length;
}

@Injectable()
class Notes implements OnModuleInit {
  @InjectRepository(schema) readonly bank!: Repository<Note>;
  @InjectRepository(schema, "shop") readonly shop!: Repository<Note>;

  async write(name: string): Promise<void> {
    await Promise.all([this.bank.save({ name }), this.shop.save({ name })]);
  }

  @Transactional()
  async writeAnd(name: string, then: () => Promise<unknown>): Promise<string> {
    await this.write(name);
    await then();
    return name;
  }

  async onModuleInit(): Promise<void> {
    await this.writeAnd("at the start", fail).catch((error: Error) => assert.match(error.message, /changed/));
  }
}

@Controller()
class NotesController {
  @Inject(Notes) private readonly notes!: Notes;

  @Post("plain/:name")
  async plain(@Param("name") name: string): Promise<Note> {
    await this.notes.write(name);
    if (name.startsWith("bad")) await this.notes.bank.query("INSERT INTO note VALUES ('one', 1), ('other', 1)");
    return { name };
  }

  @Transactional({ propagation: "NOT_SUPPORTED" })
  @Post("exempt")
  async exempt(@Res() response: Response): Promise<void> {
    response.json({ isInTransaction: currentTransaction() !== undefined });
  }

  @Post("early")
  early(@Res() response: Response): void {
    response.end();
  }
}

@Module({
  imports: [
    TypeOrmModule.forRoot({ type: "postgres", url: bankUrl, entities: [schema] }),
    TypeOrmModule.forRoot({ name: "shop", type: "mariadb", url: shopUrl, entities: [schema] }),
    TypeOrmModule.forFeature([schema]),
    TypeOrmModule.forFeature([schema], "shop"),
    VerdictModule.forRoot({ client, join: { bank: getDataSourceToken(), shop: getDataSourceToken("shop") } }),
  ],
  providers: [Notes],
  controllers: [NotesController],
})
class Application {}

function callWith<T>(options: TransactionalOptions, work: () => Promise<T>): Promise<T> {
  class Service {
    @Transactional(options)
    run(): Promise<T> {
      return work();
    }
  }
  return new Service().run();
}

const app = await NestFactory.create(Application, { logger: false, abortOnError: false, forceCloseConnections: true });
app.use(transactionMiddleware(client)).useGlobalInterceptors(new TransactionInterceptor(app.get(Client)));
await app.listen(0, "127.0.0.1");
const [notes, url] = [app.get(Notes), await app.getUrl()];

describe("NestJS", LIMIT, () => {
  after(() => app.close());
  const post = (path: string) => transactionFetch()(`${url}/${path}`, { method: "POST" });

  test("injected repositories commit together or not at all, from the start of the application", async () => {
    const name = randomUUID();
    await assert.rejects(notes.writeAnd(name, fail), /changed/);
    assert.deepEqual([await copies(name), await copies("at the start")], [0, 0]);
    assert.equal(await notes.writeAnd(name, async () => assert.equal(await copies(name), 0)), name);
    assert.equal(await copies(name), 2);
  });

  test("injected repositories work within a transaction of TypeORM", async () => {
    const name = randomUUID();
    await callWith({}, () => notes.bank.manager.transaction(() => notes.shop.manager.transaction(() => notes.write(name))));
    assert.equal(await copies(name), 2);
  });

  test("the error of an inner method aborts, even if it is caught", async () => {
    const name = randomUUID();
    await assert.rejects(notes.writeAnd(name, () => notes.writeAnd(randomUUID(), fail).catch(() => undefined)), Aborted);
    assert.equal(await copies(name), 0);
  });

  /** The copies that stay if a caller's transaction aborts, and those that stay if the method itself fails outside of one. */
  const EXPECTED: Record<Propagation, (number | "refused")[]> = {
    REQUIRED: [0, 0], REQUIRES_NEW: [2, 0], MANDATORY: [0, "refused"], SUPPORTS: [0, 2], NOT_SUPPORTED: [2, 2], NEVER: ["refused", 2],
  };
  for (const [propagation, [inside, outside]] of Object.entries(EXPECTED) as [Propagation, unknown[]][]) {
    test(`the propagation ${propagation} holds in a method, in a called service and outside`, async () => {
      const observe = async (run: (write: () => Promise<void>) => Promise<unknown>) => {
        const name = randomUUID();
        const text = await run(() => notes.write(name)).catch(String);
        return String(text).includes(`propagation ${propagation}`) ? "refused" : copies(name);
      };
      assert.deepEqual([
        await observe((write) => callWith({}, () => callWith({ propagation }, write).then(fail))),
        await observe((write) => client.atomic(() => asService(() => callWith({ propagation }, write)).then(fail))),
        await observe((write) => callWith({ propagation }, () => write().then(fail))),
      ], [inside, inside, outside]);
    });
  }

  test("a method repeats after a conflict only with attempts", async () => {
    let runs = 0;
    const work = async () => {
      runs += 1;
      await notes.bank.query("DO 'BEGIN RAISE serialization_failure; END'");
    };
    await assert.rejects(callWith({}, work));
    await assert.rejects(callWith({ attempts: 3 }, () => callWith({ attempts: 5 }, work)));
    assert.equal(runs, 1 + 3);
  });

  test("a method sets the isolation level", async () => {
    const rows = await callWith({ isolationLevel: "SERIALIZABLE" }, () => notes.bank.query("SHOW transaction_isolation"));
    assert.deepEqual(rows, [{ transaction_isolation: "serializable" }]);
  });

  test("wrong options are refused where the class is defined", () => {
    assert.throws(() => Transactional({ propagation: "NESTED" as never }), /library's own transaction/);
    assert.throws(() => Transactional({ isolationLevel: "strict" as never }), /must be one of/);
    assert.throws(() => Transactional({ readOnly: true } as never), /no option readOnly/);
  });

  test("the interceptor replies after the commit, and joins a caller", async () => {
    const [good, bad, called] = [randomUUID(), `bad${randomUUID()}`, randomUUID()];
    assert.deepEqual(await (await post(`plain/${good}`)).json(), { name: good });
    assert.equal((await post(`plain/${bad}`)).status, 500);
    await assert.rejects(client.atomic(async () => {
      assert.equal((await post(`plain/${called}`)).status, 201);
      await fail();
    }), /changed/);
    assert.deepEqual([await copies(good), await copies(bad), await copies(called)], [2, 0, 0]);
  });

  test("the interceptor refuses a handler that replies by itself, unless that has a propagation", async () => {
    assert.equal((await post("early")).status, 500);
    assert.deepEqual(await (await post("exempt")).json(), { isInTransaction: false });
  });

  test("skipTransactions does not affect a running application", async (context) => {
    context.after(skipTransactions());
    assert.notEqual(await callWith({}, async () => currentTransaction()), undefined);
  });

  test("after the application's end, a method is refused, and a passed client stays open", async () => {
    await app.close();
    await assert.rejects(callWith({}, async () => undefined), /VerdictModule.forRoot/);
    assert.equal((await client.run(() => undefined)).committed, true);
  });

  test("with skipTransactions, a unit test needs no application", async () => {
    await app.close();
    const restore = skipTransactions();
    assert.equal(await callWith({}, () => callWith({ propagation: "MANDATORY" }, async () => currentTransaction() ?? "plain")), "plain");
    await assert.rejects(callWith({}, fail), /changed/);
    restore();
    await assert.rejects(callWith({}, async () => undefined), /skipTransactions/);
  });
});
