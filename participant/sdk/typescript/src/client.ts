import { Agent, type AgentOptions } from './agent.ts';
import { ambient, findMisuse, outside } from './ambient.ts';
import type { DatabaseOptions } from './database.ts';
import { guardInstalledDrivers } from './driver-guards.ts';
import { chooseError } from './ending.ts';
import { type Failure, fromReply, inDoubtFromReply, notInTransaction, UsageError } from './errors.ts';
import { addClient, closeHints } from './hints.ts';
import { waitForHooks } from './hooks.ts';
import { RunningHandlers } from './hung-handlers.ts';
import {
  type Committed,
  resolve,
  type TransactionOptions,
  transact,
  type Work,
  wholeMs,
} from './initiator.ts';
import { type Json, toJson } from './json.ts';
import { guardInstalledLibraries } from './library-guards.ts';
import { checkNoLocalTransaction } from './local-transactions.ts';
import { setDefaultLog } from './public-errors.ts';
import { ownSavepoints } from './savepoints.ts';
import { type Opening, Scope, ScopeState, stateOf } from './scope.ts';
import { type CallHandler, type CallResult, type IncomingCall, serve } from './server.ts';
import type { Transaction } from './transaction.ts';
import { type Message, type StepContext, type Subscription, startWorkers, type Workers } from './workers.ts';

/** The agent may wait for a concurrent request to the same step. */
const barrierTimeoutMs = 20_000;

export type SynodOptions = AgentOptions;
export type Phase = 'try' | 'confirm' | 'cancel';

export interface ConsumerOptions extends DatabaseOptions {
  /** The number of handlers that run at once in this process. Defaults to 4. A consumer's pool needs one connection more. */
  concurrency?: number;
  /** How long a handler may run before it fails and is repeated. Defaults to 20 s, or 45 s for a confirm or cancel. */
  timeoutMs?: number;
}

export interface MessageConsumerOptions extends ConsumerOptions {
  /**
   * Makes the handler the initiator of a global transaction, so that it can make calls, run steps and take locks, and need
   * not enlist a database. The message takes effect exactly once in all services. `timeoutMs` is that transaction's
   * deadline, and at most 300 s.
   */
  transactional?: boolean;
}

/** Its input and output are stored as JSON. Confirm and cancel must be idempotent, and are retried without limit. */
export interface StepDefinition<Input, Output> extends ConsumerOptions {
  try(input: Input, step: StepContext): Output | PromiseLike<Output>;
  /** Runs after the commit. A saga step has none. */
  confirm?(input: Input, output: Output, step: StepContext): unknown;
  /** Must also succeed if the try had no effect. */
  cancel(input: Input, step: StepContext): unknown;
}

/** Runs the try for a transaction, but `outside` its branches. If it fails, the transaction cannot commit. */
export type Step<Input, Output> = (txn: Transaction, input: Input) => Promise<Output>;

export interface BarrierOptions extends DatabaseOptions {
  /** The step's id, from its caller. */
  id: string;
  phase: Phase;
  /** Everything else that the handler takes from the request. A duplicate must have the same. */
  input: Json;
  /** How long the handler may run. Defaults to 20 s. */
  timeoutMs?: number;
}

const internals = new WeakMap<Synod, { agent: Agent; subscriptions: Subscription[] }>();

/** For the test mode, which runs a client's handlers itself. */
export function internalsOf(synod: Synod): { agent: Agent; subscriptions: Subscription[] } {
  const found = internals.get(synod);
  if (!found) throw new UsageError('expected the `Synod` on which the handlers are defined');
  return found;
}

/** A service's connection to its agent. One per process is enough. */
export class Synod {
  readonly #agent: Agent;
  readonly #subscriptions: Subscription[] = [];
  #hasStartedWorkers = false;

