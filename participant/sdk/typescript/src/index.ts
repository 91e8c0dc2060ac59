export type { BarrierOptions, ConsumerOptions, Phase, Step, StepDefinition, SynodOptions } from './client.ts';
export { Synod } from './client.ts';
export {
  AbortedError,
  BarrierError,
  DeadlineExceededError,
  InDoubtError,
  PermanentError,
  RetryableError,
  SynodError,
  UsageError,
} from './errors.ts';
export type { PublishOptions } from './publish.ts';
export type { Json } from './scope.ts';
export type { Call, CallResponse, Transaction, TransactionOptions } from './transaction.ts';
export type { Message, StepContext, Workers } from './workers.ts';
