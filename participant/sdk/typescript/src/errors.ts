/** The base of this package's errors. */
export class SynodError extends Error {
  override name = this.constructor.name;
  /** The HTTP status with which to report it. */
  status = 500;
  /** With `statusCode`, this is the convention of the package `http-errors`, by which frameworks recognize a status. */
  readonly expose = true;

  get statusCode(): number {
    return this.status;
  }

  set statusCode(status: number) {
    this.status = status;
  }
}

/** The transaction, call or request has failed, and its enlisted writes are undone. */
export class AbortedError extends SynodError {}

/**
 * The cause is a conflict or an outage, so a new transaction may succeed. Throw it in a consumer, or make it the `cause` of
 * another error, to retry the message without spending an attempt.
 */
export class RetryableError extends AbortedError {
  override status = 503;
  /** Set if Synod has aborted the transaction to resolve a deadlock, or because a pool's queue was too long. */
  reason?: 'deadlock' | 'overload';
}

/** The work outlasted its deadline. */
export class DeadlineExceededError extends AbortedError {
  override status = 504;
}

/** A job was rejected, because its handler is still running past its timeout. Only `onError` gets this. */
export class HungHandlerError extends DeadlineExceededError {}

/**
 * The transaction used a database in two branches, and one of them could have missed the other's writes. This is a mistake
 * in the program, and the message names both routes and the remedies. No retry helps, and the transaction cannot commit
 * even if the error is caught or the call is discarded.
 */
export class OverlapError extends AbortedError {}

const barrierReasons = ['cancelled', 'confirmed', 'not_tried', 'mismatch', 'expired'] as const;

/** A barrier rejected a request. */
export class BarrierError extends AbortedError {
  readonly reason: (typeof barrierReasons)[number];

  constructor(message: string, reason: BarrierError['reason']) {
    super(message);
    this.reason = reason;
  }
}

/** The transaction may have committed. Pass `gtid` to `Synod.resolve` before repeating the work. */
export class InDoubtError extends SynodError {
  /** A barrier's local transaction has none. Repeat its request instead, which is safe. */
  readonly gtid: string | undefined;

  constructor(gtid: string | undefined, cause: unknown) {
    super(`${gtid ?? 'the handler'} may have committed: ${cause}`, { cause });
    this.gtid = gtid;
  }
}

/** The application did something that could break atomicity. */
export class UsageError extends SynodError {}

/** Throw this in a consumer, confirm or cancel to make its message a dead letter at once. */
export class PermanentError extends Error {
  override name = 'PermanentError';
}

/** No reply arrived, so the request may or may not have been processed. */
export class AgentLostError extends RetryableError {}

export interface Failure {
  error: 'retry' | 'failed' | 'in_doubt';
  status: number;
  message: string;
  reason?: string;
}

/**
 * Converts an error reply. The senders of `end` and `barrier` handle `in_doubt` themselves. For every other request, it
 * means that the request can be repeated.
 */
export function fromReply({ error, status, message, reason }: Failure, cause?: unknown): AbortedError {
  const rejection = barrierReasons.find((known) => known === reason);
  const options = cause === undefined ? {} : { cause };
  let converted: AbortedError;
  if (rejection) converted = new BarrierError(message, rejection);
  else if (reason === 'overlap') converted = new OverlapError(message, options);
  else if (error !== 'failed') converted = new RetryableError(message, options);
  else if (reason === 'deadline') converted = new DeadlineExceededError(message, options);
  else converted = new AbortedError(message, options);
  converted.status = status;
  const isContention = reason === 'deadlock' || reason === 'overload';
  if (converted instanceof RetryableError && isContention) converted.reason = reason;
  return converted;
}

/** Converts the reply that a barrier's local transaction is in doubt. */
export function inDoubtFromReply({ status, message }: Failure): InDoubtError {
  return Object.assign(new InDoubtError(undefined, message), { status });
}

/** Returns the error for a handler that has tried what only a global transaction can do. */
export function notInTransaction(action: string): UsageError {
  return new UsageError(
    `a plain consumer or a barrier is not part of a global transaction, and cannot ${action}; ` +
      'declare the consumer with `transactional: true`',
  );
}

/** Returns the name of a value's class, for an error message. */
export function nameOf(value: unknown): string {
  if (value === null || value === undefined) return String(value);
  // The name of a class may be minified, as Prisma's is.
  return Object(value)[Symbol.toStringTag] ?? value.constructor?.name ?? 'object';
}

/** Whether proxies commonly send a request again after this status. */
export function isRepeatedByProxies(status: number): boolean {
  return status >= 502 && status <= 504;
}

/** Limits the search through an error's causes, which may form a cycle. */
export const maxCauseDepth = 16;

/** Returns the error if it is Synod's, or else the first such cause. A wrapper with its own status ends the search. */
export function findSynodError(error: unknown): SynodError | undefined {
  let cause = error as DriverError | undefined;
  for (let depth = 0; cause && depth < maxCauseDepth; depth++, cause = causeOf(cause)) {
    if (cause instanceof SynodError) return cause;
    if (ownStatus(cause)) break;
  }
  return undefined;
}

/** For a framework's error hook: gives an error the status of the Synod error that it wraps, if any, and returns it. */
export function inheritStatus(error: unknown): unknown {
  const cause = findSynodError(error);
  if (!cause || cause === error || cause.status === 500) return error;
  for (const name of ['status', 'statusCode', 'expose'] as const)
    Reflect.set(Object(error), name, cause[name]);
  return error;
}

/** Returns the status with which frameworks report an error, or `NaN`. */
export function statusOf(error: unknown): number {
  return ownStatus(findSynodError(error) ?? error);
}

function ownStatus(error: unknown): number {
  return Number(Object(error).status ?? Object(error).statusCode);
}

/** Changes the status of an error that follows a step, so that no proxy runs the step again. */
export function afterStep(error: unknown): unknown {
  if (!isRepeatedByProxies(statusOf(error))) return error;
  // An error of axios, for example, has its callee's status.
  if (!(error instanceof SynodError))
    return new AbortedError(`aborted after a step: ${error}`, { cause: error });
  error.status = 500;
  return error;
}

/** The fields of drivers' errors that matter here. */
export interface DriverError {
  name?: string;
  message?: string;
  code?: unknown;
  cause?: DriverError;
  severity?: string;
  sqlState?: string;
  errno?: number;
  originalCode?: string;
  meta?: { driverAdapterError?: DriverError };
  driverError?: DriverError;
  original?: DriverError;
  errors?: DriverError[];
  /** The part of pg's error that quotes a row's values. */
  detail?: string;
  table?: unknown;
  /** Prisma reports an object. */
  constraint?: string | { index?: string };
}

/** Returns the error that Prisma, TypeORM, Sequelize or other code has wrapped. */
export function causeOf(error: DriverError): DriverError | undefined {
  const wrapped = error.meta?.driverAdapterError ?? error.driverError ?? error.original ?? error.cause;
  return wrapped ?? (error.name === 'AggregateError' ? error.errors?.[0] : undefined);
}
