/** The integration for Sequelize 6, on pg and mysql2. Sequelize has its own pool, so this is a `Driver`. */

import { callbackify } from 'node:util';
import type { Connection as MysqlConnection } from 'mysql2';
import type { ClientBase } from 'pg';
import type { Model, ModelStatic, QueryOptions, Sequelize, Transaction, TransactionOptions } from 'sequelize';
import {
  type Branch,
  type BranchConnection,
  type DatabaseOptions,
  type Driver,
  type Engine,
  type Enlistable,
  type Guard,
  inLocalTransaction,
  isMock,
  isTestTransaction,
  type LocalTransaction,
  markLocalTransaction,
  type OutgoingMessage,
  originalMethod,
  type PublishManyOptions,
  type PublishOptions,
  publishWith,
  registerPool,
  registerTransactionCheck,
  reportStatement,
  UsageError,
  unsupportedError,
  withoutScope,
} from './index.ts';
import * as mysql2 from './mysql2.ts';
import * as pg from './pg.ts';

/**
 * This module uses private parts: `Transaction.connection`, `finished` and `sequelize`, `Sequelize.options` and `_cls`,
 * `ConnectionManager.lib`, `Model._previousDataValues`, and the calls that `findOrCreate` makes.
 */
const supportedVersions = /^6\.37\./;

const defaultPoolSize = 5;
const mysqlDeadlock = 1213;

const isolationMessage =
  "Sequelize's option `isolationLevel` cannot apply to a branch; make it the default of the database's sessions instead";

/** The branch of each enlisted transaction. */
const branches = new WeakMap<Transaction, Branch>();

/**
 * Registers an instance, once at startup, and returns it. `txn.enlist(sequelize)` returns a `Transaction`. Inside a scope,
 * each statement must have that as its option `transaction`.
 */
export function register<Instance extends Sequelize>(
  sequelize: Instance,
  options: DatabaseOptions = {},
): Instance & Enlistable<Transaction> {
  if (isMock(sequelize)) return sequelize as Instance & Enlistable<Transaction>;
  const { version } = Object(sequelize).constructor;
  if (!supportedVersions.test(version)) {
    throw unsupportedError(sequelize, `'synod-sdk/sequelize' takes an instance of Sequelize 6.37`);
  }
  const engine = sequelize.getDialect();
  if (engine !== 'postgres' && engine !== 'mysql' && engine !== 'sqlite') {
    throw unsupportedError(
      sequelize,
      `its dialect is '${engine}'; use 'postgres', or 'mysql', which also serves MariaDB`,
    );
  }
  if (engine === 'postgres') pg.checkVersion(Object(sequelize.connectionManager).lib.Client);
  if (Object(sequelize).options.isolationLevel) throw new UsageError(isolationMessage);

  const driver: Driver<Transaction> = {
    engine,
    maxConnections: engine === 'sqlite' ? Infinity : (sequelize.config.pool?.max ?? defaultPoolSize),
    install(guard) {
      guardInstance(sequelize, guard);
      useSavepoints(sequelize);
      disableRetries(sequelize);
      markTransactionUsers(sequelize);
      registerTransactionCheck(sequelize, () => isInLocalTransaction(sequelize));
    },
    connect: (branch) => connect(sequelize, branch),
    connectInTest: async (branch, transaction) =>
      open(sequelize, branch, Object(transaction).connection, () => {}),
  };
  return registerPool(sequelize, driver, options);
}

/**
 * Publishes a message if the transaction commits. Inside a scope, it must be the enlisted one. A body other than bytes or
 * a string is sent as JSON.
 */
export async function publish(
  transaction: Transaction,
  topic: string,
  body: unknown,
  options: PublishOptions = {},
): Promise<void> {
  await publishMany(transaction, [{ ...options, topic, body }], options);
}

/** Like `publish`, for any number of messages in one statement. If one is invalid, none is published. */
export async function publishMany(
  transaction: Transaction,
  messages: readonly OutgoingMessage[],
  options: PublishManyOptions = {},
): Promise<void> {
  if (isMock(transaction)) return publishWith('postgres', transaction, messages, options, () => {});
  const sequelize: Sequelize = Object(transaction).sequelize;
  const engine = sequelize.getDialect() as Engine;
  await publishWith(engine, transaction, messages, options, (sql, values) => {
    const parameters = engine === 'postgres' ? { bind: values } : { replacements: values };
    return sequelize.query(sql, { transaction, ...parameters });
  });
}

function branchOf(options: { transaction?: Transaction | null } | undefined): Branch | undefined {
  return options?.transaction ? branches.get(options.transaction) : undefined;
}

/** Sequelize knows its current transaction only after `useCLS`. */
function isInLocalTransaction(sequelize: Sequelize): boolean {
  const current = Object(sequelize.constructor)._cls?.get('transaction');
  const isOpen = current?.sequelize === sequelize && !current.finished;
  return isOpen && !branches.has(current) && !isTestTransaction(current);
}

