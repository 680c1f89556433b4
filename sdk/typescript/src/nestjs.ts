/** Transactions in an application of NestJS. */

export { TransactionInterceptor } from "./nest/interceptor.js";
export { VerdictModule } from "./nest/module.js";
export type { VerdictModuleOptions } from "./nest/module.js";
export { Transactional } from "./nest/transactional.js";
export type { Propagation, TransactionalDecorator, TransactionalOptions } from "./nest/transactional.js";
