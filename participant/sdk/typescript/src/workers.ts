/** Pulls messages, confirms and cancels from the agent. A waiting worker holds no database connection. */

import { setTimeout as sleep } from 'node:timers/promises';
import { type Agent, type Channel, pollTimeoutMs, reconnectDelayMs } from './agent.ts';
import { withoutScope } from './ambient.ts';
import { HungHandlerError } from './errors.ts';
import { maxHungHandlers, type RunningHandlers } from './hung-handlers.ts';
import { runAttempt } from './initiator.ts';
import { type Opening, Scope, ScopeState, type Thrown } from './scope.ts';
import type { Progress } from './transaction.ts';

export interface Message {
  readonly source: string;
  /** Unique within the source. Use it as the idempotency key of effects outside the database. */
  readonly id: string;
  readonly topic: string;
  readonly key: Buffer;
  readonly body: Buffer;
  readonly headers: Readonly<Record<string, string>>;
  readonly time: Date | undefined;
  readonly attempt: number;
  json(): unknown;
}

/** Identifies a try, confirm or cancel to its provider. */
export interface StepContext {
  /** The same in all three phases. */
  readonly id: string;
  /** Differs between the phases, and is the same in every delivery of one. */
  readonly idempotencyKey: string;
  readonly signal: AbortSignal;
}

export interface Workers extends AsyncDisposable {
  /** Lets the running handlers finish, but waits for none beyond its timeout. */
  stop(): Promise<void>;
}

/** The work of one handler. */
export interface Job {
  messages?: Message[];
  step?: { id: string; key: string; phase: 'confirm' | 'cancel'; input: string; output: string };
}

/** The reply to `next`, or to an `end` that has asked for a job. It is empty if there is none. */
interface JobReply extends Opening, Pick<Job, 'step'> {
  messages?: ReceivedMessage[];
}

interface ReceivedMessage extends Omit<Message, 'key' | 'time' | 'json'> {
  key: string;
  body_bytes: number;
  time_ms: number | null;
}

export interface Subscription {
  subject: { topic?: string; step?: string; database?: string };
  isBatch: boolean;
  isTransactional: boolean;
  running: RunningHandlers;
  concurrency: number;
  timeoutMs: number | undefined;
  handle(job: Job, scope: Scope): unknown;
}

function decodeMessage({ time_ms, body_bytes: _, ...message }: ReceivedMessage): Message {
  const key = Buffer.from(message.key, 'base64');
  const time = time_ms === null ? undefined : new Date(time_ms);
  return { ...message, key, time, json: () => JSON.parse(message.body.toString()) };
}

/** Returns when each worker has subscribed, or has failed to and keeps trying. */
export async function startWorkers(agent: Agent, subscriptions: Subscription[]): Promise<Workers> {
  const workers = subscriptions.flatMap((subscription) =>
    Array.from(
      { length: subscription.concurrency },
      (_, number) => new Worker(agent, subscription, number === 0),
    ),
  );
  await Promise.all(workers.map((worker) => worker.started.promise));
  const stop = async () => void (await Promise.all(workers.map((worker) => worker.stop())));
  return { stop, [Symbol.asyncDispose]: stop };
}

class Worker {
  readonly started = Promise.withResolvers<void>();
  readonly #agent: Agent;
  readonly #subscription: Subscription;
  readonly #running: Promise<void>;
  readonly #stopping = Promise.withResolvers<void>();
  #isStopping = false;
  #channel: Channel | undefined;

  constructor(agent: Agent, subscription: Subscription, reportsOutages: boolean) {
    this.#agent = agent;
    this.#subscription = subscription;
    this.#running = withoutScope(() => this.#run(reportsOutages));
  }

  stop(): Promise<void> {
    this.#isStopping = true;
    this.#stopping.resolve();
    this.#channel?.stopPolling();
    return this.#running;
  }

  async #run(reportsOutages: boolean): Promise<void> {
    const { subject, isBatch, isTransactional, timeoutMs } = this.#subscription;
    const request = {
      op: 'subscribe',
      ...subject,
      batch: isBatch || undefined,
      transactional: isTransactional || undefined,
      timeout_ms: timeoutMs,
    };
    let isReported = !reportsOutages;
    while (!this.#isStopping) {
      try {
        const [channel] = await this.#agent.open(request, pollTimeoutMs);
        isReported = !reportsOutages;
        this.started.resolve();
        await this.#serve(channel).finally(() => channel.close());
      } catch (error) {
        this.started.resolve();
        if (this.#isStopping) return;
        if (!isReported) this.#agent.onError(error);
        isReported = true;
        await sleep(reconnectDelayMs);
      }
    }
  }

  async #serve(channel: Channel): Promise<void> {
    this.#channel = channel;
    while (!this.#isStopping) {
      let reply: JobReply | undefined = await channel.request<JobReply>({ op: 'next' }, pollTimeoutMs);
      while (reply?.messages || reply?.step) reply = await this.#handle(channel, reply);
    }
  }

  /** Returns the reply to `end`, if that may have the next job. */
  async #handle(channel: Channel, reply: JobReply): Promise<JobReply | undefined> {
    const job = { messages: reply.messages?.map(decodeMessage), step: reply.step };
    const { running, handle } = this.#subscription;
    const scope = openJobScope(this.#agent, channel, this.#subscription, reply);
    const work = (tx: Scope) => running.run(identitiesOf(job), scope, () => handle(job, tx));
    try {
      const failure = await runJob(scope, work);
      if (failure) this.#agent.onError(failure.error);
      if (scope.kind === 'initiator') return undefined;
      return (await scope.endHandler(failure, { wantsJob: !this.#isStopping })) as JobReply;
    } finally {
      await this.#waitIfTooManyHang(scope);
    }
  }

  async #waitIfTooManyHang(scope: ScopeState): Promise<void> {
    const completion = this.#subscription.running.leaveBehind(scope);
    if (!completion) return;
    const message =
      `a handler of ${JSON.stringify(this.#subscription.subject)} is still running after its timeout, and so are ` +
      `${maxHungHandlers} others, so its worker is not replaced; give their blocking calls a timeout, and restart the process`;
    this.#agent.onError(new HungHandlerError(message));
    await Promise.race([completion, this.#stopping.promise]);
  }
}

export function openJobScope(
  agent: Agent,
  channel: Channel,
  { subject, isTransactional }: Subscription,
  opening: Opening,
): ScopeState {
  const topicKind = isTransactional ? 'initiator' : 'consumer';
  const scope = new ScopeState(agent, channel, subject.step === undefined ? topicKind : 'step', opening);
  scope.isJob = true;
  return scope;
}

/** Runs a handler and commits, or returns its failure. This ends only an initiator's scope. */
export async function runJob(scope: ScopeState, work: (tx: Scope) => unknown): Promise<Thrown | undefined> {
  const progress: Progress = { gtid: scope.gtid };
  try {
    if (scope.kind === 'initiator') await runAttempt(scope, work, progress);
    else await scope.run(() => work(new Scope(scope)));
    return undefined;
  } catch (error) {
    progress.outcome ??= 'aborted';
    return { error };
  }
}

function identitiesOf({ messages = [], step }: Job): string[] {
  return step ? [step.key] : messages.map(({ source, id }) => JSON.stringify([source, id]));
}
