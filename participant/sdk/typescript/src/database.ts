/** The interface for database libraries. */

import { checkUnenlisted, surroundingScope } from './ambient.ts';
import { nameOf, UsageError } from './errors.ts';
import type { ScopeState } from './scope.ts';
import { SlotQueue } from './slots.ts';
import { standIn } from './stand-in.ts';

/** SQLite works only in test mode. */
export type Engine = 'postgres' | 'mysql' | 'sqlite';

export const sqliteMessage =
  'SQLite cannot take part in a transaction or publish messages; use PostgreSQL, MySQL or MariaDB, ' +
  "or in tests, call `startTestMode` of 'synod-sdk/testing'";

export interface DatabaseOptions {
  /** The name of the database at the agent, if it has several. */
  database?: string;
}

declare const handleType: unique symbol;

/** A registered pool or library, for which `enlist` returns a `Handle`. */
export interface Enlistable<Handle> {
  readonly [handleType]: Handle;
}

/** Adapts a pool of connections. Its methods, and those of its connections, are called without a scope. */
export interface Driver<Handle extends object> {
  readonly engine: Engine;
  /** The pool's limit, or `Infinity`. Branches leave one connection for other work. */
  readonly maxConnections: number;
  /** Called once. Makes the pool call `guard` before it queues a request for a connection, and before each statement. */
  install(guard: Guard): void;
  /** Takes a connection, without a transaction, from the pool. */
  connect(branch: Branch): Promise<BranchConnection<Handle>>;
  /** Like `connect`, with what a test has passed to `TestMode.redirect`. Closing the result must leave that open. */
  connectInTest?(branch: Branch, connection: object): Promise<BranchConnection<Handle>>;
}

/**
 * Throws `UsageError` inside a scope. For a statement, pass the server's id of its connection. If it is rejected, destroy
 * that connection when it is released: the statement may have been the `ROLLBACK` of a transaction that is still open.
 */
export type Guard = (connectionId?: number) => void;

/** The connection of a branch. It runs statements in the order of the calls. */
export interface BranchConnection<Handle> {
  /** What the application works with. It passes each statement through `Branch.statement`. */
  readonly handle: Handle;
  /** Whether `run` and `execute` accept several statements in one string. */
  readonly allowsMultiStatements: boolean;
  /** Runs SQL without parameters, and reads all of its results. Returns the value in the last row, if there is one. */
  run(sql: string): Promise<string | undefined>;
  /** Like `run`, inside the transaction. Fails instead if that has ended unexpectedly. */
  execute(sql: string): Promise<string | undefined>;
  /**
   * Returns the connection to its pool without an open transaction, or destroys it. On MySQL and MariaDB, a branch that
   * has failed is rolled back already.
   */
  close(hasFailed: boolean): Promise<void>;
  /** Called instead of `close` after a script has failed. Removes the connection from its pool without waiting for the server. */
  destroy(): void;
}

/** A scope's local transaction, as an integration sees it. */
export interface Branch {
  /** Aborts when the scope is rolled back. */
  readonly signal: AbortSignal;
  /** Resolves when the branch has given up its connection. */
  readonly closed: Promise<void>;
  /** Calls `send`, unless the scope has ended or failed, or `sql` controls transactions. */
  statement<T>(sql: string, send: () => Promise<T>): Promise<T>;
  /** Runs an operation of several statements. The scope cannot commit while it runs. */
  track<T>(operation: () => PromiseLike<T>): Promise<T>;
  /** Like `track`, for the application's code. Pools are guarded in it, and its error fails the scope. */
  run<T>(work: () => T | PromiseLike<T>): Promise<T>;
  /** Runs a local transaction; see `Scope.savepoint`. */
  savepoint<T>(work: () => T | PromiseLike<T>): Promise<T>;
  /** Runs `hook` in the scope, after its work has succeeded. */
  beforeCommit(hook: () => unknown): void;
  /**
   * Runs `hook` outside the scope once that has committed, unless the calling code's savepoint has rolled back. In a callee,
   * it runs in the background, after the response.
   */
  afterCommit(hook: () => unknown): void;
  /** Runs `hook` once the scope, or the calling code's savepoint, is known to have rolled back. The latest runs first. */
  afterRollback(hook: () => unknown): void;
  /** Prevents the commit. Later statements throw the first such error. */
  fail(error: unknown): void;
  /** Fails the scope, and throws a `UsageError` with this message. */
  reject(message: string): never;
}