/** Marks the code that uses a local transaction, so that no scope begins there. */
function markTransactionUsers(sequelize: Sequelize): void {
  const marks = new WeakMap<Transaction, LocalTransaction>();
  const markOf = (transaction: Transaction): LocalTransaction => {
    const isOpen = () =>
      !Object(transaction).finished && !branches.has(transaction) && !isTestTransaction(transaction);
    const mark = marks.get(transaction) ?? { library: 'Sequelize', isOpen };
    marks.set(transaction, mark);
    return mark;
  };

  const begin = originalMethod(sequelize, 'transaction');
  const transaction = async (...args: unknown[]) => {
    const work = args.find((one) => typeof one === 'function');
    if (work) {
      const marked = (begun: Transaction) => inLocalTransaction(markOf(begun), () => work(begun));
      return Reflect.apply(begin, sequelize, args.with(args.indexOf(work), marked));
    }
    const begun: Transaction = await Reflect.apply(begin, sequelize, args);
    if (branches.has(begun)) return begun;
    // A model's methods run no hook in their caller's context, but they read this property when they copy their options.
    const get = () => void markLocalTransaction(markOf(begun));
    return Object.defineProperty(begun, Symbol.toStringTag, { get, set() {}, configurable: true });
  };

  const send = originalMethod(sequelize, 'query');
  const query = (sql: string, options?: QueryOptions) => {
    const used = options?.transaction;
    if (used && Object(used).sequelize === sequelize && !branches.has(used))
      markLocalTransaction(markOf(used));
    return send(sql, options);
  };
  Object.assign(sequelize, { transaction, query });
}

function guardInstance(sequelize: Sequelize, guard: Guard): void {
  const manager = sequelize.connectionManager;
  const getConnection = originalMethod(manager, 'getConnection');
  manager.getConnection = async (options) => {
    guard();
    return withoutScope(() => getConnection(options));
  };
  // If this rejects a COMMIT or ROLLBACK, Sequelize destroys the connection.
  sequelize.addHook('beforeQuery', (options, query) => {
    const branch = branchOf(options);
    // There is no connection if the option `transaction` is something else, such as a promise or the `txn`.
    const { processID, threadId } = Object(query).connection ?? {};
    if (!branch) guard(processID ?? threadId);
    else if (options.instance) restoreAfterRollback(options.instance, branch);
  });
  sequelize.addHook('afterQuery', (_options, query) => {
    const { connection, sql } = Object(query);
    if (connection) reportStatement(connection, String(sql));
  });
}

/** After a rollback, the instance would look saved, and saving it again would write nothing. */
function restoreAfterRollback(instance: Model, branch: Branch): void {
  const model = instance.constructor as ModelStatic<Model>;
  const { isNewRecord } = instance;
  const changed = instance.changed() || [];
  const previous = { ...Object(instance)._previousDataValues };
  const deletedAtName =
    model.options.paranoid &&
    (typeof model.options.deletedAt === 'string' ? model.options.deletedAt : 'deletedAt');
  const versionName = model.options.version === true ? 'version' : model.options.version;
  const generated = Object.entries(model.getAttributes())
    .filter(([name, attribute]) => attribute.autoIncrement || name === versionName)
    .map(([name]) => [name, instance.getDataValue(name)]);
  branch.afterRollback(() => {
    instance.isNewRecord = isNewRecord;
    Object.assign(instance.dataValues, Object.fromEntries(generated));
    for (const name of changed) instance.changed(name as keyof Model, true);
    // Hooks compute differences from these.
    Object.assign(instance, { _previousDataValues: previous });
    // The next `save` would otherwise repeat an aborted `destroy` or `restore`.
    if (deletedAtName && changed.includes(deletedAtName)) {
      instance.setDataValue(deletedAtName, previous[deletedAtName]);
      instance.changed(deletedAtName as keyof Model, false);
    }
  });
}

/** After a deadlock, a repeated statement can only fail, and its error would replace the retryable one. */
function disableRetries(sequelize: Sequelize): void {
  const send = originalMethod(sequelize, 'query');
  const query = (sql: string, options?: QueryOptions) =>
    send(sql, branchOf(options) ? { ...options, retry: { max: 1 } } : options);
  Object.assign(sequelize, { query });
}

/** Makes a transaction whose parent is enlisted a savepoint of that branch. */
function useSavepoints(sequelize: Sequelize): void {
  const begin = originalMethod(sequelize, 'transaction');
  const transaction = async (options?: TransactionOptions, work?: (transaction: unknown) => unknown) => {
    const branch = branchOf(options);
    if (!options || !branch) return Reflect.apply(begin, sequelize, [options, work]);
    if (options.isolationLevel) branch.reject(isolationMessage);
    if (options.deferrable)
      branch.reject("Sequelize's option `deferrable` cannot apply to a savepoint; send SET CONSTRAINTS");
    if (work) return branch.savepoint(() => work(options.transaction));
    // `findOrCreate` passes its own options, and never ends this transaction.
    if ('where' in options) return options.transaction;
    return branch.reject(
      'an unmanaged transaction cannot be nested in an enlisted one; pass a callback to `transaction`',
    );
  };
  Object.assign(sequelize, { transaction });

  // `findOrCreate` would catch a duplicate key in a temporary function, after which PostgreSQL cannot prepare.
  if (sequelize.getDialect() !== 'postgres') return;
  const queries = sequelize.getQueryInterface();
  const insert = originalMethod(queries, 'insert');
  queries.insert = (instance, table, values, options) => {
    const branch = branchOf(options);
    if (!branch || !Object(options).exception) return insert(instance, table, values, options);
    const plain = { ...options, exception: false };
    return branch.savepoint(() => insert(instance, table, values, plain));
  };
}

