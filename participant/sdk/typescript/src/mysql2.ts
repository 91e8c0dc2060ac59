/** The integration for mysql2's promise API, on MySQL and MariaDB. */

import { AsyncLocalStorage, AsyncResource } from 'node:async_hooks';
import { EventEmitter } from 'node:events';
import type { PoolConnection as CoreConnection, Pool as CorePool } from 'mysql2';
import type { Connection, Pool, PoolConnection, TypeCast } from 'mysql2/promise';
import {
  type Branch,
  type BranchConnection,
  claimConnection,
  type DatabaseOptions,
  type Driver,
  type Enlistable,
  type Guard,
  guardDriver,
  isMock,
  type OutgoingMessage,
  originalMethod,
  type PublishManyOptions,
  type PublishOptions,
  publishWith,
  registerPool,
  reportStatement,
  UsageError,
  unsupportedError,
  withoutScope,
} from './index.ts';

export type RegisteredPool = Pool & Enlistable<PoolConnection>;

/**
 * Registers a pool, once at startup, and returns it. Inside a scope, it then rejects all statements, also those of its
 * callback API. The connection that `txn.enlist(pool)` returns offers `query` and `execute`; its `release` does nothing.
 */
export function register(pool: Pool, options: DatabaseOptions = {}): RegisteredPool {
  if (isMock(pool)) return pool as RegisteredPool;
  const limit = Object(pool).pool?.config?.connectionLimit;
  if (typeof limit !== 'number' || typeof pool.getConnection !== 'function') {
    throw unsupportedError(pool, "'synod-sdk/mysql2' takes a pool of 'mysql2/promise', or `pool.promise()`");
  }
  if (!('resetOnRelease' in pool.pool.config)) {
    throw new UsageError('this version of mysql2 is not supported; use mysql2 3.27 or later');
  }
  guardDriver('mysql2', pool.pool);
  const driver: Driver<PoolConnection> = {
    engine: 'mysql',
    maxConnections: limit || Infinity,
    install: (guard) => guardPool(pool.pool, guard),
    async connect(branch) {
      const connection = await pool.getConnection();
      return openBranch(branch, connection, (destroy) =>
        destroy ? connection.destroy() : connection.release(),
      );
    },
    // TypeORM's query runner has a connection with the callback API.
    connectInTest: async (branch, connection) =>
      openBranch(branch, Object(connection).promise?.() ?? connection, () => {}),
  };
  return registerPool(pool, driver, options);
}

/**
 * Publishes a message if the connection's transaction commits. Inside a scope, the connection must be the enlisted one. A
 * body other than bytes or a string is sent as JSON.
 */
export async function publish(
  connection: Pick<PoolConnection, 'query'>,
  topic: string,
  body: unknown,
  options: PublishOptions = {},
): Promise<void> {
  await publishMany(connection, [{ ...options, topic, body }], options);
}

/** Like `publish`, for any number of messages in one statement. If one is invalid, none is published. */
export async function publishMany(
  connection: Pick<PoolConnection, 'query'>,
  messages: readonly OutgoingMessage[],
  options: PublishManyOptions = {},
): Promise<void> {
  await publishWith('mysql', connection, messages, options, (sql, values) => connection.query(sql, values));
}

/** For a library that uses the callback API: offers a connection's `query` and `execute` in that form. */
export function withCallbacks(connection: Pick<Connection, 'query' | 'execute'>): CoreConnection {
  const send = (name: 'query' | 'execute', args: unknown[]) => {
    const callback = args.pop();
    if (typeof callback !== 'function') {
      throw new UsageError('an enlisted connection cannot stream rows; await the query instead');
    }
    Reflect.apply(connection[name], connection, args).then(
      (results: unknown[]) => callback(null, ...results),
      callback,
    );
    return new EventEmitter();
  };
  return {
    query: (...args: unknown[]) => send('query', args),
    execute: (...args: unknown[]) => send('execute', args),
    promise: () => connection,
    release() {},
  } as unknown as CoreConnection;
}

const substitutes = new AsyncLocalStorage<Map<CorePool, CoreConnection>>();

/**
 * For `registerLibrary`, with a library that accepts only a pool: the first `getConnection` that `open` causes returns
 * `connection` instead of one of the pool's.
 */
export function withConnection<T>(pool: RegisteredPool, connection: CoreConnection, open: () => T): T {
  return substitutes.run(new Map([[pool.pool, connection]]), open);
}

type ConnectCallback = Parameters<CorePool['getConnection']>[0];

