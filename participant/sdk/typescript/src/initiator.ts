/** Begins a transaction, commits it, and finds its outcome. */

import { setTimeout as sleep } from 'node:timers/promises';
import { type Agent, outageLimitMs, repeat, timeoutMs } from './agent.ts';
import { ambient, findMisuse } from './ambient.ts';
import { chooseError } from './ending.ts';
import {
  afterStep,
  type Failure,
  fromReply,
  InDoubtError,
  notInTransaction,
  RetryableError,
  UsageError,
} from './errors.ts';
import { checkNoLocalTransaction } from './local-transactions.ts';
import { type Ending, endGraceMs, type Opening, ScopeState } from './scope.ts';
import { type Progress, Transaction } from './transaction.ts';

const resolveLimitMs = 30_000;

export interface TransactionOptions {
  /** Lets an operator find the transaction, with `synod txn list --label order=17`. */
  labels?: Record<string, string>;
  /** For each attempt. Defaults to 30 s. */
  deadlineMs?: number;
  /** For all attempts together. Defaults to 60 s. */
  timeoutMs?: number;
  /**
   * How often the work may run if it meets conflicts or outages. Defaults to 1. Once a step has run, the limit is 3.
   *
   * A retry restores the databases, but not the program's memory. Set this only if the work loads everything that it
   * changes, and consumes nothing from outside, such as a stream or an iterator.
   */
  maxAttempts?: number;
  /** Resolves as soon as the commit is decided, instead of waiting up to 10 s until its writes are readable. */
  skipVisibilityWait?: boolean;
  /** Aborts the transaction. Once its commit has begun, the outcome is awaited and reported all the same. */
  signal?: AbortSignal;
}

/** A transaction that has committed. */
export interface Committed<T> {
  /** What the work has returned. */
  readonly value: T;
  readonly gtid: string;
  /** Whether the writes of all services are known to be readable already. If not, they will be shortly. */
  readonly visible: boolean;
}

export type Work<T> = (txn: Transaction) => T | PromiseLike<T>;

export async function transact<T>(
  agent: Agent,
  work: Work<T>,
  options: TransactionOptions,
): Promise<Committed<T>> {
  const progress: Progress = { gtid: '' };
  try {
    return await runAttempts(agent, work, options, progress);
  } catch (error) {
    // Before or between the attempts, the signal's reason may be the in-doubt error of another transaction.
    throw progress.outcome === undefined ? chooseError({}, error) : error;
  } finally {
    // No further request to commit can follow.
    progress.outcome ??= 'aborted';
  }
}

