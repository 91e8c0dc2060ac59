/** Guards the classes of pg and mysql2, so that Synod also sees the pools and connections that nobody has registered. */

import type { EventEmitter } from 'node:events';
import type { Connection } from 'mysql2';
import type { Client } from 'pg';
import { keepingScope, withoutScope } from './ambient.ts';
import {
  admitStatement,
  type ConnectionReader,
  endLocalTransaction,
  hasLocalTransaction,
} from './connections.ts';
import { registerTransactionCheck } from './local-transactions.ts';

type Method = (...args: unknown[]) => unknown;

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

/** The prototypes that declare each method that has been replaced. */
const replaced = new Map<string, WeakSet<object>>();

/** The clients of pg on which Drizzle may have begun a transaction. The tag names it in an error message. */
const drizzle = { [Symbol.toStringTag]: 'Drizzle database', clients: new Set<Client>() };
registerTransactionCheck(drizzle, isInDrizzleTransaction);

/** Guards the drivers that are installed beside this package. */
export function guardInstalledDrivers(): void {
  const pg = loadIfInstalled('pg');
  guardPgClients(pg?.Client?.prototype);
  guardPoolClass(pg?.Pool?.prototype, 'connect');
  const mysql2 = loadIfInstalled('mysql2');
  guardMysql2Connections(mysql2?.Connection?.prototype);
  guardPoolClass(mysql2?.Pool?.prototype, 'getConnection');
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
    if (/^begin\b/.test(sql)) drizzle.clients.add(client);
    else if (/^(?:commit|rollback)$/i.test(sql)) drizzle.clients.delete(client);
    return query.apply(client, args);
  });
  replaceMethod<Client>(prototype, 'end', (client, end, args) => {
    endLocalTransaction(client);
    drizzle.clients.delete(client);
    return end.apply(client, args);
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
    const bound = typeof callback === 'function' ? keepingScope(callback as Method) : callback;
    return withoutScope(() => acquire.call(pool, bound));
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

/**
 * Drizzle sends each statement from a context of its own, so its caller gets no mark, and it has no instance that could be
 * registered. But it awaits the transaction's callback, and so appears in the asynchronous stack trace.
 */
function isInDrizzleTransaction(): boolean {
  if (![...drizzle.clients].some(hasLocalTransaction)) return false;
  const { stackTraceLimit } = Error;
  Error.stackTraceLimit = Infinity;
  const { stack } = new Error();
  Error.stackTraceLimit = stackTraceLimit;
  const innermost = /\b(NodePgSession\.transaction|outside) \(/.exec(String(stack))?.[1];
  return innermost === 'NodePgSession.transaction';
}

/** Replaces a method once, in the prototype that declares it. A test's mock of the driver may lack it. */
function replaceMethod<Target extends object = object>(
  prototype: object | undefined,
  name: string,
  replacement: (target: Target, original: Method, args: unknown[]) => unknown,
): void {
  let owner = prototype;
  while (owner && !Object.hasOwn(owner, name)) owner = Object.getPrototypeOf(owner);
  const owners = replaced.get(name) ?? new WeakSet();
  if (!owner || owners.has(owner)) return;
  const original = Reflect.get(owner, name);
  // A mock function has its own methods, which a replacement would hide.
  if (typeof original !== 'function' || 'mock' in original) return;
  replaced.set(name, owners.add(owner));
  Reflect.set(owner, name, function (this: Target, ...args: unknown[]) {
    return replacement(this, original, args);
  });
}

function loadIfInstalled(name: string): Record<string, { prototype?: object } | undefined> | undefined {
  try {
    return require(name);
  } catch (error) {
    if (Object(error).code === 'MODULE_NOT_FOUND') return undefined;
    throw error;
  }
}
