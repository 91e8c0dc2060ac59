/** The integration for TypeORM, on pg and mysql2. */

import type { PoolConnection } from 'mysql2/promise';
import type {
  DataSource,
  EntityManager,
  EntityMetadata,
  EntitySubscriberInterface,
  ObjectLiteral,
  QueryRunner,
} from 'typeorm';
import {
  type Branch,
  type DatabaseOptions,
  type Driver,
  type Engine,
  type Enlistable,
  isMock,
  isTestTransaction,
  markLocalTransaction,
  type OutgoingMessage,
  originalMethod,
  type PublishManyOptions,
  type PublishOptions,
  publishWith,
  registerLibrary,
  registerPool,
  registerTransactionCheck,
  reportStatement,
  type Scope,
  UsageError,
  unsupportedError,
} from './index.ts';
import * as mysql2 from './mysql2.ts';
import * as pg from './pg.ts';

export type RegisteredDataSource = DataSource & Enlistable<EntityManager>;

/** A `Repository`, or an instance of any subclass. */
interface AnyRepository {
  readonly target: unknown;
  readonly manager: EntityManager;
}

/** The methods of a manager that run in a transaction of their own, unless they get `{ transaction: false }`. */
const atomicMethods = ['save', 'remove', 'softRemove', 'recover'];
const otherWriteMethods = [
  'insert',
  'upsert',
  'update',
  'delete',
  'softDelete',
  'restore',
  'increment',
  'decrement',
];

const isolationMessage =
  "TypeORM's isolation level cannot apply to a branch; make it the default of the database's sessions instead";

/** The branch of each enlisted query runner. */
const branches = new WeakMap<QueryRunner, Branch>();

/**
 * Registers an initialized data source, once at startup, and returns it. Inside a scope, it then rejects all statements,
 * as do its repositories. `txn.enlist(dataSource)` returns an `EntityManager`, whose `transaction` is a savepoint.
 */
export function register(dataSource: DataSource, options: DatabaseOptions = {}): RegisteredDataSource {
  if (isMock(dataSource)) return dataSource as RegisteredDataSource;
  if (typeof Object(dataSource).isInitialized !== 'boolean') {
    throw unsupportedError(dataSource, "'synod-sdk/typeorm' takes a DataSource of TypeORM 0.3 or 1");
  }
  if (!dataSource.isInitialized) throw unsupportedError(dataSource, 'await its `initialize()` first');
  if (dataSource.options.isolationLevel) throw new UsageError(isolationMessage);

  const pool = registerPools(dataSource, options);
  bypassCache(dataSource);
  // With typeorm-transactional, `manager` is that of the current transaction.
  registerTransactionCheck(dataSource, () => isInLocalTransaction(dataSource.manager));
  markRunnerUsers(dataSource);
  dataSource.subscribers.push(entityRestorer);
  dataSource.initialize = async () => {
    throw new UsageError(
      'a registered DataSource was initialized again, and its new pool would not be guarded; create and register another',
    );
  };
  return registerLibrary(dataSource, pool, async (handle, branch) => {
    const runner = await openRunner(dataSource, handle, branch);
    bindManager(runner.manager, branch);
    await notifySubscribers(dataSource, runner, branch);
    return runner.manager;
  });
}

/**
 * Returns a repository, with its custom methods, or a manager, that is part of the scope. Unlike `txn.enlist`, it takes
 * whatever a framework injects. Without a scope it enlists nothing, so that a function can serve both kinds of caller.
 */
export function enlist<Repository extends AnyRepository>(
  scope: Scope | undefined,
  repository: Repository,
): Promise<Repository>;
export function enlist(scope: Scope | undefined, source: DataSource | EntityManager): Promise<EntityManager>;
export async function enlist(scope: Scope | undefined, source: AnyRepository | DataSource | EntityManager) {
  if (isMock(source)) return scope ? scope.enlist(source as RegisteredDataSource) : source;
  const root = 'manager' in source ? source.manager : source;
  if (!scope) return 'target' in source ? source : root;
  if (isInLocalTransaction(root)) {
    const error = new UsageError(
      '`enlist` was given a manager or repository of an open local transaction, whose writes would commit or roll back ' +
        'separately; replace its `startTransaction` or `transaction` with `synod.transaction`',
    );
    scope.fail(error);
    throw error;
  }
  const manager = await scope.enlist((dataSourceOf(root) ?? source) as RegisteredDataSource);
  if (!('target' in source)) return manager;
  // `withRepository` would call the constructor, whose parameters a subclass may have changed.
  return Object.create(source, { manager: { value: manager }, queryRunner: { value: manager.queryRunner } });
}

/**
 * Publishes a message if the manager's transaction commits. Inside a scope, the manager must be the enlisted one. A body
 * other than bytes or a string is sent as JSON.
 */
export async function publish(
  manager: EntityManager,
  topic: string,
  body: unknown,
  options: PublishOptions = {},
): Promise<void> {
  await publishMany(manager, [{ ...options, topic, body }], options);
}

