/** A scope's local transaction on one pool, and the savepoints within it. */

import { AsyncLocalStorage } from 'node:async_hooks';
import { ambient, withoutScope } from './ambient.ts';
import type { Branch, BranchConnection, Engine, RegisteredPool } from './database.ts';
import { DeadlineExceededError, UsageError } from './errors.ts';
import type { ScopeState } from './scope.ts';

interface Scripts {
  engine: Engine;
  begin: string[];
  end: string[];
}

interface Savepoint {
  readonly branch: BranchState;
  readonly name: string;
  state: 'open' | 'committed' | 'rolled back';
  /** Whether other code has sent a statement since, which a rollback would undo too. */
  isShared: boolean;
}

/** The savepoints whose work the calling code is part of. */
const ownSavepoints = new AsyncLocalStorage<readonly Savepoint[]>();

/**
 * For a library that combines the statements of several callers. It may combine only those of callers with the same key,
 * and must send them in the asynchronous context of one of those. Otherwise the guards would check the wrong caller.
 */
export function batchKey(): string {
  const context = ambient.getStore();
  const owner = context?.kind === 'request' ? context : context?.scope;
  const savepoint = ownSavepoints.getStore()?.at(-1);
  return [context?.kind, idOf(owner), idOf(savepoint)].join();
}

const ids = new WeakMap<object, number>();
let idCount = 0;

function idOf(object: object | undefined): number | undefined {
  if (!object) return undefined;
  if (!ids.has(object)) ids.set(object, ++idCount);
  return ids.get(object);
}

export class BranchState implements Branch {
  endScript: string[] = [];
  /** Why the branch could not begin, and how much time it had. */
  beginFailure: { error: unknown; timeoutMs: number } | undefined;
  readonly #scope: ScopeState;
  readonly #pool: RegisteredPool;
  readonly #closed = Promise.withResolvers<void>();
  #connection: BranchConnection<object> | undefined;
  /** The savepoints that exist on the server, oldest first. */
  readonly #savepoints: Savepoint[] = [];
  #savepointCount = 0;
  /** Stays set if a script fails. The connection may then lead to a former primary. */
  #isInScript = false;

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

  /** Takes a connection and runs the `begin` script. Returns the driver's handle. */
  async begin(): Promise<object> {
    const { driver, database } = this.#pool;
    // During an outage, other handlers hold the slots. That wait must cost a message no attempt either.
    const isConsumer = this.#scope.kind === 'consumer';
    if (!isConsumer) await this.#pool.acquireSlot(this.#scope);
    let connection: BranchConnection<object> | undefined;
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
      if (isConsumer) await this.#pool.acquireSlot(this.#scope);
      connection = await driver.connect(this);
      const scripts = await this.#scope.request<Scripts>({ op: 'branch', database });
      if (scripts.engine !== driver.engine) {
        this.reject(
          `the pool is for ${driver.engine}, but the agent's database is ${scripts.engine}; check both URLs`,
        );
      }
      this.#isInScript = true;
      // A server that has gone silent would otherwise keep the connection and its slot.
      await Promise.race([connection.begin(scripts.begin), aborted.promise]);
      this.#isInScript = false;
      this.#scope.checkOpen();
      this.endScript = scripts.end;
      this.#connection = connection;
      return connection.handle;
    } catch (error) {
      if (this.#scope.isOpen) this.beginFailure = { error, timeoutMs };
      await this.#close(connection, true);
      throw error;
    } finally {
      this.signal.removeEventListener('abort', onAbort);
    }
  }

  /** Runs the `end` script, and gives up the connection. */
  async end(): Promise<void> {
    const connection = this.#takeConnection();
    this.#isInScript = true;
    try {
      for (const sql of this.endScript) await connection?.execute(sql);
      this.#isInScript = false;
    } finally {
      await this.#close(connection, false);
    }
  }

