/** The lifetime of a scope: its branches, its running work, and its `end` request. */

import { setMaxListeners } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
import { type Agent, type Channel, type Request, timeoutMs } from './agent.ts';
import { ambient, surroundingScope, withoutScope } from './ambient.ts';
import { BranchState, type HookEvent } from './branch.ts';
import { type Engine, type Enlistable, type RegisteredPool, registrationOf } from './database.ts';
import { ErrorReporter } from './error-reports.ts';
import { AbortedError, DeadlineExceededError, inDoubtFromReply, UsageError } from './errors.ts';
import { admitHooks } from './hooks.ts';
import { LazyChannel } from './lazy-channel.ts';
import { LockOrder } from './lock-order.ts';
import {
  findUndone,
  ownSavepoints,
  type Savepoint,
  unlessRolledBack,
  withoutSavepoints,
} from './savepoints.ts';
import type { Scripts } from './scripts.ts';

/** After the deadline, the agent may still wait 15 s for an outcome, and then 10 s until the commit is visible. */
export const endGraceMs = 30_000;

/** A rollback waits for a running statement. After this long, the agent terminates the connection instead. */
const rollbackWaitMs = 500;

/** How long the scripts in the reply that opens a scope can be used, since their timeouts are relative. */
const offerLifetimeMs = 1_000;

export interface Opening {
  gtid?: string;
  timeout_ms: number;
  lock_timeout_ms?: number;
  branches?: Record<string, Scripts | null>;
  rejected?: string[];
}

export interface Ending {
  visible?: boolean;
  ran_step?: boolean;
  headers?: Record<string, string>;
  output?: string;
  ticket?: string;
  timeout_ms?: number;
}

/** Holds what was thrown, which can be any value. */
export interface Thrown {
  error: unknown;
}

interface Enlisted {
  branch: BranchState;
  handle: Promise<object>;
}

const states = new WeakMap<Scope, ScopeState>();

/** The branch of every handle that `enlist` has returned. */
export const enlistedHandles = new WeakMap<object, BranchState>();

/** A transaction, or the local transaction of a message's or a barrier's handler. Pass it to the code that is part of it. */
export class Scope {
  /** @internal */
  constructor(state: ScopeState) {
    states.set(this, state);
  }

  /** Aborts at the deadline, and when the work fails or its caller goes away. */
  get signal(): AbortSignal {
    return stateOf(this).signal;
  }

  /** Returns this scope's handle for a registered pool or library. It rejects statements once the scope has ended. */
  enlist<Handle>(target: Enlistable<Handle>): Promise<Handle> {
    const state = stateOf(this);
    return state.runNested(() => state.enlist(target).handle as Promise<Handle>);
  }

  /**
   * Runs a part of the work that must not commit in half. The scope fails if that part throws, even if the error is
   * caught, or if it is still running at the end, for example because it has lost a `Promise.race`.
   */
  run<T>(work: (scope: this) => T | PromiseLike<T>): Promise<T> {
    return stateOf(this).runNested(() => work(this));
  }

  /** Prevents the commit, as if the work had thrown this error. Has no effect once the work has ended. */
  fail(error: unknown): void {
    const state = stateOf(this);
    if (!state.hasEnded) state.fail(error);
  }

  /**
   * Runs `hook` at most once, outside the scope, if that commits and the calling code's savepoint has not rolled back. Its
   * error goes to the option `onError`. In a called service, it runs in the background once that service's branches have
   * committed. It is lost if the process dies.
   */
  afterCommit(hook: () => unknown): void {
    const state = stateOf(this);
    state.checkOpen();
    state.afterCommitHooks.push(unlessRolledBack(state, hook));
  }

  /**
   * Runs a local transaction on one database. If `work` throws, its writes there are undone, and the scope can continue.
   * The scope fails instead if other code has used the handle in the meantime, or if `work` has run a step, has written to
   * another database, or has made a writing call that is not discarded.
   */
  savepoint<Handle, T>(target: Enlistable<Handle>, work: (handle: Handle) => T | PromiseLike<T>): Promise<T> {
    const state = stateOf(this);
    return state.track(async () => {
      const handle = await this.enlist(target);
      return state.enlist(target).branch.savepoint(() => work(handle));
    });
  }
}

