/** Client of the Verdict transaction manager: a transaction over several databases and services commits in all, or in none. */

export { Aborted } from "./transaction/aborted.js";
export type { BranchStatus, Decision, Outcome, Reason, Settlement, State, Status } from "./rpc/api.js";
export { BranchTable, Refusal } from "./participant/branch-table.js";
export type { BranchHandler, HandlerResult, StepCall, StepHandler } from "./participant/branch-table.js";
export { Refused, Unknown } from "./rpc/call.js";
export type { ConnectionOptions, RefusalCode } from "./rpc/call.js";
export type { Tls } from "./rpc/tls.js";
export { Client } from "./client/client.js";
export { Existing } from "./transaction/existing.js";
export type { AtomicOptions, ListFilter, RetryOptions, Session } from "./client/client.js";
export { InvalidContext, TransactionContext, currentTransaction } from "./services/context.js";
export { transactionClientInterceptor, transactionServerInterceptor } from "./services/grpc.js";
export { transactionFetch, transactionHook, transactionMiddleware } from "./services/http.js";
export { CallFailed } from "./services/outgoing.js";
export type { HeaderSource, TransactionScope } from "./services/context.js";
export { HeuristicOutcome } from "./transaction/doubtful-ends.js";
export type {
  AnyDatabase, AsyncDatabase, Driver, DrizzleTransaction, KnexTransaction, MysqlConnection, OrmTransaction, Returned, SqlResult,
  SqlValue,
} from "./db/driver.js";
export { Event, Outbox } from "./events/events.js";
export type { NewEvent } from "./events/events.js";
export { ExternalStep } from "./participant/external-step.js";
export type { ExternalHandler, ExternalOptions } from "./participant/external-step.js";
export { Inbox } from "./events/inbox.js";
export type { Effect, EventHandler, InboxCounts, InboxWindow } from "./events/inbox.js";
export type { Applied } from "./events/inbox-order.js";
export type { Order } from "./events/inbox-tables.js";
export type { IsolationLevel } from "./guards/modes.js";
export type { MysqlPool, MysqlPoolConnection, PostgresPool } from "./db/lease.js";
export type { SagaMessage } from "./saga/message.js";
export { MysqlResource } from "./db/resources/mysql.js";
export type { MysqlSession } from "./db/resources/mysql.js";
export { joinTransactions } from "./db/resources/orm-joining.js";
export { DoNotRetry } from "./participant/parking.js";
export { Participants } from "./participant/participant.js";
export type * from "./participant/calls.js";
export type * from "./participant/participant.js";
export { PostgresResource } from "./db/resources/postgres.js";
export type { Pool, PoolConnection, QueryResult, Queryable } from "./db/postgres-types.js";
export type { PostgresSession } from "./db/resources/postgres.js";
export { PrismaResource } from "./db/resources/prisma.js";
export type { PrismaOptions } from "./db/resources/prisma.js";
export { instrumentPrisma } from "./adapters/prisma.js";
export type { Saga, SagaOptions, StepOptions } from "./saga/saga.js";
export type { CallDetails, SagaHandle, StepDetails, WaitOptions } from "./saga/saga-handle.js";
export { SequelizeResource } from "./db/resources/sequelize.js";
export type { SequelizeOptions } from "./adapters/sequelize.js";
export type { SqliteDatabase, SqliteStatement } from "./db/driver.js";
export { TypeOrmResource } from "./db/resources/typeorm.js";
export type { TypeOrmOptions } from "./adapters/typeorm.js";
export type { Gap, Mark, Step, Transition, Watch, WatchEvent, WatchQuery } from "./client/watch.js";
export type { LocalBranch, LocalVote, Transaction, TransactionOptions } from "./transaction/transaction.js";
