/** A scope's wait for a connection: first for a slot, and then for the driver's own pool. */

import type { Branch, BranchConnection, RegisteredPool } from './database.ts';
import { RetryableError } from './errors.ts';
import type { ScopeState } from './scope.ts';
import type { SlotRequest } from './slots.ts';
import { standIn } from './stand-in.ts';

/** The time that a driver has for a login, even if the wait for a slot has used up the lock timeout. */
const minCheckoutTimeoutMs = 1_000;

/** How soon a waiter checks again if it had nothing to report, or could not report it. */
const reportRecheckDelayMs = 250;

export class PoolWait {
  readonly #scope: ScopeState;
  readonly #pool: RegisteredPool;
  readonly #timesOutAt: number;

  constructor(scope: ScopeState, pool: RegisteredPool) {
    this.#scope = scope;
    this.#pool = pool;
    this.#timesOutAt = performance.now() + scope.lockTimeoutMs;
  }

  /** Waits until the scope may take a connection. */
  async acquireSlot(): Promise<void> {
    const scope = this.#scope;
    const request = this.#pool.slots.enqueue(scope, Math.min(scope.lockTimeoutMs, scope.remainingMs));
    if (!request) throw this.#overloadError();
    try {
      if (!request.isGranted) await this.#waitFor(request);
    } catch (error) {
      this.#pool.slots.withdraw(request);
      throw error;
    }
  }

  /** Takes a connection from the driver's pool, which code outside any scope can exhaust. */
  async checkOut(branch: Branch): Promise<BranchConnection<object>> {
    const connecting =
      standIn()?.checkOut(this.#scope, this.#pool, branch) ?? this.#pool.driver.connect(branch);
    const timedOut = Promise.withResolvers<undefined>();
    const timeoutMs = Math.max(this.#timesOutAt - performance.now(), minCheckoutTimeoutMs);
    const timer = this.#scheduleBeforeDeadline(() => timedOut.resolve(undefined), timeoutMs);
    const connection = await Promise.race([connecting, timedOut.promise]).finally(() => clearTimeout(timer));
    if (connection) return connection;
    // No driver can withdraw a request for a connection.
    connecting.then((late) => late.close(false)).catch(() => {});
    throw new RetryableError(
      `${this.#poolName} provided no connection within the lock timeout of ${this.#scope.lockTimeoutMs} ms; ` +
        'check that the database is reachable, and that other code does not exhaust the pool',
    );
  }

  async #waitFor(request: SlotRequest): Promise<void> {
    const { signal, gtid } = this.#scope;
    let hasTimedOut = false;
    const wake = () => request.wake?.();
    const timer = this.#scheduleBeforeDeadline(() => {
      hasTimedOut = true;
      wake();
    }, this.#scope.lockTimeoutMs);
    const isWaiting = () => !request.isGranted && !hasTimedOut && !signal.aborted;
    signal.addEventListener('abort', wake);
    try {
      while (isWaiting()) {
        if (gtid) this.#pool.slots.wakeAtStall(request);
        await this.#sleep(request, Infinity);
        if (!isWaiting()) break;
        const delayMs = await this.#report();
        if (isWaiting()) await this.#sleep(request, delayMs);
      }
    } finally {
      clearTimeout(timer);
      signal.removeEventListener('abort', wake);
    }
    signal.throwIfAborted();
    if (!request.isGranted) throw this.#timeoutError();
  }

  /** Returns after the delay, or when the request is woken. */
  async #sleep(request: SlotRequest, delayMs: number): Promise<void> {
    const woken = Promise.withResolvers<void>();
    request.wake = woken.resolve;
    const timer = this.#scheduleBeforeDeadline(woken.resolve, delayMs);
    await woken.promise;
    clearTimeout(timer);
  }

  /** Sends `pool_wait` if the scope could be part of a deadlock. Returns the delay until the next report. */
  async #report(): Promise<number> {
    if (!this.#scope.mayBlockOthers || this.#scope.hasSlowRequest) return reportRecheckDelayMs;
    const holders = this.#pool.slots.youngestHolders();
    if (holders.length === 0) return reportRecheckDelayMs;
    const request = { op: 'pool_wait', database: this.#pool.database, holders };
    try {
      return (await this.#scope.request<{ delay_ms: number }>(request)).delay_ms;
    } catch (error) {
      const isVictim = error instanceof RetryableError && error.reason === 'deadlock';
      if (isVictim && this.#scope.kind === 'callee') this.#pool.slots.reserveForCallees();
      throw error;
    }
  }

  /** Sets no timer if the scope expires first. */
  #scheduleBeforeDeadline(action: () => void, delayMs: number): NodeJS.Timeout | undefined {
    return delayMs < this.#scope.remainingMs ? setTimeout(action, Math.ceil(delayMs)) : undefined;
  }

  #overloadError(): RetryableError {
    const error = new RetryableError(
      `${this.#poolName} is overloaded, so the transaction was rejected instead of queued; ` +
        'retry later, reduce the load, or enlarge the pool',
    );
    error.reason = 'overload';
    return error;
  }

  #timeoutError(): RetryableError {
    return new RetryableError(
      `${this.#poolName} had no free connection within the lock timeout of ${this.#scope.lockTimeoutMs} ms; ` +
        "enlarge the pool, shorten its transactions, or raise the agent's lock_timeout_ms",
    );
  }

  get #poolName(): string {
    const { database } = this.#pool;
    return database === undefined ? 'the pool' : `the pool of the database \`${database}\``;
  }
}