export function stateOf(scope: Scope): ScopeState {
  const state = states.get(scope);
  if (!state)
    throw new UsageError('expected the `txn` that `synod.transaction` or `join` passes to its callback');
  return state;
}

/** One attempt of a transaction, one incoming call, or one run of a handler. */
export class ScopeState {
  readonly agent: Agent;
  readonly channel: Channel;
  readonly kind: 'initiator' | 'callee' | 'consumer' | 'step' | 'barrier';
  readonly gtid: string;
  readonly beganAtMs = Date.now();
  /** Limits the wait for a connection. A consumer has no limit, and waits until its deadline. */
  readonly lockTimeoutMs: number;
  /** The scope whose `outside` work has begun this one, until this one ends. */
  parent = surroundingScope();
  /** Whether a step may have run. Until the reply to `end` says otherwise, each call counts as one. */
  ranStep = false;
  /** Whether the work has returned, or has been given up. */
  hasEnded = false;
  /** Whether the channel is a worker's, which keeps it after the scope. */
  isJob = false;
  isReadOnly = false;
  isRollbackOnly = false;
  readonly beforeCommitHooks: (() => unknown)[] = [];
  /** Those of a library belong to its branch. */
  readonly afterCommitHooks: (() => unknown)[] = [];
  /** All that the scope has opened, on any database. */
  readonly savepoints = new Set<Savepoint>();
  readonly errors = new ErrorReporter();
  readonly lockOrder = new LockOrder();
  #hookFailureCount = 0;
  /** The number of the application's callbacks that have not settled. */
  #enteredCount = 0;
  #hasWorkSucceeded = false;
  #offers: Record<string, Scripts | null>;
  /** The databases in which a branch would overlap with an earlier one. */
  #rejected: string[];
  #key: string | undefined;
  /** When each database's scripts were taken, in microseconds since the scope was opened. */
  readonly #startTimes = new Map<string, number>();
  readonly #openedAt = performance.now();
  readonly #deadline: number;
  readonly #controller = new AbortController();
  /** With the drivers' handles. */
  readonly #branches = new Map<RegisteredPool, Enlisted>();
  /** By the pool or library that the application has enlisted. Several may share a branch. */
  readonly #targets = new Map<object, Enlisted>();
  #runningCount = 0;
  #slowRequestCount = 0;
  /** Whether the scope has sent `call`, `try` or `lock`. */
  #mayHoldRemoteLocks = false;
  #failure: Thrown | undefined;

  constructor(agent: Agent, channel: Channel, kind: ScopeState['kind'], opening: Opening) {
    this.agent = agent;
    this.kind = kind;
    this.gtid = opening.gtid ?? '';
    this.lockTimeoutMs = opening.lock_timeout_ms ?? Infinity;
    this.channel = channel;
    this.#deadline = this.#openedAt + opening.timeout_ms;
    this.#offers = opening.branches ?? {};
    this.#rejected = opening.rejected ?? [];
    setMaxListeners(0, this.signal);
  }

  /** Aborts when the scope is rolled back. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  get remainingMs(): number {
    return Math.max(Math.ceil(this.#deadline - performance.now()), 1);
  }

  /** Whether this is a consumer or barrier, whose local transaction records that it has run. */
  get isRecorded(): boolean {
    return this.kind === 'consumer' || this.kind === 'barrier';
  }

  get isOpen(): boolean {
    return !this.hasEnded && !this.#failure;
  }

  /** Whether the application's work is running. It can continue after the deadline. */
  get isWorking(): boolean {
    return !this.hasEnded || this.#enteredCount > 0;
  }

  /** Whether the work has been rolled back, and its deadline has not passed. */
  get hasJustAborted(): boolean {
    return this.signal.aborted && performance.now() < this.#deadline;
  }

  /** Whether the scope's transaction may hold a lock or a slot. */
  get mayBlockOthers(): boolean {
    return this.kind === 'callee' || this.#startTimes.size > 0 || this.#mayHoldRemoteLocks;
  }

  /** Whether a further request would have to wait for one that the agent cannot answer from memory. */
  get hasSlowRequest(): boolean {
    return this.#slowRequestCount > 0;
  }