async function connect(sequelize: Sequelize, branch: Branch): Promise<BranchConnection<Transaction>> {
  const manager = sequelize.connectionManager;
  const connection = await manager.getConnection({ type: 'write' });
  const release = (destroy: boolean) => {
    // The connection leaves the pool even if it cannot be closed in order.
    if (destroy) manager.destroyConnection(connection).catch(() => {});
    else manager.releaseConnection(connection);
  };
  return open(sequelize, branch, connection, release);
}

function open(
  sequelize: Sequelize,
  branch: Branch,
  connection: object,
  release: Release,
): BranchConnection<Transaction> {
  const openOn = { postgres: openOnPg, mysql: openOnMysql, sqlite: openOnSqlite }[
    sequelize.getDialect() as Engine
  ];
  const opened = openOn(branch, connection as never, release);
  return { ...opened, handle: createTransaction(sequelize, opened.handle, branch) };
}

type Release = (destroy: boolean) => void;

/** Its handle has the driver's callback API, which Sequelize uses. */
function openOnPg(branch: Branch, client: ClientBase, release: Release): BranchConnection<object> {
  const opened = pg.openBranch(branch, client, release);
  const query = callbackify((sql: string, values?: unknown[]) => opened.handle.query(sql, values));
  return { ...opened, handle: { query } };
}

function openOnMysql(
  branch: Branch,
  connection: MysqlConnection,
  release: Release,
): BranchConnection<object> {
  const opened = mysql2.openBranch(branch, connection.promise(), (destroy) => {
    // Sequelize would wait for the running statement.
    if (destroy) connection.destroy();
    release(destroy);
  });
  const send = (name: 'query' | 'execute', args: unknown[]) =>
    Reflect.apply(opened.handle[name], opened.handle, args).catch((error: { errno?: number }) => {
      // Sequelize calls `rollback` next, whose error must not replace this retryable one.
      if (error.errno === mysqlDeadlock) branch.fail(error);
      throw error;
    });
  const handle = mysql2.withCallbacks({
    query: (...args: unknown[]) => send('query', args),
    execute: (...args: unknown[]) => send('execute', args),
  });
  return { ...opened, handle };
}

type SqliteMethod = (
  sql: string,
  parameters: unknown,
  callback: (error: unknown, rows?: unknown) => void,
) => void;
type SqliteDatabase = Record<'all' | 'run', SqliteMethod>;

/** For the test mode. Sequelize keeps this connection open, and shares it with all statements outside transactions. */
function openOnSqlite(branch: Branch, database: SqliteDatabase): BranchConnection<object> {
  const send = (name: keyof SqliteDatabase, sql: string, parameters: unknown = []) =>
    new Promise<{ statement: unknown; rows: unknown }>((resolve, reject) => {
      // sqlite3 passes the new row's id in `this`.
      database[name](sql, parameters, function (this: unknown, error, rows) {
        if (error) reject(error);
        else resolve({ statement: this, rows });
      });
    });
  const checked =
    (name: keyof SqliteDatabase): SqliteMethod =>
    (sql, ...args) => {
      // Sequelize omits the parameters of its own PRAGMA statements.
      const callback = args.at(-1) as (typeof args)[1];
      const sending = branch.statement(sql, () => send(name, sql, args.length > 1 ? args[0] : undefined));
      sending.then(({ statement, rows }) => callback.call(statement, null, rows), callback);
    };
  const handle = { serialize: (work: () => void) => work(), all: checked('all'), run: checked('run') };
  const run = async (sql: string) => void (await send('all', sql));
  return { handle, allowsMultiStatements: false, run, execute: run, close: async () => {}, destroy() {} };
}

function createTransaction(sequelize: Sequelize, connection: object, branch: Branch): Transaction {
  const transaction: Transaction = new (Object(sequelize.constructor).Transaction)(sequelize, {});
  const rejectEnd = async () =>
    branch.reject(
      'an enlisted transaction of Sequelize cannot commit or roll back; return from the work, or throw',
    );
  branches.set(transaction, branch);
  // The branch rejects a statement after its end, with an error that has the cause.
  Object.defineProperty(transaction, 'finished', { get: () => undefined, set() {} });
  return Object.assign(transaction, {
    connection,
    commit: rejectEnd,
    rollback: rejectEnd,
    afterCommit: (hook: (transaction: Transaction) => unknown) => branch.afterCommit(() => hook(transaction)),
  });
}
