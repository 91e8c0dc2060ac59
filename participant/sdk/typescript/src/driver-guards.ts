/** Guards the classes of pg and mysql2, so that Synod also sees the pools and connections that nobody has registered. */

import type { EventEmitter } from 'node:events';
import type { Connection } from 'mysql2';
import type { Client } from 'pg';
import { keepingScope, withoutScope } from './ambient.ts';
import {
  admitStatement,
  type ConnectionReader,
  endLocalTransaction,
  isRecurringWork,
  onConnectionReturned,
} from './connections.ts';
import { expectTransaction } from './expected-transactions.ts';
import { loadIfInstalled, type Method, replaceMethod } from './patching.ts';

const pgReader: ConnectionReader<Client> = {
  library: 'pg',
  engine: 'postgres',
  databaseOf: (client) => client.database,
  // An unregistered client may be of an older version, or native.
  isInTransaction: (client) =>
    (client.getTransactionStatus?.() ?? 'I') !== 'I' && client.connection?.stream.destroyed !== true,
  autocommits: () => true,
};

// The flags of the server's status in MySQL's protocol.
const statusInTransaction = 1;
const statusAutocommit = 2;

const mysql2Reader: ConnectionReader<Connection> = {
  library: 'mysql2',
  engine: 'mysql',
  databaseOf: (connection) => connection.config.database,
  isInTransaction: (connection) =>
    (Object(connection).serverStatus & statusInTransaction) !== 0 && Object(connection).stream.writable,
  autocommits: (connection) => (Object(connection).serverStatus & statusAutocommit) !== 0,
};

/** Guards the drivers that are installed beside this package. */
export function guardInstalledDrivers(): void {
  const pg = loadIfInstalled('pg');
  guardPgClients(pg?.Client?.prototype);
  guardPoolClass(pg?.Pool?.prototype, 'connect');
  const mysql2 = loadIfInstalled('mysql2');
  guardMysql2Connections(mysql2?.Connection?.prototype);
  guardPoolClass(mysql2?.Pool?.prototype, 'getConnection');
  guardMysql2Promises();
}

/** For a `Driver`: guards the copy of the driver that has created this pool, which may be in a bundle. */
export function guardDriver(driver: 'pg' | 'mysql2', pool: EventEmitter): void {
  if (driver === 'pg') {
    guardPgClients(Object(pool).Client.prototype);
    guardPoolClass(Object.getPrototypeOf(pool), 'connect');
  } else {
    // Only a connection leads to its class.
    pool.once('acquire', (connection) => guardMysql2Connections(Object.getPrototypeOf(connection)));
    guardPoolClass(Object.getPrototypeOf(pool), 'getConnection');
  }
}

function guardPgClients(prototype: object | undefined): void {
  replaceMethod<Client>(prototype, 'query', (client, query, args) => {
    const sql = String(Object(args[0]).text ?? args[0]);
    const misuse = admitStatement(pgReader, client, sql);
    if (misuse) return failPgQuery(args, misuse);
    return query.apply(client, args);
  });
  guardEnd(prototype);
  followReturns(prototype);
}

/** `end` can return before the socket is closed. */
function guardEnd(prototype: object | undefined): void {
  replaceMethod(prototype, 'end', (connection, end, args) => {
    endLocalTransaction(connection);
    return end.apply(connection, args);
  });
}

function guardMysql2Connections(prototype: object | undefined): void {
  const guard = (connection: Connection, sql: unknown) => {
    const misuse = admitStatement(mysql2Reader, connection, String(Object(sql).sql ?? sql));
    if (misuse) throw misuse;
  };
  for (const name of ['query', 'execute']) {
    replaceMethod<Connection>(prototype, name, (connection, send, args) => {
      guard(connection, args[0]);
      return send.apply(connection, args);
    });
  }
  guardEnd(prototype);
  replaceMethod<Connection>(prototype, 'prepare', (connection, prepare, [sql, callback]) => {
    const onPrepared = (error: unknown, statement: object | undefined) => {
      // The class of prepared statements is not exported.
      replaceMethod(statement && Object.getPrototypeOf(statement), 'execute', (prepared, execute, args) => {
        guard(Object(prepared)._connection, Object(prepared).query);
        return execute.apply(prepared, args);
      });
      (callback as Method | undefined)?.(error, statement);
    };
    return prepare.call(connection, sql, onPrepared);
  });
}

/**
 * A pool calls back in the context of whichever request has opened or released the connection. The guard would then miss
 * one request's statement, and reject another's.
 */
function guardPoolClass(prototype: object | undefined, name: 'connect' | 'getConnection'): void {
  replaceMethod(prototype, name, (pool, acquire, [callback]) => {
    if (typeof callback !== 'function') {
      expectTransaction();
      return withoutScope(() => acquire.call(pool));
    }
    const scoped = () => keepingScope(callback as Method);
    const bound = isRecurringWork() ? withoutScope(scoped) : scoped();
    return withoutScope(() => acquire.call(pool, bound));
  });
}

/** The promise API of mysql2 wraps each pool and connection. */
function guardMysql2Promises(): void {
  const promises = loadIfInstalled('mysql2/promise');
  replaceMethod(promises?.PromisePool?.prototype, 'getConnection', (pool, acquire, args) => {
    expectTransaction();
    return acquire.apply(pool, args);
  });
  followReturns(promises?.PromisePoolConnection?.prototype, (wrapper) => Object(wrapper).connection);
}

/** A promise reads the property `then` of the value that resolves it, in the context of the function that returns that. */
function followReturns(prototype: object | undefined, unwrap = (connection: object) => connection): void {
  if (!prototype || 'then' in prototype) return;
  Object.defineProperty(prototype, 'then', {
    get() {
      onConnectionReturned(unwrap(this));
      return undefined;
    },
    configurable: true,
  });
}

/** Reports an error in the form that the caller of pg's `query` expects. A cursor or a stream gets an exception. */
function failPgQuery(args: unknown[], error: Error): Promise<never> | undefined {
  if (Object(args[0]).submit) throw error;
  const callback = args.find((one) => typeof one === 'function') ?? Object(args[0]).callback;
  if (!callback) return Promise.reject(error);
  process.nextTick(callback, error);
  return undefined;
}