  hasBranchOn(pool: RegisteredPool): boolean {
    return !this.hasEnded && this.#branches.has(pool);
  }

  checkOpen(): void {
    if (this.hasEnded) {
      throw new UsageError(
        'a transaction or its handle was used after its end; await all of its promises, or use the pool in `outside`',
      );
    }
    if (this.#failure) throw this.#failure.error;
  }

  /** Prevents the commit, and all further statements and requests, even if the work catches this error. */
  fail(error: unknown): void {
    this.#failure ??= { error };
  }

  /** Runs an operation that prevents the commit until it has finished. */
  async track<T>(operation: () => T | PromiseLike<T>): Promise<T> {
    this.checkOpen();
    this.#runningCount++;
    try {
      return await operation();
    } finally {
      this.#runningCount--;
    }
  }

  /** Like `track`, for an operation that must also succeed. It is guarded whichever context it is called from. */
  runNested<T>(work: () => T | PromiseLike<T>): Promise<T> {
    return this.track(async () => {
      try {
        return await this.#enter(work);
      } catch (error) {
        this.fail(error);
        throw error;
      }
    });
  }

  async request<T>(request: Request): Promise<T> {
    this.checkOpen();
    const isSlow = request.op === 'try' || request.op === 'lock';
    this.#mayHoldRemoteLocks ||= isSlow || request.op === 'call';
    if (isSlow) this.#slowRequestCount++;
    try {
      return await this.channel.request<T>(request, this.remainingMs + timeoutMs);
    } finally {
      if (isSlow) this.#slowRequestCount--;
    }
  }

  async beginCall(method: string, url: string): Promise<{ call: string; headers: Record<string, string> }> {
    // The agent must check each later branch against those of this call.
    this.#offers = {};
    const reply = await this.request<{ call: string; headers: Record<string, string> }>({
      op: 'call',
      method,
      target: `${method} ${url}`,
      branches: this.#describeBranches(),
    });
    ownSavepoints(this).at(-1)?.calls.push(reply.call);
    return reply;
  }

  /** Waits for a lock, and returns its fencing token. The agent rejects the lock if a branch's snapshot may be older. */
  lock(name: string): Promise<string> {
    return this.lockOrder.lock(async () => {
      const request = { op: 'lock', name, branches: this.#describeBranches({ isForLock: true }) };
      return (await this.request<{ token: string }>(request)).token;
    });
  }

  async setKey(key: string): Promise<void> {
    if (key === this.#key) return;
    if (this.#key !== undefined) {
      throw new UsageError(
        `\`independentBy\` was given '${key}' after '${this.#key}'; a scope has only one key`,
      );
    }
    if (this.#branches.size > 0) {
      throw new UsageError(
        '`independentBy` was called after the scope had begun a branch; call it before `enlist`',
      );
    }
    this.#key = key;
    const reply = await this.request<{ rejected?: string[] }>({ op: 'independent', key });
    this.#rejected = reply.rejected ?? [];
  }

  isRejected(database: string | undefined): boolean {
    return database === undefined ? this.#rejected.length > 0 : this.#rejected.includes(database);
  }

  /** Returns the scripts for a new branch, which must start them at once. */
  async takeScripts(database: string | undefined, engine: Engine): Promise<Scripts> {
    this.checkOpen();
    // Anything but the agent must be told the engine.
    const request = { op: 'branch', database, ...(this.channel instanceof LazyChannel && { engine }) };
    const scripts = this.#offerFor(database) ?? (await this.request<Scripts>(request));
    if (this.#startTimes.has(scripts.database)) {
      throw new UsageError(
        `this scope has enlisted another pool for the database \`${scripts.database}\`; use that one, ` +
          'or register this pool with the name of its own database',
      );
    }
    this.#startTimes.set(scripts.database, Math.round(1_000 * (performance.now() - this.#openedAt)));
    return scripts;
  }

  enlist(target: object): Enlisted {
    const known = this.#targets.get(target);
    if (known) return known;
    const { pool, open } = registrationOf(target);
    const { branch, handle: driverHandle } = this.#branches.get(pool) ?? this.#beginBranch(pool);
    const handle = withoutScope(async () => {
      const opened = await withoutSavepoints(async () => open(await driverHandle, branch));
      // A mock is its own handle, in all scopes.
      if (opened !== target) enlistedHandles.set(opened, branch);
      return opened;
    });
    this.#targets.set(target, { branch, handle });
    return { branch, handle };
  }

  async setOutput(output: string): Promise<void> {
    this.#checkFinished();
    for (const { branch } of this.#branches.values()) {
      branch.endScript = (await this.request<{ end: string[] }>({ op: 'output', output })).end;
    }
  }

  /**
   * Runs the application's work, and then each branch's `end` script. After an error, it rolls all branches back. At the
   * deadline or the signal, it does not wait for the work, whose handles then reject statements.
   */
  async run<T>(work: () => T | PromiseLike<T>, signal?: AbortSignal): Promise<T> {
    const expire = () =>
      this.#abort(new DeadlineExceededError('the deadline expired before the work finished'));
    const timer = setTimeout(expire, this.remainingMs);
    const forward = () => this.#abort(signal?.reason);
    signal?.addEventListener('abort', forward);
    const aborted = new Promise<never>((_, reject) => {
      this.signal.addEventListener('abort', () => reject(this.signal.reason));
    });
    aborted.catch(() => {});
    try {
      signal?.throwIfAborted();
      const value = await Promise.race([aborted, this.#enter(work)]);
      this.#checkFinished();
      for (const hook of this.beforeCommitHooks) {
        await Promise.race([aborted, this.#enter(hook)]);
        this.#checkFinished();
      }
      if (this.#waitsForCommit) admitHooks(this);
      this.hasEnded = true;
      this.#hasWorkSucceeded = true;
      await Promise.race([aborted, this.#endBranches()]);
      return value;
    } catch (thrown) {
      const error = this.#errorToReport(thrown);
      const wasInterrupted = this.signal.aborted;
      this.#abort(error);
      const rollbacks = this.#eachBranch((branch) => branch.rollBack({ wasInterrupted }));
      await Promise.race([Promise.all(rollbacks), sleep(rollbackWaitMs, 0, { ref: false })]);
      throw error;
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener('abort', forward);
      // A job that schedules its own next run would otherwise keep all earlier scopes in memory.
      this.parent = undefined;
    }
  }

  /** Reports the result to the agent, and returns its reply, which may be an error or a worker's next job. */
  async end(failure?: Thrown, asksForJob = false) {
    const waitMs = failure ? 2 * timeoutMs : this.remainingMs + endGraceMs;
    const reportsBranches = this.kind !== 'step' && this.kind !== 'barrier';
    const request = {
      op: 'end',
      error: failure && this.#describe(failure.error),
      branches: reportsBranches ? this.#describeBranches() : undefined,
      undone: this.kind === 'initiator' || this.kind === 'callee' ? findUndone(this.savepoints) : undefined,
      hooks: !failure && this.#waitsForCommit ? true : undefined,
      next: asksForJob || undefined,
    };
    const reply = await this.channel.exchange<Ending>(request, waitMs);
    this.ranStep = reply.ran_step ?? this.ranStep;
    if (!this.isJob) this.agent.release(this.channel);
    return reply;
  }

  /** Like `end`, for a handler, whose `end` script commits. If that script has failed, the outcome is unknown. */
  async endHandler(failure?: Thrown, { wantsJob } = { wantsJob: false }) {
    try {
      // The hooks run after the reply, which may take 5 s if it waits for a job.
      return await this.end(failure, wantsJob && !failure && !this.#hasCommitHooks);
    } catch (error) {
      if (this.kind !== 'barrier' || !this.#hasWorkSucceeded) throw error;
      throw inDoubtFromReply({ error: 'in_doubt', status: 503, message: String(error) });
    } finally {
      if (!failure) await this.runHooks('commit');
      else if (!this.#hasWorkSucceeded) await this.runHooks('rollback');
    }
  }

  /** Runs the hooks for this outcome, and returns the number of those that have failed. */
  async runHooks(outcome: HookEvent): Promise<number> {
    this.#hookFailureCount = 0;
    for (const { branch } of this.#branches.values()) await branch.runHooks(outcome);
    if (outcome === 'commit') for (const hook of this.afterCommitHooks) await this.runHook(hook);
    return this.#hookFailureCount;
  }

  async runHook(hook: () => unknown): Promise<void> {
    try {
      await hook();
    } catch (error) {
      // The caller would take this error for the outcome.
      this.agent.onError(error);
      this.#hookFailureCount++;
    }
  }

  /** Whether this is a callee with after-commit hooks. */
  get #waitsForCommit(): boolean {
    return this.kind === 'callee' && this.#hasCommitHooks;
  }

  get #hasCommitHooks(): boolean {
    return (
      this.afterCommitHooks.length > 0 ||
      [...this.#branches.values()].some(({ branch }) => branch.hasCommitHooks)
    );
  }

  #offerFor(database: string | undefined): Scripts | null | undefined {
    if (this.isRejected(database)) return undefined;
    if (performance.now() - this.#openedAt > offerLifetimeMs) return undefined;
    if (database !== undefined) return this.#offers[database];
    const offers = Object.values(this.#offers);
    return offers.length === 1 ? offers[0] : undefined;
  }

  #eachBranch<T>(action: (branch: BranchState) => T): T[] {
    return withoutScope(() => [...this.#branches.values()].map(({ branch }) => action(branch)));
  }

  /** Lists each branch whose scripts were taken, even if they have failed. */
  #describeBranches({ isForLock } = { isForLock: false }) {
    const branches = new Map(this.#eachBranch((branch) => [branch.database, branch] as const));
    return Object.fromEntries(
      [...this.#startTimes].map(([database, start_us]) => {
        const { receipt, hasStatements = false } = branches.get(database) ?? {};
        return [database, isForLock ? { start_us, has_statements: hasStatements } : { start_us, receipt }];
      }),
    );
  }

  /** Prefers a guard's error, which names the remedy, and which an ORM may have wrapped. */
  #errorToReport(thrown: unknown): unknown {
    const misuse = this.#failure?.error;
    if (!(misuse instanceof UsageError)) return thrown;
    // A savepoint that could not roll back matters only to work that continues. Its cause may be a retryable deadlock.
    return misuse.cause && misuse.cause === thrown ? thrown : misuse;
  }

  /** Prefers the error of a branch that could not begin, which the work may have wrapped or replaced. */
  #describe(error: unknown) {
    for (const { branch } of this.#branches.values()) {
      if (!branch.beginFailure) continue;
      return {
        ...this.errors.describe(branch.beginFailure.error),
        enlist_timeout_ms: branch.beginFailure.timeoutMs,
      };
    }
    return this.errors.describe(error);
  }

  #enter<T>(work: () => T | PromiseLike<T>): Promise<T> {
    // Some promises, such as Prisma's and Drizzle's, start only when they are awaited.
    return ambient.run({ kind: 'scope', scope: this }, async () => {
      this.#enteredCount++;
      try {
        return await work();
      } finally {
        this.#enteredCount--;
      }
    });
  }

  #abort(reason: unknown): void {
    this.hasEnded = true;
    this.#controller.abort(reason);
  }

  #beginBranch(pool: RegisteredPool): Enlisted {
    const branch = new BranchState(this, pool);
    const enlisted = { branch, handle: this.lockOrder.enlist(() => withoutScope(() => branch.begin())) };
    this.#branches.set(pool, enlisted);
    return enlisted;
  }

  /** Throws unless the work, which has just returned, is complete. */
  #checkFinished(): void {
    this.checkOpen();
    if (this.isRollbackOnly) throw new AbortedError('the work was marked as rollback-only');
    if (this.#runningCount > 0) {
      throw new UsageError(
        'the work returned while a statement, a step, a local transaction or a `txn.run` was still running, ' +
          'so only a part of it would commit; await all of its promises',
      );
    }
    if (this.isRecorded && this.#branches.size === 0) {
      throw new UsageError('a handler must enlist its database, which records it, even if it writes nothing');
    }
  }

  async #endBranches(): Promise<void> {
    // The agent must not roll back before every prepare has ended.
    const results = await Promise.allSettled(this.#eachBranch((branch) => branch.end()));
    const failed = results.find((result) => result.status === 'rejected');
    if (failed) throw failed.reason;
  }
}
