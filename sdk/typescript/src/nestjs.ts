/** Transactions in an application of NestJS. */

export { TransactionInterceptor } from "./services/nest/interceptor.js";
export { VerdictModule } from "./services/nest/module.js";
export type { VerdictModuleOptions } from "./services/nest/module.js";
export { Transactional } from "./services/nest/transactional.js";
export type { Propagation, TransactionalDecorator, TransactionalOptions } from "./services/nest/transactional.js";
