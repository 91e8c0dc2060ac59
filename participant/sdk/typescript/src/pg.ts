/** The integration for node-postgres, and so for Drizzle: `drizzle(await txn.enlist(pool))`. */

import { AsyncLocalStorage, AsyncResource } from 'node:async_hooks';
import type { ClientBase, Pool, PoolClient, QueryResult } from 'pg';
import {
  type Branch,
  type BranchConnection,
  claimConnection,
  type DatabaseOptions,
  type Driver,
  type Enlistable,
  expectTransaction,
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

export type RegisteredPool = Pool & Enlistable<PoolClient>;

/**
 * Registers a pool, once at startup, and returns it. Inside a scope, it then rejects all statements, also those of an ORM
 * on top of it. The client that `txn.enlist(pool)` returns offers `query`, with promises; its `release` does nothing.
 */
export function register(pool: Pool, options: DatabaseOptions = {}): RegisteredPool {
  if (isMock(pool)) return pool as RegisteredPool;
  // The pool's class of clients is not a documented property, so its absence is an error too.
  const { Client } = Object(pool);
  if (!Client || typeof pool.totalCount !== 'number') {
    throw unsupportedError(pool, "pass each Pool of pg behind it to 'synod-sdk/pg'");
  }
  checkVersion(Client);
  guardDriver('pg', pool);
  const driver: Driver<PoolClient> = {
    engine: 'postgres',
    maxConnections: pool.options.max,
    install: (guard) => guardPool(pool, guard),
    async connect(branch) {
      const client = await pool.connect();
      return openBranch(branch, client, client.release);
    },
    connectInTest: async (branch, client) => openBranch(branch, client as ClientBase, () => {}),
  };
  return registerPool(pool, driver, options);
}

/**
 * Publishes a message if the client's transaction commits. Inside a scope, the client must be the enlisted one. A body
 * other than bytes or a string is sent as JSON.
 */
export async function publish(
  client: Pick<PoolClient, 'query'>,
  topic: string,
  body: unknown,
  options: PublishOptions = {},
): Promise<void> {
  await publishMany(client, [{ ...options, topic, body }], options);
}

/** Like `publish`, for any number of messages in one statement. If one is invalid, none is published. */
export async function publishMany(
  client: Pick<PoolClient, 'query'>,
  messages: readonly OutgoingMessage[],
  options: PublishManyOptions = {},
): Promise<void> {
  await publishWith('postgres', client, messages, options, (sql, values) => client.query(sql, values));
}

/** For a `Driver` with its own pool of pg's clients: throws unless their class is of a supported version. */
export function checkVersion(Client: { prototype: object }): void {
  if (!('getTransactionStatus' in Client.prototype)) {
    throw new UsageError(
      'this version of pg is not supported, because it lacks `Client.getTransactionStatus`; use pg 8.23 or later',
    );
  }
}

const substitutes = new AsyncLocalStorage<Map<Pool, PoolClient>>();

/**
 * For `registerLibrary`, with a library that accepts only a pool: the first `pool.connect()` that `open` causes returns
 * `client` instead of a connection of the pool.
 */
export function withClient<T>(pool: RegisteredPool, client: PoolClient, open: () => T): T {
  return substitutes.run(new Map([[pool, client]]), open);
}

/** The clients on which the guard has rejected a statement. */
const rejectedClients = new WeakSet<PoolClient>();

type ConnectCallback = (error: unknown, client?: PoolClient, release?: PoolClient['release']) => void;

/** The pool's `query` calls `connect` too. */
function guardPool(pool: Pool, guard: Guard): void {
  const connect = originalMethod(pool, 'connect');
  const guardedClients = new WeakSet<PoolClient>();

  const acquire = (callback: ConnectCallback): void => {
    const substitute = substitutes.getStore()?.get(pool);
    if (substitute) {
      substitutes.getStore()?.delete(pool);
      callback(undefined, substitute, substitute.release);
      return;
    }
    try {
      guard();
    } catch (error) {
      process.nextTick(callback, error, undefined, () => {});
      return;
    }
    // The pool would call this in the context of whichever request has released a connection.
    const onAcquired: ConnectCallback = AsyncResource.bind((error, client, release) => {
      if (!client) return callback(error, client, release);
      if (!guardedClients.has(client)) guardClient(client, guard);
      guardedClients.add(client);
      client.release = (reason) => {
        const destroy = reason || rejectedClients.has(client);
        withoutScope(() => release?.(destroy));
        // The server rolls back the transaction of a connection that is closed.
        if (destroy) reportStatement(client, 'ROLLBACK');
      };
      callback(error, client, client.release);
    });
    withoutScope(() => connect(onAcquired));
  };

  const acquireWithPromise = () => {
    expectTransaction();
    return new Promise((resolve, reject) =>
      acquire((error, client) => (error ? reject(error) : resolve(client))),
    );
  };
  Object.assign(pool, {
    connect: (callback?: ConnectCallback) => (callback ? acquire(callback) : acquireWithPromise()),
  });
}

/** A client that was taken before a scope began can still be used inside it. */
function guardClient(client: PoolClient, guard: Guard): void {
  claimConnection(client, 'pool');
  const unguarded = originalMethod(client, 'query');
  const query = (...args: unknown[]) => {
    try {
      guard(Reflect.get(client, 'processID') ?? undefined);
    } catch (error) {
      rejectedClients.add(client);
      if (returnsPromise(args)) return Promise.reject(error);
      throw error;
    }
    reportStatement(client, sqlOf(args));
    return Reflect.apply(unguarded, client, args);
  };
  Object.assign(client, { query });
}

function sqlOf(args: unknown[]): string {
  return String(Object(args[0]).text ?? args[0]);
}

/** Given a callback, a cursor or a stream, `query` returns no promise. */
function returnsPromise(args: unknown[]): boolean {
  return !args.some((one) => typeof one === 'function' || Object(one).submit || Object(one).callback);
}

/** Drizzle tells a client from its options by the name of the constructor. */
class EnlistedClient {
  release(): void {}
}

/** Overrides the application's own parsers, which could change a receipt. */
const rowsOfStrings = { rowMode: 'array', types: { getTypeParser: () => String } } as const;

/** For a `Driver` with its own pool of pg's clients. `release` returns the client to that, or destroys it. */
export function openBranch(
  branch: Branch,
  client: ClientBase,
  release: (destroy: boolean) => void,
): BranchConnection<PoolClient> {
  // Without a listener, a lost connection would be an uncaught exception.
  const ignore = () => {};
  client.on('error', ignore);
  const unclaim = claimConnection(client, 'branch');
  let previous: Promise<unknown> = Promise.resolve();

  /** Outside the transaction a statement would commit on its own, so each waits for the state after the last. */
  const inTurn = <T>(statement: () => Promise<T>): Promise<T> => {
    const result = previous.then(() => {
      if (client.getTransactionStatus() !== 'I') return statement();
      return branch.reject(
        'the work ended its local transaction with COMMIT or ROLLBACK; use `txn.savepoint`',
      );
    });
    // pg reports an error before the server's next state. An empty query waits for that.
    previous = result.catch(() => (branch.signal.aborted ? undefined : client.query('').catch(ignore)));
    return result;
  };

  const query = (...args: unknown[]) => {
    if (!returnsPromise(args)) {
      branch.reject('an enlisted client was given a callback, a cursor or a stream; await `query` instead');
    }
    const send = () => {
      branch.signal.throwIfAborted();
      return Reflect.apply(client.query, client, args);
    };
    return branch.statement(sqlOf(args), () => inTurn(send));
  };

  const run = (sql: string) => client.query({ text: sql, ...rowsOfStrings }).then(lastValue);
  const { escapeIdentifier, escapeLiteral } = client;
  const handle = Object.assign(new EnlistedClient(), { query, escapeIdentifier, escapeLiteral });
  return {
    handle: handle as unknown as PoolClient,
    allowsMultiStatements: true,
    run,
    execute: (sql) => inTurn(() => run(sql)),
    destroy: () => release(true),
    async close(hasFailed) {
      let isClean = true;
      try {
        if (hasFailed) await previous.then(() => client.query('ROLLBACK'));
      } catch {
        isClean = false;
      }
      isClean &&= client.getTransactionStatus() === 'I';
      unclaim();
      release(!isClean);
      if (isClean) client.off('error', ignore);
    },
  };
}

/** pg returns a list of results only for several statements. */
function lastValue(results: QueryResult | QueryResult[]): string | undefined {
  return (Array.isArray(results) ? results.at(-1) : results)?.rows.at(-1)?.[0];
}
