import type { IncomingMessage, ServerResponse } from 'node:http';
import { Agent, type AgentOptions } from './agent.ts';
import { chooseError, describe, type Failure, fromReply, SynodError, UsageError } from './errors.ts';
import { join, sendProblem } from './join.ts';
import {
  currentScope,
  type EnlistOptions,
  type Json,
  type Opening,
  Scope,
  storage,
  toJson,
} from './scope.ts';
import { resolve, Transaction, type TransactionOptions, transact } from './transaction.ts';
import {
  decodeMessage,
  type Message,
  type StepContext,
  type Subscription,
  startWorkers,
  type Workers,
} from './workers.ts';

/** The agent may wait for a concurrent request to the same step. */
const barrierTimeoutMs = 20_000;

export type SynodOptions = AgentOptions;
export type Phase = 'try' | 'confirm' | 'cancel';

export interface ConsumerOptions extends EnlistOptions {
  /** The number of handlers that run at once in this process. Defaults to 4. */
  concurrency?: number;
}

/** Its input and output are stored as JSON. Confirm and cancel must be idempotent, and are retried without limit. */
export interface StepDefinition<Input, Output> extends ConsumerOptions {
  try(input: Input, step: StepContext): Output | PromiseLike<Output>;
  /** Runs after the commit. A saga step has none. */
  confirm?(input: Input, output: Output, step: StepContext): unknown;
  /** Must also succeed if the try had no effect. */
  cancel(input: Input, step: StepContext): unknown;
}

/** Runs the try in the current transaction. If it fails, the transaction cannot commit. */
export type Step<Input, Output> = (input: Input) => Promise<Output>;

export interface BarrierOptions extends EnlistOptions {
  /** The step's id, from its caller. */
  id: string;
  phase: Phase;
  /** Everything else that the handler takes from the request. A duplicate must have the same. */
  input: Json;
}

/** A service's connection to its agent. One per process is enough. */
export class Synod {
  readonly #agent: Agent;
  readonly #subscriptions: Subscription[] = [];

  constructor(options: SynodOptions = {}) {
    this.#agent = new Agent(options);
  }

  /** The transaction that the calling code is part of. */
  get current(): Transaction {
    return new Transaction(currentScope());
  }

  /**
   * Runs `work` in a global transaction, and commits it. After a conflict or an outage, `work` runs again. Inside
   * another transaction, it becomes part of that one.
   *
   * Any error but `InDoubtError` means that the transaction has no effect.
   */
  transaction<T>(
    work: (txn: Transaction) => T | PromiseLike<T>,
    options: TransactionOptions = {},
  ): Promise<T> {
    return transact(this.#agent, work, options);
  }

  /** Runs `work` outside the current transaction. A timer or task that outlives it must start this way. */
  detach<T>(work: () => T): T {
    return storage.run(undefined, work);
  }

  /**
   * Returns a handler for Express or `node:http` that is part of its caller's transaction. Any status but 2xx rolls
   * it back. The response is held until the handler has returned and voted, so the handler must not wait for it to be
   * sent.
   *
   * It rejects other requests with 400. Do not expose it to the public.
   */
  join<Req extends IncomingMessage, Res extends ServerResponse>(
    handler: (request: Req, response: Res, txn: Transaction) => unknown,
  ): (request: Req, response: Res, next?: (error?: unknown) => void) => void {
    return (request, response, next) => {
      join(this.#agent, request, response, (txn) => handler(request, response, txn)).catch((error) => {
        if (next) return next(error || new SynodError('the handler failed'));
        this.#agent.onError(error);
        sendProblem(response, new SynodError('the handler failed'));
      });
    };
  }

