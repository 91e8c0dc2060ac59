/** A scope's local transaction on one pool, and the savepoints within it. */

import { ambient, withoutScope } from './ambient.ts';
import {
  type Branch,
  type BranchConnection,
  type Engine,
  type RegisteredPool,
  sqliteMessage,
} from './database.ts';
import { DeadlineExceededError, UsageError } from './errors.ts';
import { PoolWait } from './pool-wait.ts';
import { innermostSavepoint, ownSavepoints, Savepoint, unlessRolledBack } from './savepoints.ts';
import type { ScopeState } from './scope.ts';
import { ScriptRunner } from './scripts.ts';
import { findTransactionControl, mayWrite } from './sql.ts';
import { standIn } from './stand-in.ts';

interface HeldConnection {
  readonly connection: BranchConnection<object>;
  readonly runner: ScriptRunner;
}

export type HookEvent = 'commit' | 'rollback';

interface Hook {
  readonly after: HookEvent;
  /** Those of the code that has added it. */
  readonly savepoints: readonly Savepoint[];
  readonly run: () => unknown;
}

/**
 * For a library that combines the statements of several callers. It may combine only those of callers with the same key,
 * and must send them in the asynchronous context of one of those. Otherwise the guards would check the wrong caller.
 */
export function batchKey(): string {
  const context = ambient.getStore();
  const owner = context?.kind === 'request' ? context : context?.scope;
  return [context?.kind, idOf(owner), idOf(innermostSavepoint())].join();
}

const ids = new WeakMap<object, number>();
let idCount = 0;

function idOf(object: object | undefined): number | undefined {
  if (!object) return undefined;
  if (!ids.has(object)) ids.set(object, ++idCount);
  return ids.get(object);
}

export class BranchState implements Branch {
  /** The agent's name for the database. */
  database = '';
  /** Replaces the `end` script. */
  endScript: string[] | undefined;
  receipt: string | undefined;
  /** Whether the application has started a statement, which may have taken a snapshot. */
  hasStatements = false;
  /** Why the branch could not begin, and how much time it had if it got a slot. */
  beginFailure: { error: unknown; timeoutMs?: number } | undefined;
  readonly #scope: ScopeState;
  readonly #pool: RegisteredPool;
  readonly #closed = Promise.withResolvers<void>();
  /** Unset while a script runs, since its caller then closes the connection after an error. */
  #held: HeldConnection | undefined;
  #runningCount = 0;
  /** The savepoints that exist on the server, oldest first. */
  readonly #savepoints: Savepoint[] = [];
  #savepointCount = 0;
  readonly #hooks = new Set<Hook>();

  constructor(scope: ScopeState, pool: RegisteredPool) {
    this.#scope = scope;
    this.#pool = pool;
  }

  get signal(): AbortSignal {
    return this.#scope.signal;
  }

  get closed(): Promise<void> {
    return this.#closed.promise;
  }