/** Like `publish`, for any number of messages in one statement. If one is invalid, none is published. */
export async function publishMany(
  manager: EntityManager,
  messages: readonly OutgoingMessage[],
  options: PublishManyOptions = {},
): Promise<void> {
  if (isMock(manager)) return publishWith('postgres', manager, messages, options, () => {});
  const engine = engineOf(dataSourceOf(manager));
  await publishWith(engine, manager, messages, options, (sql, values) => manager.query(sql, values));
}

function engineOf({ options: { type } }: DataSource): Engine {
  if (['sqlite', 'better-sqlite3', 'sqljs'].includes(type)) return 'sqlite';
  return type === 'postgres' ? 'postgres' : 'mysql';
}

function isInLocalTransaction({ queryRunner }: EntityManager): boolean {
  return (
    queryRunner?.isTransactionActive === true && !branches.has(queryRunner) && !isTestTransaction(queryRunner)
  );
}

/** Marks the code that uses a runner's local transaction. `transaction` reads `manager` just before it calls its callback. */
function markRunnerUsers(dataSource: DataSource): void {
  // On SQLite, all requests share one runner.
  if (engineOf(dataSource) === 'sqlite') return;
  const createQueryRunner = originalMethod(dataSource, 'createQueryRunner');
  dataSource.createQueryRunner = (mode) => {
    const runner = createQueryRunner(mode);
    let { manager } = runner;
    const isOpen = () => !runner.isReleased && isInLocalTransaction(manager);
    const transaction = { library: 'TypeORM', isOpen };
    const mark = () => isOpen() && markLocalTransaction(transaction);
    wrapMethods(runner, ['query'], (call) => {
      mark();
      return call();
    });
    return Object.defineProperty(runner, 'manager', {
      get() {
        mark();
        return manager;
      },
      set(replacement: EntityManager) {
        manager = replacement;
      },
    });
  };
}

/** TypeORM 1 has renamed the property. */
function dataSourceOf(manager: EntityManager): DataSource {
  return manager.dataSource ?? manager.connection;
}

/** Returns the primary's pool. TypeORM's drivers declare their pools as public, but its manual does not mention them. */
function registerPools(dataSource: DataSource, options: DatabaseOptions): Enlistable<object> {
  if (engineOf(dataSource) === 'sqlite') return registerSqlite(dataSource.createQueryRunner(), options);
  const { type } = dataSource.options;
  const { master, slaves, pool, poolCluster } = Object(dataSource.driver);
  if (!['postgres', 'mysql', 'mariadb'].includes(type)) {
    throw unsupportedError(dataSource, `its type is '${type}', and not 'postgres', 'mysql' or 'mariadb'`);
  }
  if (poolCluster) {
    throw unsupportedError(
      dataSource,
      'on MySQL, `replication` hides the pools; give the replicas their own DataSource',
    );
  }
  if (pool?.promise) return mysql2.register(pool.promise(), options);
  if (!master || !slaves) {
    throw unsupportedError(
      dataSource,
      'use TypeORM 0.3 or 1 with pg or mysql2, and uninstall the package `mysql`',
    );
  }
  // A read from a replica would miss the scope's own writes.
  for (const replica of slaves) pg.register(replica, options);
  return pg.register(master, options);
}

/** For the test mode. A data source on SQLite has one connection, and one runner for it. */
function registerSqlite(runner: QueryRunner, options: DatabaseOptions): Enlistable<object> {
  const run = async (sql: string) => void (await runner.query(sql));
  const driver: Driver<object> = {
    engine: 'sqlite',
    maxConnections: Infinity,
    install: (guard) =>
      wrapMethods(runner, ['query'], async (call, [sql]) => {
        guard();
        reportStatement(runner, String(sql));
        return call();
      }),
    connect: async () => ({
      handle: runner,
      allowsMultiStatements: false,
      run,
      execute: run,
      close: async () => {},
      destroy() {},
    }),
  };
  return registerPool(runner, driver, options);
}

/** Returns a new runner for a branch, given the handle of its pool. */
async function openRunner(dataSource: DataSource, handle: object, branch: Branch): Promise<QueryRunner> {
  const engine = engineOf(dataSource);
  if (engine !== 'sqlite') {
    let runner = dataSource.createQueryRunner('master');
    // A test's fixture may have replaced that method, to give all callers the runner of its own transaction.
    if (runner.isTransactionActive)
      runner = withManager(dataSource, dataSource.driver.createQueryRunner('master'));
    bindRunner(
      runner,
      engine === 'postgres' ? handle : mysql2.withCallbacks(handle as PoolConnection),
      branch,
    );
    return runner;
  }
  const runner = withManager(dataSource, Reflect.construct(handle.constructor, [dataSource.driver]));
  wrapMethods(runner, ['query'], (call, [sql]) => branch.statement(String(sql), call));
  bindRunner(runner, await (handle as QueryRunner).connect(), branch);
  return runner;
}

