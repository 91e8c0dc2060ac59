/** The rules for every connection of a guarded driver, whether or not its pool is registered. */

import { executionAsyncResource } from 'node:async_hooks';
import { ambient, queueRemedy } from './ambient.ts';
import type { Engine } from './database.ts';
import { UsageError } from './errors.ts';
import { handOver, meetExpectation } from './expected-transactions.ts';
import { type LocalTransaction, markLocalTransaction } from './local-transactions.ts';
import { mayWrite } from './sql.ts';
import { isTestTransaction } from './stand-in.ts';

/** Reads the state of a driver's connections. */
export interface ConnectionReader<Connection> {
  readonly library: string;
  readonly engine: Engine;
  /** Returns the name of its database on the server. */
  databaseOf(connection: Connection): string | undefined;
  /** Returns whether the server has reported an open transaction, and the connection is not closed. */
  isInTransaction(connection: Connection): boolean;
  /** Returns whether a statement outside an explicit transaction commits at once. */
  autocommits(connection: Connection): boolean;
}

const localDatabases = new Set<string>();

const owners = new WeakMap<object, 'pool' | 'branch' | undefined>();

/** The latest local transaction of each connection, until the application ends it. */
const localTransactions = new WeakMap<object, LocalTransaction>();

/** The same transactions. One whose connection was lost stays here until the set is pruned. */
const unended = new Set<LocalTransaction>();

/** More than the connections of a process, so that pruning is rare. */
const maxUnended = 4_096;

const beginning = /^\s*(?:\/\*.*?\*\/\s*)*(?:begin|start\s+transaction)\b/is;
const ending = /^\s*(?:commit|end|rollback|abort)(?:\s+(?:work|transaction))?[\s;]*$/i;

/**
 * Declares that a database takes no part in transactions, such as that of a session store or a job queue. `name` is its name
 * on the server. Pools and connections that are not registered may then use it inside a scope, where their writes commit on
 * their own. Registered pools stay guarded. Call this once at startup; it applies to the whole process.
 */
export function declareLocalDatabase(name: string): void {
  localDatabases.add(name);
}

/**
 * For a `Driver` on pg or mysql2: records that a registered pool guards this connection itself, or that it runs a branch,
 * whose transaction is not the application's. The result undoes that.
 */
export function claimConnection(connection: object, owner: 'pool' | 'branch'): () => void {
  const previous = owners.get(connection);
  owners.set(connection, owner);
  return () => owners.set(connection, previous);
}

/** Returns the error with which a statement must fail before it is sent, if any. The scope has then failed too. */
export function admitStatement<Connection extends object>(
  reader: ConnectionReader<Connection>,
  connection: Connection,
  sql: string,
): UsageError | undefined {
  const owner = owners.get(connection);
  if (owner === 'branch') return undefined;
  if (!owner) {
    const database = reader.databaseOf(connection) ?? '';
    if (localDatabases.has(database)) return undefined;
    const misuse = rejectInScope(reader, database, sql);
    if (misuse) return misuse;
  }
  followTransaction(reader, connection, sql);
  return undefined;
}

/** Forgets the local transaction of a connection that is being closed. */
export function endLocalTransaction(connection: object): void {
  const transaction = localTransactions.get(connection);
  if (transaction) unended.delete(transaction);
  localTransactions.delete(connection);
}

/** Returns whether the running code is a tick of an interval that began in a scope, as an exporter's may. */
export function isRecurringWork(): boolean {
  return ambient.getStore()?.kind === 'scope' && Boolean(Object(executionAsyncResource())._repeat);
}

function rejectInScope(
  { library, engine }: Pick<ConnectionReader<object>, 'library' | 'engine'>,
  database: string,
  sql: string,
): UsageError | undefined {
  const context = ambient.getStore();
  if (context?.kind !== 'scope' || isRecurringWork()) return undefined;
  // A library's background loop keeps the context of the scope that first used it. It must not be stopped forever.
  const isLateWrite = context.scope.hasJustAborted && mayWrite(engine, sql);
  if (!context.scope.isWorking && !isLateWrite) return undefined;
  const when = context.scope.isWorking
    ? 'inside a transaction or handler'
    : 'after its transaction had aborted';
  const misuse = new UsageError(
    `a pool or connection of ${library} that is not registered was used ${when}, and would commit on its own in the ` +
      `database '${database}'; register it and use the handle that \`txn.enlist\` returns, or run the work in ` +
      `\`outside\`, or call \`declareLocalDatabase('${database}')\` at startup. ${queueRemedy}; see ` +
      'https://synod.example/blob/main/coordinator/docs/develop/typescript/mistakes.md#forgetting-to-register-a-pool',
  );
  context.scope.fail(misuse);
  return misuse;
}

/** Marks the calling code if the statement is part of a local transaction that is explicit, or has written. */
function followTransaction<Connection extends object>(
  reader: ConnectionReader<Connection>,
  connection: Connection,
  sql: string,
): void {
  const current = localTransactions.get(connection);
  if (current && ending.test(sql)) {
    // A driver can report a failed COMMIT before the server's next state.
    endLocalTransaction(connection);
  } else if (current && reader.isInTransaction(connection)) {
    markLocalTransaction(current);
  } else if (beginning.test(sql) || (!reader.autocommits(connection) && mayWrite(reader.engine, sql))) {
    const begun: LocalTransaction = {
      library: reader.library,
      isOpen: () =>
        localTransactions.get(connection) === begun &&
        reader.isInTransaction(connection) &&
        !isTestTransaction(connection),
    };
    recordTransaction(connection, begun);
    markLocalTransaction(begun);
  }
}

function recordTransaction(connection: object, begun: LocalTransaction): void {
  endLocalTransaction(connection);
  if (unended.size === maxUnended) for (const one of unended) if (!one.isOpen()) unended.delete(one);
  localTransactions.set(connection, begun);
  unended.add(begun);
  meetExpectation(begun);
}

/** Notes that a promise is being resolved with this connection, as when an async function returns it. */
export function onConnectionReturned(connection: object): void {
  const transaction = localTransactions.get(connection);
  if (transaction) handOver(transaction);
}

/** Returns whether any connection is in a local transaction inside which no scope may begin. */
export function hasLocalTransactions(): boolean {
  return [...unended].some((transaction) => transaction.isOpen());
}