  get hasCommitHooks(): boolean {
    return [...this.#hooks].some(({ after }) => after === 'commit');
  }

  /** Takes a connection and runs the `begin` script. Returns the driver's handle. */
  async begin(): Promise<object> {
    const { driver, database } = this.#pool;
    this.#scope.checkOpen();
    // Fail before the wait for a connection, since this transaction's callers may hold all of them.
    let scripts = this.#scope.isRejected(database)
      ? await this.#scope.takeScripts(database, driver.engine)
      : undefined;
    const wait = new PoolWait(this.#scope, this.#pool);
    // During an outage, other handlers hold the slots. That wait must cost a message no attempt either.
    const { isJob } = this.#scope;
    if (!isJob) await this.#acquireSlot(wait);
    let connection: BranchConnection<object> | undefined;
    let runner: ScriptRunner | undefined;
    const timeoutMs = this.#scope.remainingMs;
    const aborted = Promise.withResolvers<never>();
    aborted.promise.catch(() => {});
    const onAbort = () => {
      const error = this.signal.reason;
      if (error instanceof DeadlineExceededError) this.beginFailure ??= { error, timeoutMs };
      aborted.reject(error);
    };
    this.signal.addEventListener('abort', onAbort);
    try {
      if (isJob) await wait.acquireSlot();
      connection = await wait.checkOut(this);
      scripts ??= await this.#scope.takeScripts(database, driver.engine);
      this.database = scripts.database;
      if (scripts.engine !== driver.engine && scripts.engine !== 'local') {
        if (driver.engine === 'sqlite') this.reject(sqliteMessage);
        this.reject(
          `the pool is for ${driver.engine}, but the agent's database is ${scripts.engine}; check both URLs`,
        );
      }
      this.#scope.checkOpen();
      runner = new ScriptRunner(connection, scripts);
      // A server that has gone silent would otherwise keep the connection and its slot.
      await Promise.race([runner.begin(), aborted.promise]);
      this.#scope.checkOpen();
      this.#held = { connection, runner };
      return connection.handle;
    } catch (error) {
      if (this.#scope.isOpen) this.beginFailure = { error, timeoutMs };
      await this.#leavePool(runner ? runner.close({ isBusy: false }) : connection?.close(false));
      throw error;
    } finally {
      this.signal.removeEventListener('abort', onAbort);
    }
  }

  /** Runs the `end` script, and gives up the connection. */
  async end(): Promise<void> {
    const held = this.#takeConnection();
    if (!held) return;
    try {
      this.receipt = await held.runner.end(this.endScript);
    } finally {
      await this.#close(held);
    }
  }

  /** Rolls the branch back, and gives up the connection. Has no effect during a script, or after `end`. */
  async rollBack({ wasInterrupted }: { wasInterrupted: boolean }): Promise<void> {
    const held = this.#takeConnection();
    if (!held) return;
    if (wasInterrupted) {
      // Work in `outside` may be waiting for this branch's locks, and would commit as soon as they are released.
      for (const id of this.#pool.takeOutsideConnections(this.#scope)) {
        await held.connection.execute(cancelSql(this.#pool.driver.engine, id)).catch(() => {});
      }
    }
    await this.#close(held);
  }

  async statement<T>(sql: string, send: () => Promise<T>): Promise<T> {
    this.#admitStatement();
    const command = findTransactionControl(this.#pool.driver.engine, sql);
    if (command) {
      this.reject(
        `the work sent ${command} on an enlisted connection, whose transaction Synod controls; ` +
          'use `txn.savepoint` for a local transaction, or `outside` to commit alone',
      );
    }
    this.#recordWrite(sql);
    return this.#scope.track(() => this.#scope.lockOrder.afterLocks(() => this.#send(send)));
  }

  track<T>(operation: () => PromiseLike<T>): Promise<T> {
    return this.#scope.track(operation);
  }

  run<T>(work: () => T | PromiseLike<T>): Promise<T> {
    return this.#scope.runNested(work);
  }

  savepoint<T>(work: () => T | PromiseLike<T>): Promise<T> {
    return this.#scope.track(async () => {
      this.#admitStatement();
      const name = `synod_local_${++this.#savepointCount}`;
      const savepoint = new Savepoint(this.#scope, this, name);
      this.#scope.savepoints.add(savepoint);
      this.#savepoints.push(savepoint);
      try {
        await this.#execute(`SAVEPOINT ${name}`);
        const value = await savepoint.enter(work);
        savepoint.state = 'committed';
        return value;
      } catch (error) {
        await this.#rollBackTo(savepoint, error);
        await this.runHooks('rollback', savepoint);
        throw error;
      } finally {
        await this.#releaseFinished();
      }
    });
  }

  beforeCommit(hook: () => unknown): void {
    this.#scope.beforeCommitHooks.push(hook);
  }

  afterCommit(hook: () => unknown): void {
    // The savepoint may be on another database.
    this.#addHook('commit', unlessRolledBack(this.#scope, hook));
  }

  afterRollback(hook: () => unknown): void {
    this.#addHook('rollback', hook);
  }

  /** Runs the hooks for the outcome of the scope or of one savepoint, and drops those for the other outcome. */
  async runHooks(outcome: HookEvent, savepoint?: Savepoint): Promise<void> {
    const hooks = [...this.#hooks].filter((hook) => !savepoint || hook.savepoints.includes(savepoint));
    if (outcome === 'rollback') hooks.reverse();
    for (const hook of hooks) {
      this.#hooks.delete(hook);
      if (hook.after === outcome) await this.#scope.runHook(hook.run);
    }
  }

  fail(error: unknown): void {
    this.#scope.fail(error);
  }

  reject(message: string): never {
    const error = new UsageError(message);
    this.#scope.fail(error);
    throw error;
  }

  async #send<T>(send: () => Promise<T>): Promise<T> {
    this.#scope.checkOpen();
    this.hasStatements = true;
    this.#runningCount++;
    standIn()?.onBranchActivity(this);
    try {
      return await withoutScope(send);
    } catch (error) {
      this.#scope.errors.remember(error);
      throw error;
    } finally {
      this.#runningCount--;
      standIn()?.onBranchActivity(this);
    }
  }

  async #acquireSlot(wait: PoolWait): Promise<void> {
    try {
      await wait.acquireSlot();
    } catch (error) {
      if (this.#scope.isOpen) this.beginFailure = { error };
      throw error;
    }
  }

  #addHook(after: HookEvent, run: () => unknown): void {
    this.#scope.checkOpen();
    const savepoints = ownSavepoints(this.#scope).filter(({ branch }) => branch === this);
    const isUndone = savepoints.some(({ state }) => state === 'rolled back');
    if (!isUndone) this.#hooks.add({ after, savepoints, run });
  }

  /** Checks that the calling code may send a statement, and records whose savepoints it follows. */
  #admitStatement(): void {
    this.#scope.checkOpen();
    const context = ambient.getStore();
    if (context?.kind === 'outside' && context.scope === this.#scope) {
      this.reject(
        "an enlisted handle was used in `outside` or a step's try, which commit alone; use the pool there",
      );
    }
    const own = ownSavepoints(this.#scope);
    if (own.some(({ branch, state }) => branch === this && state === 'rolled back')) {
      this.reject(
        'a statement was sent after its local transaction had rolled back; await all of its promises',
      );
    }
    for (const savepoint of this.#savepoints) savepoint.isShared ||= !own.includes(savepoint);
  }

  /** Records a write that the rollback of a savepoint on another database could not undo. */
  #recordWrite(sql: string): void {
    const own = ownSavepoints(this.#scope);
    const isInOtherDatabase = own.some(({ branch }) => branch !== this);
    if (isInOtherDatabase && mayWrite(this.#pool.driver.engine, sql)) own.at(-1)?.writtenBranches.add(this);
  }

  async #rollBackTo(savepoint: Savepoint, cause: unknown): Promise<void> {
    savepoint.state = 'rolled back';
    const later = this.#savepoints.splice(this.#savepoints.indexOf(savepoint) + 1);
    if (savepoint.isShared || later.some(({ state }) => state === 'open')) {
      const message =
        'a local transaction failed while other code used its connection, so its rollback would undo that ' +
        "code's writes; run them one after the other";
      return this.#scope.fail(new UsageError(message, { cause }));
    }
    // After a deadlock, MySQL has rolled back the whole transaction.
    await this.#execute(`ROLLBACK TO SAVEPOINT ${savepoint.name}`).catch(() => this.#scope.fail(cause));
  }

  /** Releasing a savepoint destroys all later ones, so this stops at the latest one that is still open. */
  async #releaseFinished(): Promise<void> {
    const lastOpen = this.#savepoints.findLastIndex(({ state }) => state === 'open');
    const [oldest] = this.#savepoints.splice(lastOpen + 1);
    if (oldest)
      await this.#execute(`RELEASE SAVEPOINT ${oldest.name}`).catch((error) => this.#scope.fail(error));
  }

  #execute(sql: string): Promise<void> {
    return this.#scope.lockOrder.afterLocks(async () => {
      this.#scope.checkOpen();
      await withoutScope(() => this.#held?.connection.execute(sql));
    });
  }

  #takeConnection(): HeldConnection | undefined {
    const held = this.#held;
    this.#held = undefined;
    return held;
  }

  #close({ runner }: HeldConnection): Promise<void> {
    return this.#leavePool(runner.close({ isBusy: this.#runningCount > 0 }));
  }

  async #leavePool(closing: Promise<void> | undefined): Promise<void> {
    await closing?.catch(this.#scope.agent.onError);
    this.#pool.takeOutsideConnections(this.#scope);
    this.#pool.slots.release(this.#scope);
    this.#closed.resolve();
  }
}

function cancelSql(engine: Engine, connectionId: number): string {
  if (engine === 'mysql') return `KILL QUERY ${connectionId}`;
  return `SELECT pg_cancel_backend(${connectionId}) WHERE pg_backend_pid() = ANY (pg_blocking_pids(${connectionId}))`;
}