  /**
   * Registers the handler of a topic, for `startWorkers`. It must enlist its database, also to ignore a message. What
   * it writes there takes effect exactly once, in order per key. If it throws, the message is retried, and in the end
   * becomes a dead letter.
   */
  consume(topic: string, handler: (message: Message) => unknown, options: ConsumerOptions = {}): void {
    this.#subscribe(
      { topic },
      options,
      ({ message }, signal) => message && handler(decodeMessage(message, signal)),
    );
  }

  /**
   * Defines an operation that cannot be prepared. Exactly one of confirm and cancel follows a try, at least once, in
   * a process that has called `startWorkers`.
   */
  step<Input, Output>(name: string, definition: StepDefinition<Input, Output>): Step<Input, Output> {
    this.#subscribe({ step: name }, definition, ({ step }, signal) => {
      if (!step) return;
      const [input, context] = [JSON.parse(step.input), { id: step.id, idempotencyKey: step.key, signal }];
      return storage.run(undefined, () => {
        if (step.phase === 'cancel') return definition.cancel(input, context);
        if (!definition.confirm) throw new UsageError(`this version of the step '${name}' has no confirm`);
        return definition.confirm(input, JSON.parse(step.output), context);
      });
    });
    return async (input) => {
      const scope = currentScope();
      const request = { op: 'try', database: definition.database, step: name, input: toJson(input) };
      const { id, key } = await scope.request<{ id: string; key: string }>(request);
      scope.ranStep = true;
      let [output, stored] = [undefined as Output, undefined as string | undefined];
      try {
        const context = { id, idempotencyKey: key, signal: scope.signal };
        output = await storage.run(undefined, async () => await definition.try(input, context));
        stored = definition.confirm && toJson(output);
      } catch (error) {
        await scope.request({ op: 'tried', id, error: describe(error) }).catch(() => {});
        throw error;
      }
      await scope.request({ op: 'tried', id, output: stored });
      return output;
    };
  }

  /**
   * Handles a step's request as its provider: at most once, and only in a legal order. The handler must enlist its
   * database. A duplicate of a try gets the first result, and the other phases return `null`. A cancel without a try
   * succeeds without the handler. Throws `BarrierError` for a late try.
   */
  async barrier<T>({ input, ...step }: BarrierOptions, handler: () => T | PromiseLike<T>): Promise<T | null> {
    if (storage.getStore())
      throw new UsageError('a barrier commits on its own, so it cannot run in a transaction');
    const request = { op: 'barrier', ...step, input: toJson(input) };
    const [channel, opening] = await this.#agent.open<Opening & { output?: string }>(
      request,
      barrierTimeoutMs,
    );
    if (opening.output !== undefined) {
      this.#agent.release(channel);
      return JSON.parse(opening.output);
    }
    const scope = new Scope(this.#agent, channel, 'barrier', opening);
    const work = async () => {
      const output = await handler();
      if (step.phase === 'try') await scope.setOutput(toJson(output));
      return undefined;
    };
    const failure = await scope.run(work).catch((error: unknown) => ({ error }));
    // Even after a failure, a concurrent duplicate may have succeeded.
    const reply = await scope.end(failure);
    if (reply.error) throw failure ? chooseError(reply, failure.error) : fromReply(reply as Failure);
    return JSON.parse(reply.output ?? 'null');
  }

  /** Runs the consumers, confirms and cancels that are registered, until the result is stopped. */
  startWorkers(): Promise<Workers> {
    return startWorkers(this.#agent, this.#subscriptions);
  }

  /** Returns whether a transaction that was in doubt has committed. If it is undecided, it aborts. */
  resolve(gtid: string): Promise<boolean> {
    return resolve(this.#agent, gtid);
  }

  /** Closes the idle connections to the agent. They do not keep the process alive. */
  close(): void {
    this.#agent.close();
  }

  #subscribe(name: Subscription['subject'], options: ConsumerOptions, handle: Subscription['handle']): void {
    const subject = { ...name, database: options.database };
    if (this.#subscriptions.some((known) => JSON.stringify(known.subject) === JSON.stringify(subject))) {
      throw new UsageError(`${JSON.stringify(subject)} has a handler already`);
    }
    this.#subscriptions.push({ subject, handle, concurrency: options.concurrency ?? 4 });
  }
}