function withManager(dataSource: DataSource, runner: QueryRunner): QueryRunner {
  return Object.assign(runner, { manager: dataSource.createEntityManager(runner) });
}

/** Makes a runner send its statements to the branch, as if it had started that transaction. */
function bindRunner(runner: QueryRunner, connection: object, branch: Branch): void {
  const rejectControl = async () =>
    branch.reject(
      "an enlisted QueryRunner cannot start, commit or roll back a transaction; use its manager's `transaction`",
    );
  branches.set(runner, branch);
  Object.assign(runner, {
    isTransactionActive: true,
    connect: async () => connection,
    release: async () => {},
    startTransaction: rejectControl,
    commitTransaction: rejectControl,
    rollbackTransaction: rejectControl,
    stream: async () => branch.reject('an enlisted QueryRunner cannot stream rows; await the query instead'),
  });
  wrapMethods(runner, ['query'], (call) => branch.track(call));
  // The lazy relations of its entities then load through the pool.
  void branch.closed.then(() => Object.assign(runner, { isReleased: true, isTransactionActive: false }));
}

/** Turns the manager's transactions into savepoints, and keeps the scope from committing during one of its writes. */
function bindManager(manager: EntityManager, branch: Branch): void {
  type Work = (manager: EntityManager) => Promise<unknown>;
  const transaction = async (levelOrWork: string | Work | undefined, work = levelOrWork as Work) => {
    if (typeof levelOrWork === 'string') branch.reject(isolationMessage);
    return branch.savepoint(() => work(manager));
  };
  Object.assign(manager, { transaction });
  wrapMethods(manager, otherWriteMethods, (call) => branch.track(call));
  wrapMethods(manager, atomicMethods, (call, args) => {
    const isAtomic = Object(args.at(-1)).transaction !== false;
    return isAtomic ? branch.savepoint(call) : branch.track(call);
  });
}

type TransactionEvent = Extract<keyof EntitySubscriberInterface, `${string}Transaction${string}`>;

/** Reports the scope to the application's subscribers as one transaction. */
async function notifySubscribers(
  dataSource: DataSource,
  queryRunner: QueryRunner,
  branch: Branch,
): Promise<void> {
  const notify = async (name: TransactionEvent, manager: EntityManager) => {
    const event = { dataSource, connection: dataSource, queryRunner, manager };
    for (const subscriber of dataSource.subscribers) await subscriber[name]?.(event);
  };
  // A callee waits for the outcome only if it has hooks.
  if (dataSource.subscribers.some((subscriber) => subscriber.afterTransactionCommit)) {
    branch.afterCommit(() => notify('afterTransactionCommit', dataSource.manager));
  }
  branch.beforeCommit(() => notify('beforeTransactionCommit', queryRunner.manager));
  branch.afterRollback(() => notify('afterTransactionRollback', dataSource.manager));
  await branch.run(async () => {
    await notify('beforeTransactionStart', queryRunner.manager);
    await notify('afterTransactionStart', queryRunner.manager);
  });
}

/** The cache would hide a branch's writes from it, and show them to others before the commit. */
function bypassCache({ queryResultCache }: DataSource): void {
  if (!queryResultCache) return;
  wrapMethods(queryResultCache, ['getFromCache', 'storeInCache'], async (call, args) =>
    branches.has(args.at(-1) as QueryRunner) ? undefined : call(),
  );
}

const entityRestorer: EntitySubscriberInterface = {
  beforeInsert: restoreAfterRollback,
  beforeUpdate: restoreAfterRollback,
  beforeRemove: restoreAfterRollback,
  beforeSoftRemove: restoreAfterRollback,
  beforeRecover: restoreAfterRollback,
};

interface WriteEvent {
  queryRunner: QueryRunner;
  metadata: EntityMetadata;
  entity?: ObjectLiteral;
}

/** Remembers the properties that TypeORM sets in a write, by which the entity would look saved or removed. */
function restoreAfterRollback({ queryRunner, metadata, entity }: WriteEvent): void {
  const branch = branches.get(queryRunner);
  if (!branch || !entity) return;
  const { primaryColumns, generatedColumns, versionColumn } = metadata;
  const dateColumns = [metadata.createDateColumn, metadata.updateDateColumn, metadata.deleteDateColumn];
  for (const column of new Set([...primaryColumns, ...generatedColumns, versionColumn, ...dateColumns])) {
    if (!column || column.relationMetadata) continue;
    const value = column.getEntityValue(entity);
    branch.afterRollback(() => {
      if (column.getEntityValue(entity) !== value) column.setEntityValue(entity, value);
    });
  }
}

function wrapMethods(
  target: object,
  names: string[],
  wrapper: (call: () => Promise<unknown>, args: unknown[]) => Promise<unknown>,
): void {
  for (const name of names) {
    const method = originalMethod(Object(target), name);
    Reflect.set(target, name, (...args: unknown[]) => wrapper(() => method(...args), args));
  }
}
