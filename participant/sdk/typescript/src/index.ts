// For applications.

export { outside } from './ambient.ts';
export type {
  BarrierOptions,
  ConsumerOptions,
  MessageConsumerOptions,
  Phase,
  Step,
  StepDefinition,
  SynodOptions,
} from './client.ts';
export { Synod } from './client.ts';
export { declareLocalDatabase } from './connections.ts';
export type { DatabaseOptions, Enlistable } from './database.ts';
export {
  AbortedError,
  BarrierError,
  DeadlineExceededError,
  InDoubtError,
  OverlapError,
  PermanentError,
  RetryableError,
  SynodError,
  UsageError,
} from './errors.ts';
export type { Committed, TransactionOptions } from './initiator.ts';
export type { Json } from './json.ts';
export type { OutgoingMessage, PublishManyOptions, PublishOptions } from './publish.ts';
export type { Scope } from './scope.ts';
export type { JoinOptions } from './server.ts';
export type { Outcome, Transaction } from './transaction.ts';
export type { Message, StepContext, Workers } from './workers.ts';

// For the integration of a database library.

export { withoutScope } from './ambient.ts';
export { batchKey } from './branch.ts';
export { claimConnection } from './connections.ts';
export type { Branch, BranchConnection, Driver, Engine, Guard } from './database.ts';
export { registerLibrary, registerPool, unsupportedError } from './database.ts';
export { guardDriver } from './driver-guards.ts';
export { expectTransaction } from './expected-transactions.ts';
export type { LocalTransaction } from './local-transactions.ts';
export { inLocalTransaction, markLocalTransaction, registerTransactionCheck } from './local-transactions.ts';
export { originalMethod } from './patching.ts';
export { publishStatement, publishWith } from './publish.ts';
export { isMock, isTestTransaction, reportStatement } from './stand-in.ts';

// For the integration of a server framework, with `Synod.serve`.

export { findSynodError, inheritStatus } from './errors.ts';
export { deferAfterCallbacks, nextRoute } from './next.ts';
export { concealError } from './public-errors.ts';
export type { CallHandler, CallResult, IncomingCall, MiddlewareOptions } from './server.ts';
export { contextHeader, expectJoin, joinMatcher, problemDetail, unjoinedError } from './server.ts';

// For the integration of an HTTP or RPC client, with `Transaction.call`.

export { votesHeader } from './fetch.ts';
export type { Call, CallResponse } from './transaction.ts';
