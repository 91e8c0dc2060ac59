import { setTimeout as sleep } from 'node:timers/promises';
import { type Agent, timeoutMs } from './agent.ts';
import {
  AgentLostError,
  describe,
  type Failure,
  fromReply,
  InDoubtError,
  RetryableError,
  UsageError,
} from './errors.ts';
import { endGraceMs, type Opening, Scope, storage } from './scope.ts';

const votesHeader = 'synod-votes-bin';
const callHeader = 'synod-call';
const resolveTimeoutMs = 30_000;

export interface TransactionOptions {
  /** Lets an operator find the transaction, with `synod txn list --label order=17`. */
  labels?: Record<string, string>;
  /** For each attempt. Defaults to 30 s. */
  deadlineMs?: number;
  /** For all attempts together. Defaults to 60 s. */
  timeoutMs?: number;
  /** Defaults to 20, and to 3 once a step has run. */
  maxAttempts?: number;
  /** Aborts the transaction, unless its commit has begun. */
  signal?: AbortSignal;
}

/** A request to another service that has not been sent yet. */
export interface Call {
  /** For `Transaction.discard`. */
  readonly id: string;
  /** The headers to add to the request. */
  readonly headers: Readonly<Record<string, string>>;
  readonly signal: AbortSignal;
}

/** A response whose whole body has arrived. */
export interface CallResponse {
  readonly status: number;
  readonly headers: { get(name: string): string | null | undefined };
}

/** A global transaction, as its initiator or a called service sees it. */
export class Transaction {
  readonly #scope: Scope;

  constructor(scope: Scope) {
    if (!scope.gtid) throw new UsageError('a handler is not part of a global transaction; publish a message');
    this.#scope = scope;
  }

  /** The global transaction id, which is the same in all services. */
  get gtid(): string {
    return this.#scope.gtid;
  }

  /** Aborts at the deadline, and when the work fails or its caller goes away. */
  get signal(): AbortSignal {
    return this.#scope.signal;
  }

  /**
   * Calls a route that joins, and reads the whole response. Any status but 2xx prevents the commit, unless the
   * call is discarded. Redirects are not followed.
   */
  readonly fetch = (input: string | URL | Request, init?: RequestInit): Promise<Response> => {
    const request = new Request(input, init);
    return this.call(request.method, request.url, async (call) => {
      for (const [name, value] of Object.entries(call.headers)) request.headers.set(name, value);
      const signal = AbortSignal.any([request.signal, call.signal]);
      const response = await fetch(request, { redirect: 'manual', signal });
      const body = response.body && (await response.arrayBuffer());
      const { status, statusText, headers } = response;
      const buffered = new Response(body, { status, statusText, headers });
      // A handler that forwards this response must not forward the votes as its own.
      buffered.headers.delete(votesHeader);
      buffered.headers.set(callHeader, call.id);
      return { status, headers, buffered };
    }).then(({ buffered }) => buffered);
  };

  /** Makes a call with another HTTP client. `send` must follow no redirect, and read the whole body. */
  async call<T extends CallResponse>(
    method: string,
    url: string,
    send: (call: Call) => Promise<T>,
  ): Promise<T> {
    const scope = this.#scope;
    const request = { op: 'call', method, target: `${method} ${url}` };
    const { call, headers } = await scope.request<{ call: string; headers: Call['headers'] }>(request);
    let response: T;
    try {
      response = await send({ id: call, headers, signal: scope.signal });
    } catch (error) {
      await scope.request({ op: 'result', call, error: describe(error) }).catch(() => {});
      throw error;
    }
    await scope.request({
      op: 'result',
      call,
      status: response.status,
      votes: response.headers.get(votesHeader),
    });
    return response;
  }

  /** Commits without a call, given its response or id. None of its work takes effect. */
  async discard(call: Response | string): Promise<void> {
    await this.#scope.request({
      op: 'discard',
      call: typeof call === 'string' ? call : `${call.headers.get(callHeader)}`,
    });
  }

  /** Waits for a lock, and returns its fencing token. The transaction commits only while it is held. */
  async lock(name: string): Promise<bigint> {
    return BigInt((await this.#scope.request<{ token: string }>({ op: 'lock', name })).token);
  }
}

type Work<T> = (txn: Transaction) => T | PromiseLike<T>;

export async function transact<T>(agent: Agent, work: Work<T>, options: TransactionOptions): Promise<T> {
  const outer = storage.getStore();
  if (outer) return joinOuter(outer, work);
  const { labels, signal, deadlineMs = 30_000, timeoutMs: totalMs = 60_000 } = options;
  const beganAt = performance.now();
  const elapsedMs = () => Math.round(performance.now() - beganAt);
  let [last, ranStep] = [undefined as Scope | undefined, false];
  for (let retries = 0; ; retries++) {
    try {
      const request = {
        op: 'begin',
        deadline_ms: Math.max(Math.round(Math.min(deadlineMs, totalMs - elapsedMs())), 1),
        labels: Object.fromEntries(Object.entries(labels ?? {}).map(([key, value]) => [key, String(value)])),
        headers: agent.traceHeaders(),
        retries,
        previous: last?.gtid,
        elapsed_ms: elapsedMs(),
      };
      const [channel, opening] = await agent.open<Opening>(request, timeoutMs);
      last = new Scope(agent, channel, 'initiator', opening);
      return await attempt(last, work, signal);
    } catch (error) {
      signal?.aborted && !(error instanceof InDoubtError) && signal.throwIfAborted();
      // The limits of the Rust library. Each attempt repeats a try, and the previous one's cancel needs time.
      ranStep ||= last?.ranStep ?? false;
      const delayMs = (ranStep ? 1_000 : 0) + Math.random() * Math.min(20 * 2 ** retries, 1_000);
      const isLast =
        retries + 1 >= (options.maxAttempts ?? (ranStep ? 3 : 20)) || elapsedMs() + delayMs > totalMs;
      if (isLast || !(error instanceof RetryableError)) throw error;
      await sleep(delayMs, 0, { signal });
    }
  }
}

/** If a nested transaction fails, its part cannot be undone alone. */
async function joinOuter<T>(scope: Scope, work: Work<T>): Promise<T> {
  scope.checkOpen();
  const txn = new Transaction(scope);
  try {
    return await work(txn);
  } catch (error) {
    scope.abort(error);
    throw error;
  }
}

async function attempt<T>(scope: Scope, work: Work<T>, signal?: AbortSignal): Promise<T> {
  let value: T;
  try {
    value = await scope.run(() => work(new Transaction(scope)), signal);
  } catch (error) {
    throw await scope.fail(error);
  }
  const reply = await scope.end().catch((error) => {
    if (error instanceof AgentLostError) return { error: 'in_doubt' };
    throw new InDoubtError(scope.gtid, error);
  });
  if (reply.error === 'in_doubt') {
    if (await resolve(scope.agent, scope.gtid)) return value;
    throw new RetryableError(`${scope.gtid} aborted, because its commit got no response`);
  }
  if (reply.error) throw fromReply(reply as Failure);
  return value;
}

export async function resolve(agent: Agent, gtid: string): Promise<boolean> {
  const endsAt = performance.now() + resolveTimeoutMs;
  for (;;) {
    try {
      const [channel, { outcome }] = await agent.open<{ outcome: string }>(
        { op: 'resolve', gtid },
        endGraceMs,
      );
      agent.release(channel);
      return outcome === 'committed';
    } catch (error) {
      if (performance.now() > endsAt) throw new InDoubtError(gtid, error);
      await sleep(100);
    }
  }
}
