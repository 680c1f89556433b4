/** The module that gives `@Transactional()` its client, and makes the application's database clients join. */

import type { DynamicModule, FactoryProvider, InjectionToken, ModuleMetadata } from "@nestjs/common";
import { Client } from "../../client/client.js";
import { checkOptions } from "../../core/options.js";
import { joinTransactions } from "../../db/resources/orm-joining.js";
import { provideClient } from "./transactional.js";

export interface VerdictModuleOptions {
  /** By the name of a resource, the token of a provider that `joinTransactions` accepts. */
  join?: Record<string, InjectionToken>;
  /** The modules that export these providers, unless they are global. */
  imports?: ModuleMetadata["imports"];
  /** A client, or its factory. By default, the module makes one from the environment. It closes all but a client that you pass. */
  client?: Client | Pick<FactoryProvider<Client>, "useFactory" | "inject">;
}

const SETUP = Symbol("the setup of Verdict");

/** A global module, which exports the `Client`. */
export class VerdictModule {
  static forRoot(options: VerdictModuleOptions = {}): DynamicModule {
    checkOptions(options, ["join", "imports", "client"]);
    const { join = {}, imports = [], client: source = { useFactory: () => new Client() } } = options;
    const isOwnClient = !(source instanceof Client);

    // A factory, because all factories end before the first `onModuleInit`, which may already begin a transaction.
    async function setUp(client: Client, ...databases: object[]) {
      await Promise.all(Object.keys(join).map((resource, index) => joinTransactions(client, resource, databases[index]!)));
      const withdrawClient = provideClient(client);
      let isRunning = true;
      return {
        async onApplicationShutdown(): Promise<void> {
          if (!isRunning) return;
          isRunning = false;
          withdrawClient();
          if (isOwnClient) await client.close();
        },
      };
    }

    return {
      module: VerdictModule,
      global: true,
      imports,
      providers: [
        { provide: Client, ...(source instanceof Client ? { useFactory: () => source } : source) },
        { provide: SETUP, useFactory: setUp, inject: [Client, ...Object.values(join)] },
      ],
      exports: [Client],
    };
  }
}
