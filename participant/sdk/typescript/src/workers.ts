/** Pulls messages, confirms and cancels from the agent. A waiting worker holds no database connection. */

import { setTimeout as sleep } from 'node:timers/promises';
import { type Agent, type Channel, pollTimeoutMs, reconnectDelayMs } from './agent.ts';
import { withoutScope } from './ambient.ts';
import { type Opening, Scope, ScopeState } from './scope.ts';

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
  /** Lets the running handlers finish. */
  stop(): Promise<void>;
}

export interface Job extends Opening {
  message?: Pick<Message, 'source' | 'id' | 'topic' | 'headers' | 'attempt'> & {
    key: string;
    body: string;
    time_ms: number | null;
  };
  step?: { id: string; key: string; phase: 'confirm' | 'cancel'; input: string; output: string };
}

export interface Subscription {
  subject: { topic?: string; step?: string; database?: string };
  concurrency: number;
  timeoutMs: number | undefined;
  handle(job: Job, scope: Scope): unknown;
}

export function decodeMessage({ time_ms, ...message }: NonNullable<Job['message']>): Message {
  const key = Buffer.from(message.key, 'base64');
  const body = Buffer.from(message.body, 'base64');
  const time = time_ms === null ? undefined : new Date(time_ms);
  return { ...message, key, body, time, json: () => JSON.parse(body.toString()) };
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
  #isStopping = false;
  #waiting: Channel | undefined;

  constructor(agent: Agent, subscription: Subscription, reportsOutages: boolean) {
    this.#agent = agent;
    this.#subscription = subscription;
    this.#running = withoutScope(() => this.#run(reportsOutages));
  }

  stop(): Promise<void> {
    this.#isStopping = true;
    this.#waiting?.close();
    return this.#running;
  }

  async #run(reportsOutages: boolean): Promise<void> {
    let isReported = !reportsOutages;
    while (!this.#isStopping) {
      try {
        const [channel] = await this.#agent.open(
          { op: 'subscribe', ...this.#subscription.subject, timeout_ms: this.#subscription.timeoutMs },
          pollTimeoutMs,
        );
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
    while (!this.#isStopping) {
      this.#waiting = channel;
      const job = await channel.request<Job>({ op: 'next' }, pollTimeoutMs);
      this.#waiting = undefined;
      if (!job.message && !job.step) continue;
      const scope = new ScopeState(this.#agent, channel, job.step ? 'step' : 'consumer', job);
      const handling = scope.run(async () => void (await this.#subscription.handle(job, new Scope(scope))));
      const failure = await handling.catch((error: unknown) => ({ error }));
      if (failure) this.#agent.onError(failure.error);
      await scope.endHandler(failure);
    }
  }
}