  constructor(options: SynodOptions = {}) {
    this.#agent = new Agent(options);
    addClient(this.#agent);
    guardInstalledDrivers();
    guardInstalledLibraries();
    if (options.onError) setDefaultLog(this.#agent.onError);
    internals.set(this, { agent: this.#agent, subscriptions: this.#subscriptions });
  }

  /**
   * Runs `work` once in a global transaction, and commits it. The transaction aborts if `work` throws. A caller that
   * stops waiting, as with `Promise.race`, does not stop the commit; keep `txn`, and read its `outcome`.
   *
   * Inside another transaction or a handler, it throws `UsageError`: use `txn.run` to be part of that, or `outside`.
   */
  transaction<T>(work: Work<T>, options: TransactionOptions = {}): Promise<Committed<T>> {
    return transact(this.#agent, work, options);
  }

  /** For a server framework's integration: runs `handler` as part of its caller's transaction, and votes. */
  serve(call: IncomingCall, handler: CallHandler): Promise<CallResult> {
    return serve(this.#agent, call, handler);
  }

  /** For a server framework's integration: reports an error that no caller gets, to the option of this name. */
  onError(error: unknown): void {
    this.#agent.onError(error);
  }

  /**
   * Registers the handler of a topic, for `startWorkers`. Unless it is `transactional`, it must enlist its database, also
   * to ignore a message. What it writes takes effect exactly once, in order per key. If it throws, the message is retried,
   * and in the end becomes a dead letter.
   */
  consume(
    topic: string,
    handler: (message: Message, txn: Transaction) => unknown,
    options: MessageConsumerOptions & { transactional: true },
  ): void;
  consume(
    topic: string,
    handler: (message: Message, tx: Scope) => unknown,
    options?: MessageConsumerOptions,
  ): void;
  consume(
    topic: string,
    handler: (message: Message, txn: Transaction) => unknown,
    options: MessageConsumerOptions = {},
  ): void {
    this.#subscribe(
      { topic, isTransactional: options.transactional },
      options,
      // Only the overload with `transactional` promises more than a `Scope`.
      ({ messages: [message] = [] }, tx) => message && handler(message, tx as Transaction),
    );
  }

  /**
   * Like `consume`, for a handler that applies 1 to 256 messages in one local transaction. They have no duplicates, and are
   * in order per key. If the handler throws, or takes over 1 s for several messages, it is rolled back, and each message is
   * handled again in an array of its own. Only a message that fails alone spends an attempt, and `timeoutMs` applies to
   * such an array.
   */
  consumeBatch(
    topic: string,
    handler: (messages: Message[], tx: Scope) => unknown,
    options: ConsumerOptions = {},
  ): void {
    if ((options as MessageConsumerOptions).transactional) {
      throw new UsageError(`the batch consumer of '${topic}' cannot be transactional; use \`consume\``);
    }
    this.#subscribe(
      { topic, isBatch: true },
      options,
      ({ messages }, tx) => messages && handler(messages, tx),
    );
  }

  /**
   * Defines an operation that cannot be prepared. Exactly one of confirm and cancel follows a try, at least once, in
   * a process that has called `startWorkers`.
   */
  step<Input, Output>(name: string, definition: StepDefinition<Input, Output>): Step<Input, Output> {
    this.#subscribe({ step: name }, definition, ({ step }, { signal }) => {
      if (!step) return;
      const input = JSON.parse(step.input);
      const context = { id: step.id, idempotencyKey: step.key, signal };
      return outside(() => {
        if (step.phase === 'cancel') return definition.cancel(input, context);
        if (!definition.confirm) throw new UsageError(`this version of the step '${name}' has no confirm`);
        return definition.confirm(input, JSON.parse(step.output), context);
      });
    });
    return async (txn, input) => {
      const scope = stateOf(txn);
      return scope.track(() => runTry(scope, name, definition, input));
    };
  }

  /**
   * Handles a step's request as its provider: at most once, and only in a legal order. The handler must enlist its
   * database. A duplicate of a try gets the first result, and the other phases return `null`. A cancel without a try
   * succeeds without the handler. Throws `BarrierError` for a late try. After an `InDoubtError`,
   * the handler may have committed, and a repeated request gets its result.
   */
  async barrier<T>(
    { input, timeoutMs, ...step }: BarrierOptions,
    handler: (tx: Scope) => T | PromiseLike<T>,
  ): Promise<T | null> {
    const misuse = findMisuse('`synod.barrier` was called', "move it into a step's try");
    if (misuse) throw misuse;
    checkNoLocalTransaction();
    const request = { op: 'barrier', ...step, input: toJson(input), timeout_ms: wholeMs(timeoutMs) };
    const [channel, opening] = await this.#agent.open<Opening & { output?: string }>(
      request,
      barrierTimeoutMs,
    );
    if (opening.output !== undefined) {
      this.#agent.release(channel);
      return JSON.parse(opening.output);
    }
    const scope = new ScopeState(this.#agent, channel, 'barrier', opening);
    const work = async () => {
      const output = await handler(new Scope(scope));
      if (step.phase === 'try') await scope.setOutput(toJson(output));
      return undefined;
    };
    const failure = await scope.run(work).catch((error: unknown) => ({ error }));
    // Even after a failure, a concurrent duplicate may have succeeded.
    const reply = await scope.endHandler(failure);
    if (reply.error === 'in_doubt') throw inDoubtFromReply(reply as Failure);
    if (reply.error) throw failure ? chooseError(reply, failure.error) : fromReply(reply as Failure);
    return JSON.parse(reply.output ?? 'null');
  }

  /** Runs the consumers, confirms and cancels that are registered, until the result is stopped. */
  startWorkers(): Promise<Workers> {
    this.#hasStartedWorkers = true;
    return startWorkers(this.#agent, this.#subscriptions);
  }

  /** Returns whether a transaction that was in doubt has committed. If it is undecided, it aborts. */
  resolve(gtid: string): Promise<boolean> {
    return resolve(this.#agent, gtid);
  }

  /**
   * Waits up to 10 s for the after-commit hooks of the routes that have joined, and closes the idle connections to the
   * agent. Await it after the server has finished its requests, and before closing the pools.
   */
  async close(): Promise<void> {
    await waitForHooks(this.#agent);
    this.#agent.close();
    closeHints(this.#agent);
  }

  #subscribe(
    {
      isBatch = false,
      isTransactional = false,
      ...name
    }: Subscription['subject'] & { isBatch?: boolean; isTransactional?: boolean },
    options: ConsumerOptions,
    handle: Subscription['handle'],
  ): void {
    const subject = { ...name, database: options.database };
    if (this.#hasStartedWorkers) {
      throw new UsageError(
        `the handler of ${JSON.stringify(subject)} would never run; define it before the workers start`,
      );
    }
    if (this.#subscriptions.some((known) => JSON.stringify(known.subject) === JSON.stringify(subject))) {
      throw new UsageError(`${JSON.stringify(subject)} has a handler already`);
    }
    this.#subscriptions.push({
      subject,
      isBatch,
      isTransactional,
      running: new RunningHandlers(),
      handle,
      concurrency: options.concurrency ?? 4,
      timeoutMs: wholeMs(options.timeoutMs),
    });
  }
}

async function runTry<Input, Output>(
  scope: ScopeState,
  name: string,
  definition: StepDefinition<Input, Output>,
  input: Input,
): Promise<Output> {
  if (scope.isRecorded) throw notInTransaction('run a step');
  const request = { op: 'try', database: definition.database, step: name, input: toJson(input) };
  scope.ranStep = true;
  const { id, key } = await scope.request<{ id: string; key: string }>(request);
  ownSavepoints(scope).at(-1)?.steps.push(id);
  let output: Output;
  let stored: string | undefined;
  try {
    const context = { id, idempotencyKey: key, signal: scope.signal };
    output = await ambient.run({ kind: 'outside', scope }, async () => await definition.try(input, context));
    stored = definition.confirm && toJson(output);
  } catch (error) {
    await scope.request({ op: 'tried', id, error: scope.errors.describe(error) }).catch(() => {});
    throw error;
  }
  await scope.request({ op: 'tried', id, output: stored });
  return output;
}