async function runAttempts<T>(
  agent: Agent,
  work: Work<T>,
  options: TransactionOptions,
  progress: Progress,
): Promise<Committed<T>> {
  const context = ambient.getStore();
  if (context?.kind === 'scope' && context.scope.isRecorded && !context.scope.hasEnded) {
    throw notInTransaction('begin one, which would repeat with it');
  }
  const misuse = findMisuse('`synod.transaction` was called', 'pass the `txn` on and use `txn.run`');
  if (misuse) throw misuse;
  checkNoLocalTransaction();
  const { signal, maxAttempts = 1 } = options;
  if (!Number.isInteger(maxAttempts) || maxAttempts < 1) {
    throw new UsageError(`\`maxAttempts\` must be a positive integer, not ${maxAttempts}`);
  }
  const labels = Object.fromEntries(
    Object.entries(options.labels ?? {}).map(([key, value]) => [key, String(value)]),
  );
  const beganAt = performance.now();
  const elapsedMs = () => Math.round(performance.now() - beganAt);

  /** Sends a request that no work has followed yet, with the time that the transaction has used. */
  const open = <Reply>(op: string, fields: object) => {
    const limitMs = Math.min(outageLimitMs, (options.timeoutMs ?? Infinity) - elapsedMs());
    const request = { op, ...fields, timeout_ms: wholeMs(options.timeoutMs) };
    return repeat(
      () => agent.open<Reply>({ ...request, elapsed_ms: elapsedMs() }, timeoutMs),
      limitMs,
      signal,
    );
  };

  let ranStep = false;
  const giveUp = (error: unknown) => Promise.reject(ranStep ? afterStep(error) : error);
  for (let attempts = 1; ; attempts++) {
    const [channel, opening] = await open<Opening>('begin', {
      deadline_ms: wholeMs(options.deadlineMs),
      labels,
      route: work.name || undefined,
      skip_visibility_wait: options.skipVisibilityWait,
      headers: agent.traceHeaders(),
      retries: attempts - 1,
      previous: progress.gtid || undefined,
    }).catch(giveUp);
    const scope = new ScopeState(agent, channel, 'initiator', opening);
    progress.gtid = scope.gtid;
    try {
      return await runAttempt(scope, work, progress, signal);
    } catch (error) {
      const mayHaveCommitted = progress.outcome !== undefined;
      if (mayHaveCommitted) throw error;
      ranStep ||= scope.ranStep;
      if (maxAttempts === 1 || !(error instanceof RetryableError)) return giveUp(error);
      const overloaded = error.reason === 'overload';
      const question = { attempts, max_attempts: maxAttempts, ran_step: ranStep, overloaded };
      const [idle, reply] = await open<{ delay_ms?: number }>('retry', question).catch(() => giveUp(error));
      agent.release(idle);
      if (reply.delay_ms === undefined) return giveUp(error);
      if (reply.delay_ms > 0) await sleep(reply.delay_ms, 0, { signal });
    }
  }
}

/** Runs the work in an initiator's scope that has just been opened, and commits or aborts its transaction. */
export async function runAttempt<T>(
  scope: ScopeState,
  work: Work<T>,
  progress: Progress,
  signal?: AbortSignal,
): Promise<Committed<T>> {
  try {
    const value = await prepare(scope, () => work(new Transaction(scope, progress)), signal);
    const visible = await commit(scope, progress);
    await scope.runHooks('commit');
    return { value, gtid: scope.gtid, visible };
  } catch (error) {
    if (progress.outcome === undefined) await scope.runHooks('rollback');
    throw error;
  }
}

/** Runs the work and prepares its branches, or aborts. */
async function prepare<T>(
  scope: ScopeState,
  work: () => T | PromiseLike<T>,
  signal?: AbortSignal,
): Promise<T> {
  try {
    return await scope.run(work, signal);
  } catch (error) {
    // Without its agent, the transaction aborts too.
    throw chooseError(await scope.end({ error }).catch(() => ({})), error);
  }
}

/** Requests the commit, and records its outcome. Throws unless it has committed. Returns whether the writes are visible. */
export async function commit(scope: ScopeState, progress: Progress): Promise<boolean> {
  progress.outcome = 'in_doubt';
  const reply = await scope.end().catch((): Ending & Partial<Failure> => ({ error: 'in_doubt' }));
  const isInDoubt = reply.error === 'in_doubt';
  const hasCommitted = isInDoubt ? await resolve(scope.agent, scope.gtid) : !reply.error;
  progress.outcome = hasCommitted ? 'committed' : undefined;
  if (hasCommitted) return reply.visible === true;
  if (isInDoubt) throw new RetryableError(`${scope.gtid} aborted, because its commit got no response`);
  throw fromReply(reply as Failure);
}

export async function resolve(agent: Agent, gtid: string): Promise<boolean> {
  try {
    const send = () => agent.open<{ outcome: string }>({ op: 'resolve', gtid }, endGraceMs);
    const [channel, { outcome }] = await repeat(send, resolveLimitMs);
    agent.release(channel);
    return outcome === 'committed';
  } catch (error) {
    throw new InDoubtError(gtid, error);
  }
}

export function wholeMs(ms: number | undefined): number | undefined {
  return ms === undefined ? undefined : Math.max(Math.round(ms), 1);
}
