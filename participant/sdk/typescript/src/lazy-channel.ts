/**
 * A read-only route that is called without a transaction has nothing to coordinate until it makes a call. "Read-only routes
 * without a caller" in `participant/sdk/protocol.md` specifies how it runs without the agent.
 */

import { randomUUIDv7 } from 'node:crypto';
import { type Agent, Channel, outageLimitMs, type Request, repeat, timeoutMs } from './agent.ts';
import type { Engine } from './database.ts';
import type { ReportedError } from './error-reports.ts';
import type { Failure } from './errors.ts';
import { readOnlyScripts } from './read-only-scripts.ts';

/** The agent's default. */
const deadlineMs = 30_000;

/** How soon a waiter for a pool tries again to reach the agent. */
const reportDelayMs = 250;

function isLockTimeout({ code }: ReportedError): boolean {
  return code === '55P03' || code === '1205';
}

/**
 * Replies to the requests of such a route itself, and opens its scope at the agent only when one needs that. The agent never
 * learns of the scope's branches.
 */
export class LazyChannel extends Channel {
  readonly isOpen = false;
  /** Takes the place of the reply to `begin`. */
  readonly opening: { gtid: string; timeout_ms: number; lock_timeout_ms: number };
  readonly #agent: Agent;
  readonly #begin: Request;
  readonly #signal: AbortSignal | undefined;
  readonly #deadline = performance.now() + deadlineMs;
  #branchCount = 0;
  /** Set while the agent has the scope. */
  #opened: Channel | undefined;
  /** Parallel calls must open the scope only once. */
  #previous: Promise<unknown> = Promise.resolve();

  constructor(agent: Agent, routeFields: object, signal?: AbortSignal) {
    super();
    this.opening = { gtid: randomUUIDv7(), timeout_ms: deadlineMs, lock_timeout_ms: agent.lockTimeoutMs };
    this.#agent = agent;
    this.#begin = { op: 'begin', gtid: this.opening.gtid, ...routeFields };
    this.#signal = signal;
  }

  exchange<T>(request: Request, waitMs: number): Promise<T & Partial<Failure>> {
    const reply = this.#previous.then(() => this.#serve(request, waitMs));
    this.#previous = reply.catch(() => {});
    return reply as Promise<T & Partial<Failure>>;
  }

  close(): void {
    this.#opened?.close();
  }

  stopPolling(): void {}

  async #serve(request: Request, waitMs: number): Promise<object> {
    if (request.op === 'branch') return this.#replyToBranch(request);
    if (request.op === 'end' && this.#hasExpired) {
      // The agent has none of the branches, so it would let the scope end after its deadline.
      this.close();
      this.#opened = undefined;
    }
    const ownReply = this.#opened ? {} : await this.#replyOrOpen(request);
    if (!this.#opened) return ownReply;
    const forwarded = { ...request, branches: undefined, undone: undefined };
    const reply = await this.#opened.exchange<object>(forwarded, waitMs);
    if (request.op === 'end') {
      this.#agent.release(this.#opened);
      this.#opened = undefined;
    }
    return reply;
  }

  #replyToBranch({ database = '', engine }: Request): object {
    return readOnlyScripts(engine as Engine, {
      database: database as string,
      gtid: this.opening.gtid,
      number: ++this.#branchCount,
      timeoutMs: this.#remainingMs,
      lockTimeoutMs: this.opening.lock_timeout_ms,
    });
  }

  /** Opens the scope at the agent if that should get the request. Otherwise returns the reply. */
  async #replyOrOpen(request: Request): Promise<object> {
    switch (request.op) {
      case 'independent':
        this.#begin.key = request.key;
        return {};
      case 'pool_wait':
        // Without an agent, the lock timeout ends a deadlock.
        await this.#open(0).catch(() => {});
        return { delay_ms: reportDelayMs };
      case 'end': {
        const error = request.error as ReportedError | undefined;
        // Only the agent can tell whether any other error of a database is temporary.
        if (error?.code && !isLockTimeout(error) && !this.#hasExpired) await this.#open(0).catch(() => {});
        return { ...this.#replyToEnd(error), ran_step: false };
      }
      default:
        await this.#open(outageLimitMs);
        return {};
    }
  }

  #replyToEnd(error: ReportedError | undefined): Failure | { visible: true } {
    const precedesWork = error?.enlist_timeout_ms !== undefined;
    if (this.#hasExpired && !precedesWork) {
      const message = 'the deadline expired before the work finished';
      return { error: 'failed', status: 504, reason: 'deadline', message };
    }
    if (!error) return { visible: true };
    const { message } = error;
    if (error.overloaded) return { error: 'retry', status: 503, reason: 'overload', message };
    const isOutage = precedesWork && (this.#hasExpired || error.code !== undefined);
    if (error.retryable || isLockTimeout(error) || isOutage) return { error: 'retry', status: 503, message };
    return { error: 'failed', status: 500, message };
  }

  /** Sends `begin`, and repeats it for up to `patienceMs` while no agent can serve it. */
  async #open(patienceMs: number): Promise<void> {
    const send = () => this.#agent.open({ ...this.#begin, deadline_ms: this.#remainingMs }, timeoutMs);
    [this.#opened] = await repeat(send, patienceMs, this.#signal);
  }

  /** The scope's timer may fire up to a millisecond early. */
  get #hasExpired(): boolean {
    return performance.now() + 1 >= this.#deadline;
  }

  /** Rounded up, so that a server's timeout follows the deadline. */
  get #remainingMs(): number {
    return Math.max(Math.ceil(this.#deadline - performance.now()), 1);
  }
}