interface Registration {
  pool: RegisteredPool;
  /** Converts the pool's handle to that of the registered object. */
  open(handle: object, branch: Branch): object | Promise<object>;
}

const registrations = new WeakMap<object, Registration>();

/** Guards a pool, and lets scopes enlist it. Returns the pool itself. */
export function registerPool<Pool extends object, Handle extends object>(
  pool: Pool,
  driver: Driver<Handle>,
  options: DatabaseOptions = {},
): Pool & Enlistable<Handle> {
  if (driver.maxConnections < 2) {
    throw new UsageError(
      `this ${nameOf(pool)} is limited to one connection, but steps and \`outside\` need another; allow at least 2`,
    );
  }
  const registered = new RegisteredPool(driver, options.database);
  addRegistration(pool, { pool: registered, open: (handle) => handle });
  driver.install((connectionId) => registered.guard(connectionId));
  return pool as Pool & Enlistable<Handle>;
}

/**
 * Lets scopes enlist a library that runs on a registered pool, and whose own statements that pool therefore guards.
 * Once per scope, `open` binds the library to the pool's handle. Returns the library itself.
 */
export function registerLibrary<Library extends object, PoolHandle, Handle extends object>(
  library: Library,
  pool: Enlistable<PoolHandle>,
  open: (handle: PoolHandle, branch: Branch) => Handle | Promise<Handle>,
): Library & Enlistable<Handle> {
  const below = registrationOf(pool);
  addRegistration(library, {
    pool: below.pool,
    open: async (handle, branch) => open((await below.open(handle, branch)) as PoolHandle, branch),
  });
  return library as Library & Enlistable<Handle>;
}

function addRegistration(target: object, registration: Registration): void {
  if (registrations.has(target)) {
    throw new UsageError(`this ${nameOf(target)} is registered already; register it once, at startup`);
  }
  registrations.set(target, registration);
}

export function registrationOf(target: object): Registration {
  const registration = registrations.get(target);
  if (registration) return registration;
  const mockPool = standIn()?.poolForMock(target);
  if (mockPool) return { pool: mockPool, open: (handle) => handle };
  if (isMikroOrm(target)) throw new UsageError(mikroOrmMessage);
  throw new UsageError(
    `this ${nameOf(target)} is not registered; at startup, pass it to \`register\` of its library's module, ` +
      "such as 'synod-sdk/pg' or 'synod-sdk/typeorm'; see " +
      'https://synod.example/blob/main/coordinator/docs/develop/typescript/mistakes.md#forgetting-to-register-a-pool',
  );
}

/** Returns the error for an object that an integration's `register` does not support. */
export function unsupportedError(target: unknown, remedy: string): UsageError {
  if (isMikroOrm(target)) return new UsageError(mikroOrmMessage);
  return new UsageError(`Synod cannot register this ${nameOf(target)}; ${remedy}`);
}

const mikroOrmMessage =
  'MikroORM is not supported: its unit of work keeps changes in memory, where Synod cannot guard them, and can discard ' +
  'them or flush them after an abort; write through a registered pool or Kysely in transactions';

function isMikroOrm(target: unknown): boolean {
  const entityManager = Object(target).em ?? target;
  return typeof Object(entityManager).getUnitOfWork === 'function';
}

/** Limits the number of a pool's branches, and guards its other connections. */
export class RegisteredPool {
  readonly driver: Driver<object>;
  readonly database: string | undefined;
  readonly slots: SlotQueue;
  /** The connections whose latest statement is the `outside` work of a scope with a branch here. */
  readonly #outsideUsers = new Map<number, ScopeState>();

  constructor(driver: Driver<object>, database: string | undefined) {
    this.driver = driver;
    this.database = database;
    this.slots = new SlotQueue(driver);
  }

  guard(connectionId?: number): void {
    checkUnenlisted('a registered pool was used');
    if (connectionId === undefined) return;
    const scope = surroundingScope();
    if (scope?.hasBranchOn(this)) this.#outsideUsers.set(connectionId, scope);
    else this.#outsideUsers.delete(connectionId);
  }

  /** Returns the connections that the scope's `outside` work was the last to use, and forgets them. */
  takeOutsideConnections(scope: ScopeState): number[] {
    const ids = [...this.#outsideUsers].filter(([, user]) => user === scope).map(([id]) => id);
    for (const id of ids) this.#outsideUsers.delete(id);
    return ids;
  }
}