/** The pool's `query` and `execute` call `getConnection` too. */
function guardPool(pool: CorePool, guard: Guard): void {
  const getConnection = originalMethod(pool, 'getConnection');
  const releaseConnection = originalMethod(pool, 'releaseConnection');
  const guardedConnections = new WeakSet<CoreConnection>();

  pool.getConnection = (callback) => {
    const substitute = substitutes.getStore()?.get(pool);
    if (substitute) {
      substitutes.getStore()?.delete(pool);
      return callback(null, substitute);
    }
    try {
      guard();
    } catch (error) {
      return process.nextTick(callback, error);
    }
    // The pool would call this in the context of whichever request has released a connection.
    const onAcquired: ConnectCallback = AsyncResource.bind((error, connection) => {
      if (connection && !guardedConnections.has(connection)) {
        guardedConnections.add(connection);
        guardConnection(connection, guard);
      }
      callback(error, connection);
    });
    withoutScope(() => getConnection(onAcquired));
  };

  // After a connection is destroyed, this calls `getConnection` for a request that is waiting.
  pool.releaseConnection = (connection) => withoutScope(() => releaseConnection(connection));
}

/** A connection that was taken before a scope began can still be used inside it. */
function guardConnection(connection: CoreConnection, guard: Guard): void {
  claimConnection(connection, 'pool');
  const guardMethod = (target: object, name: string) => {
    const unguarded = originalMethod(Object(target), name);
    Reflect.set(target, name, (...args: unknown[]) => {
      try {
        guard(connection.threadId);
      } catch (error) {
        connection.release = () => connection.destroy();
        throw error;
      }
      if (target === connection) reportStatement(connection, sqlOf(args));
      return unguarded(...args);
    });
  };
  guardMethod(connection, 'query');
  guardMethod(connection, 'execute');

  const prepare = originalMethod(connection, 'prepare');
  connection.prepare = (sql, callback) =>
    prepare(sql, (error, statement) => {
      // A statement from the connection's cache has been guarded already.
      if (statement && !Object.hasOwn(statement, 'execute')) guardMethod(statement, 'execute');
      callback?.(error, statement);
    });
}

function sqlOf(args: unknown[]): string {
  return String(Object(args[0]).sql ?? args[0]);
}

/** Drizzle tells a connection from its options by the name of the constructor. */
class EnlistedConnection {
  release(): void {}
}

/** The capability that the options `multipleStatements` and `flags` control. */
const clientMultiStatements = 1 << 16;

/** Overrides the pool's own options for the format of rows. */
const rowsOfStrings = {
  rowsAsArray: true,
  nestTables: false,
  typeCast: ((field) => field.string()) satisfies TypeCast,
};

/** For a `Driver` with its own pool of mysql2's connections. `release` returns the connection to that, or destroys it. */
export function openBranch(
  branch: Branch,
  connection: Connection,
  release: (destroy: boolean) => void,
): BranchConnection<PoolConnection> {
  const unclaim = claimConnection(Object(connection).connection, 'branch');
  // mysql2 never settles the statements of a connection that is destroyed, so their callers would wait forever.
  const pending = new Set<(reason: unknown) => void>();
  const untilClosed = <T>(statement: Promise<T>) =>
    new Promise<T>((resolve, reject) => {
      pending.add(reject);
      void statement.then(resolve, reject).then(() => pending.delete(reject));
    });

  const send = (name: 'query' | 'execute', args: unknown[]) => {
    return branch.statement(sqlOf(args), () =>
      untilClosed(Reflect.apply(connection[name], connection, args)),
    );
  };
  const handle = Object.assign(new EnlistedConnection(), {
    query: (...args: unknown[]) => send('query', args),
    execute: (...args: unknown[]) => send('execute', args),
    // The branch rejects these three, and names the remedies.
    beginTransaction: () => send('query', ['START TRANSACTION']),
    commit: () => send('query', ['COMMIT']),
    rollback: () => send('query', ['ROLLBACK']),
    prepare: async () => branch.reject('an enlisted connection has no `prepare`; use `execute`'),
    escape: connection.escape.bind(connection),
    escapeId: connection.escapeId.bind(connection),
    format: connection.format.bind(connection),
  });
  const destroy = () => {
    release(true);
    for (const reject of pending) reject(branch.signal.reason);
  };
  const run = async (sql: string) => {
    const [results] = await untilClosed(connection.query({ sql, ...rowsOfStrings }));
    // Several statements add one level of arrays. A result without rows is an object.
    const values: unknown[] = [results].flat(3);
    return values.findLast((value) => typeof value === 'string');
  };
  return {
    handle: handle as unknown as PoolConnection,
    allowsMultiStatements: (Object(connection.config).clientFlags & clientMultiStatements) !== 0,
    run,
    execute: run,
    async close() {
      unclaim();
      release(false);
    },
    destroy,
  };
}
