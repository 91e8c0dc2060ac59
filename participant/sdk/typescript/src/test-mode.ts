/** The first level of testing, which needs no agent. Only 'synod-sdk/testing' imports this. */

import { withoutScope } from './ambient.ts';
import { internalsOf, type Synod } from './client.ts';
import { type Enlistable, registrationOf } from './database.ts';
import { type Failure, fromReply, UsageError } from './errors.ts';
import { encodeMessage, type OutgoingMessage, type PublishOptions } from './publish.ts';
import { standIn, standIns } from './stand-in.ts';
import { MemoryChannel } from './test-agent.ts';
import { createMessage, TestStandIn } from './test-databases.ts';
import { type Job, type Message, openJobScope, runJob, type Subscription } from './workers.ts';

/**
 * Makes all clients of the process work without an agent, until the result is stopped. Each scope is then a local
 * transaction, a route that joins runs without a header, and a call needs only a 2xx response. Messages, confirms and
 * cancels wait until the test asks for them. A test mode that starts inside another begins with no messages.
 */
export function startTestMode(): TestMode {
  return new TestMode();
}

export class TestMode implements Disposable {
  readonly #standIn = new TestStandIn(standIn() as TestStandIn | undefined);

  /** @internal */
  constructor() {
    standIns.push(this.#standIn);
  }

  /** Turns the test mode off. `published` keeps its messages. */
  stop(): void {
    if (standIns.includes(this.#standIn)) standIns.splice(standIns.indexOf(this.#standIn), 1);
  }

  [Symbol.dispose](): void {
    this.stop();
  }

  /**
   * Makes the scopes of a registered pool or library savepoints in the test's open transaction. `connection` is that
   * transaction's client of pg, its connection of mysql2, its `QueryRunner` of TypeORM, or Sequelize's `Transaction`.
   * A transaction that is nested in it later counts as the application's.
   */
  redirect(target: Enlistable<unknown>, connection: object): void {
    this.#checkOn();
    this.#standIn.redirect(registrationOf(target).pool, connection);
  }

  /** Returns the messages that `publish` was given and that no rollback has undone, oldest first. */
  published(topic?: string): Message[] {
    return [...this.#standIn.messages.values()].filter(
      (message) => (topic ?? message.topic) === message.topic,
    );
  }

  /**
   * Runs a client's consumer once, with one of the `published` messages or with the arguments of `publish`. Rejects with the
   * consumer's error, after its rollback. A batch consumer gets an array of one.
   */
  async consume(
    synod: Synod,
    topic: string | Message,
    body: unknown = '',
    options: PublishOptions = {},
  ): Promise<void> {
    const message = toMessage(typeof topic === 'string' ? { ...options, topic, body } : topic);
    await this.#run(synod, this.#subscription(synod, 'topic', message.topic), { messages: [message] });
  }

  /** Like `consume`, for a batch consumer and several messages of its topic. A batch that fails is not split. */
  async consumeBatch(synod: Synod, messages: readonly (Message | OutgoingMessage)[]): Promise<void> {
    const [topic, ...otherTopics] = new Set(messages.map((message) => message.topic));
    if (topic === undefined || otherTopics.length > 0) {
      throw new UsageError('a batch needs messages of exactly one topic');
    }
    const subscription = this.#subscription(synod, 'topic', topic);
    if (!subscription.isBatch) {
      throw new UsageError(`the consumer of '${topic}' takes one message at a time; use \`consume\``);
    }
    await this.#run(synod, subscription, { messages: messages.map(toMessage) });
  }

  /**
   * Runs the confirms and cancels that are due for a client's steps; a transaction's cancels in reverse order. Rejects with
   * a handler's error, and that step stays due.
   */
  async finishSteps(synod: Synod): Promise<void> {
    this.#checkOn();
    const { dueSteps } = this.#standIn.memory;
    for (const [tried, phase] of [...dueSteps]) {
      const { agent, name, id, input, output = 'null' } = tried;
      if (agent !== internalsOf(synod).agent) continue;
      const step = { id, key: `${id}-${phase}`, phase, input, output };
      await this.#run(synod, this.#subscription(synod, 'step', name), { step });
      dueSteps.delete(tried);
    }
  }

  /** Makes the next transaction that would commit abort with a `RetryableError`, as after a conflict. */
  abortNextCommit(): void {
    this.#checkOn();
    this.#standIn.memory.faults.push({ error: 'retry', commits: false });
  }

  /** Makes the next transaction that would commit throw `InDoubtError`. `Synod.resolve` then returns `commits`. */
  leaveNextCommitInDoubt({ commits }: { commits: boolean }): void {
    this.#checkOn();
    this.#standIn.memory.faults.push({ error: 'in_doubt', commits });
  }

  #checkOn(): void {
    if (standIn() !== this.#standIn) {
      throw new UsageError(
        'this test mode has stopped, or another one has started inside it; use the innermost one',
      );
    }
  }

  #subscription(synod: Synod, kind: 'topic' | 'step', name: string): Subscription {
    this.#checkOn();
    const subscription = internalsOf(synod).subscriptions.find(({ subject }) => subject[kind] === name);
    if (!subscription) {
      throw new UsageError(
        `the client has no handler for the ${kind} '${name}'; import the module that defines it`,
      );
    }
    return subscription;
  }

  async #run(synod: Synod, subscription: Subscription, job: Job): Promise<void> {
    const { agent } = internalsOf(synod);
    const channel = this.#standIn.connect(agent);
    const opening = subscription.isTransactional
      ? channel.openTransactionalJob(subscription.timeoutMs)
      : MemoryChannel.openHandler(subscription.timeoutMs);
    await withoutScope(async () => {
      const scope = openJobScope(agent, channel, subscription, opening);
      const failure = await runJob(scope, (tx) => subscription.handle(job, tx));
      const reply = subscription.isTransactional ? undefined : await scope.endHandler(failure);
      if (failure) throw failure.error;
      if (reply?.error) throw fromReply(reply as Failure);
    });
  }
}

function toMessage(message: Message | OutgoingMessage): Message {
  return 'attempt' in message ? message : createMessage(encodeMessage(message));
}