  /** Has no effect during `begin` or `end`, which close the connection themselves. */
  async rollBack({ wasInterrupted }: { wasInterrupted: boolean }): Promise<void> {
    const connection = this.#takeConnection();
    if (!connection) return;
    if (wasInterrupted) {
      // Work in `outside` may be waiting for this branch's locks, and would commit as soon as they are released.
      for (const id of this.#pool.takeOutsideConnections(this.#scope)) {
        await connection.execute(cancelSql(this.#pool.driver.engine, id)).catch(() => {});
      }
    }
    await this.#close(connection, true);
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
    return this.#scope.track(() => withoutScope(send));
  }

  track<T>(operation: () => PromiseLike<T>): Promise<T> {
    return this.#scope.track(operation);
  }

  savepoint<T>(work: () => T | PromiseLike<T>): Promise<T> {
    return this.#scope.track(async () => {
      this.#admitStatement();
      const name = `synod_local_${++this.#savepointCount}`;
      const savepoint: Savepoint = { branch: this, name, state: 'open', isShared: false };
      this.#savepoints.push(savepoint);
      try {
        await this.#execute(`SAVEPOINT ${name}`);
        const own = [...(ownSavepoints.getStore() ?? []), savepoint];
        const value = await ownSavepoints.run(own, async () => await work());
        savepoint.state = 'committed';
        return value;
      } catch (error) {
        await this.#rollBackTo(savepoint, error);
        throw error;
      } finally {
        await this.#releaseFinished();
      }
    });
  }

  reject(message: string): never {
    const error = new UsageError(message);
    this.#scope.fail(error);
    throw error;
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
    const own = ownSavepoints.getStore() ?? [];
    if (own.some(({ branch, state }) => branch === this && state === 'rolled back')) {
      this.reject(
        'a statement was sent after its local transaction had rolled back; await all of its promises',
      );
    }
    for (const savepoint of this.#savepoints) savepoint.isShared ||= !own.includes(savepoint);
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

  async #execute(sql: string): Promise<void> {
    this.#scope.checkOpen();
    await withoutScope(() => this.#connection?.execute(sql));
  }

  #takeConnection(): BranchConnection<object> | undefined {
    const connection = this.#connection;
    this.#connection = undefined;
    return connection;
  }

  async #close(connection: BranchConnection<object> | undefined, hasFailed: boolean): Promise<void> {
    if (this.#isInScript) connection?.destroy();
    else await connection?.close(hasFailed).catch(this.#scope.agent.onError);
    this.#pool.takeOutsideConnections(this.#scope);
    this.#pool.releaseSlot(this.#scope);
    this.#closed.resolve();
  }
}

function cancelSql(engine: Engine, connectionId: number): string {
  if (engine === 'mysql') return `KILL QUERY ${connectionId}`;
  return `SELECT pg_cancel_backend(${connectionId}) WHERE pg_backend_pid() = ANY (pg_blocking_pids(${connectionId}))`;
}

const quotedOrComment = {
  postgres:
    /\be'[^'\\]*(?:(?:\\.|'')[^'\\]*)*'|'[^']*'|"[^"]*"|(\$(?:[a-z_]\w*)?\$).*?\1|--[^\n]*|\/\*.*?\*\//gis,
  mysql: /'[^'\\]*(?:\\.[^'\\]*)*'|"[^"\\]*(?:\\.[^"\\]*)*"|`[^`]*`|(?:--\s|#)[^\n]*|\/\*.*?\*\//gs,
};

const transactionControl = {
  postgres:
    /(?:^|;)\s*(begin|(?:start|prepare)\s+transaction|commit|end|rollback|abort|savepoint|release)\b/i,
  // With other words after it, BEGIN starts a compound statement.
  mysql: /(?:^|;)\s*(begin(?=\s*(?:work|;|$))|start\s+transaction|commit|rollback|savepoint|release|xa)\b/i,
};

/**
 * Returns the first command in `sql` that begins or ends a transaction or a savepoint. Such SQL does not show which code
 * the following statements belong to, so a rollback could undo the writes of a concurrent promise.
 */
function findTransactionControl(engine: Engine, sql: string): string | undefined {
  return transactionControl[engine].exec(sql.replace(quotedOrComment[engine], ' '))?.[1]?.toUpperCase();
}
