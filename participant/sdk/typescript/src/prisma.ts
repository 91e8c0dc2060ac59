/** The integration for Prisma, on a registered pool of pg. */

import { AsyncLocalStorage } from 'node:async_hooks';
import { EventEmitter } from 'node:events';
import type { PoolClient, QueryConfig } from 'pg';
import {
  type Branch,
  batchKey,
  type Enlistable,
  inLocalTransaction,
  isMock,
  type OutgoingMessage,
  type PublishManyOptions,
  type PublishOptions,
  publishWith,
  registerLibrary,
  UsageError,
  unsupportedError,
} from './index.ts';
import { type RegisteredPool, withClient } from './pg.ts';

interface RawClient {
  $executeRawUnsafe(sql: string, ...values: unknown[]): PromiseLike<unknown>;
}

/** A generated `PrismaClient`, whose transactions have the type `Tx`. */
export interface PrismaClient<Tx> {
  $transaction(
    work: (tx: Tx) => Promise<void>,
    options: { maxWait: number; timeout: number },
  ): Promise<unknown>;
}

/** What a query extension gets. */
interface Operation {
  args: unknown;
  query(args: unknown): Promise<unknown>;
}

/** The functions with which Prisma groups the requests of one tick, and then sends them. */
interface BatchOptions {
  /** Runs in the caller's context. A request without a key is sent at once. */
  batchBy(request: object): string | undefined;
  singleLoader(request: object): unknown;
  batchLoader(requests: [object, ...object[]]): unknown;
}

/** Twice the longest deadline of a transaction. The agent enforces that, and Prisma's own timeouts must not come first. */
const limits = { maxWait: 600_000, timeout: 600_000 };

/**
 * Registers a client, with all its extensions, once at startup, and returns it. It must have been created with
 * `new PrismaPg(pool)`, which is checked. `txn.enlist(prisma)` returns an interactive transaction, whose own
 * `$transaction` is a savepoint.
 */
export async function register<Client extends object, Tx extends RawClient>(
  prisma: Client & PrismaClient<Tx>,
  pool: RegisteredPool,
): Promise<Client & Enlistable<Tx>> {
  if (isMock(prisma)) return prisma as unknown as Client & Enlistable<Tx>;
  if (typeof Object(prisma).$extends !== 'function') {
    throw unsupportedError(prisma, "'synod-sdk/prisma' takes the root PrismaClient");
  }
  separateBatches(prisma);
  await beginOn(prisma, pool, undefined, Promise.resolve());
  markTransactionCallbacks(prisma);
  return registerLibrary(prisma, pool, async (client, branch) => {
    // A nested write has several statements, and the scope must not commit between them.
    const $allOperations = ({ args, query }: Operation) => branch.track(() => query(args));
    const tracked: PrismaClient<Tx> = Object(prisma).$extends({ query: { $allOperations } });
    return withSavepoints(await beginOn(tracked, pool, client, branch.closed), branch);
  });
}

/**
 * Publishes a message if the transaction commits. Inside a scope, it must be the enlisted one. A body other than bytes
 * or a string is sent as JSON.
 */
export async function publish(
  tx: RawClient,
  topic: string,
  body: unknown,
  options: PublishOptions = {},
): Promise<void> {
  await publishMany(tx, [{ ...options, topic, body }], options);
}

/** Like `publish`, for any number of messages in one statement. If one is invalid, none is published. */
export async function publishMany(
  tx: RawClient,
  messages: readonly OutgoingMessage[],
  options: PublishManyOptions = {},
): Promise<void> {
  await publishWith('postgres', tx, messages, options, (sql, values) => tx.$executeRawUnsafe(sql, ...values));
}

/** Marks the callback of each interactive transaction, so that no scope begins there. */
function markTransactionCallbacks(prisma: object): void {
  const begin = Object(prisma).$transaction;
  // A client's extensions inherit this method.
  function $transaction(this: unknown, work: unknown, options: unknown): unknown {
    if (typeof work !== 'function') return begin.call(this, work, options);
    const marked = async (tx: unknown) => {
      let isOpen = true;
      try {
        return await inLocalTransaction({ library: 'Prisma', isOpen: () => isOpen }, () => work(tx));
      } finally {
        isOpen = false;
      }
    };
    return begin.call(this, marked, options);
  }
  Object.assign(prisma, { $transaction });
}

/** A client shares its options with its extensions, each of which may be registered. */
const separated = new WeakSet<BatchOptions>();

/**
 * Makes Prisma send each request in its caller's asynchronous context. It would send all requests of one tick in the first
 * caller's, and has no public option for that.
 */
function separateBatches(prisma: object): void {
  const options: BatchOptions = Object(prisma)._requestHandler?.dataloader?.options ?? {};
  const { batchBy, singleLoader, batchLoader } = options;
  if (!batchBy || !singleLoader || !batchLoader) {
    throw new UsageError(
      `Synod cannot guard the batches of Prisma ${Object(prisma)._clientVersion}; use Prisma 7.10`,
    );
  }
  if (separated.has(options)) return;
  separated.add(options);

  const callers = new WeakMap<object, (send: () => unknown) => unknown>();
  const asCallerOf = (request: object, send: () => unknown) => {
    const runAsCaller = callers.get(request);
    return runAsCaller ? runAsCaller(send) : send();
  };
  options.batchBy = (request) => {
    const key = batchBy(request);
    if (!key) return undefined;
    callers.set(request, AsyncLocalStorage.snapshot());
    return `${key} ${batchKey()}`;
  };
  options.singleLoader = (request) => asCallerOf(request, () => singleLoader(request));
  options.batchLoader = (requests) => asCallerOf(requests[0], () => batchLoader(requests));
}

/**
 * Returns an interactive transaction that sends its statements to `client`, and lasts until `closed`. Prisma's own
 * `BEGIN` and `COMMIT` are not sent. Without a client, this only checks that Prisma uses the pool.
 */
async function beginOn<Tx>(
  prisma: PrismaClient<Tx>,
  pool: RegisteredPool,
  client: PoolClient | undefined,
  closed: Promise<void>,
): Promise<Tx> {
  const ownStatements: string[] = [];
  let isWorking = false;
  const query = async (config: QueryConfig, values?: unknown[]) => {
    const isOwn = !isWorking && /^(BEGIN|SET TRANSACTION .*|COMMIT|ROLLBACK)$/.test(config.text);
    if (!isOwn) return client?.query(config, values);
    ownStatements.push(config.text);
    return { rowCount: 0 };
  };
  const substitute = Object.assign(new EventEmitter(), { query, release() {} }) as unknown as PoolClient;

  const opened = Promise.withResolvers<Tx>();
  const keepOpen = async (tx: Tx) => {
    if (ownStatements.length === 0) {
      throw new UsageError(
        'this PrismaClient does not use the registered pool; create it with `adapter: new PrismaPg(pool)`',
      );
    }
    if (ownStatements.length > 1) throw new UsageError(isolationMessage);
    isWorking = true;
    opened.resolve(tx);
    await closed;
    isWorking = false;
  };
  withClient(pool, substitute, () => prisma.$transaction(keepOpen, limits).catch(opened.reject));
  return opened.promise;
}

const isolationMessage =
  "Prisma's option `isolationLevel` cannot apply to a branch; set `default_transaction_isolation` on the pool instead";

/** Replaces `$transaction`, whose rollback would silently undo the writes of code that runs beside it. */
function withSavepoints<Tx extends object>(tx: Tx, branch: Branch): Tx {
  const $transaction = (
    work: ((tx: Tx) => unknown) | PromiseLike<unknown>[],
    options?: { isolationLevel?: string },
  ) =>
    branch.savepoint(async () => {
      if (options?.isolationLevel) branch.reject(isolationMessage);
      if (!Array.isArray(work)) return work(handle);
      const results = [];
      for (const operation of work) results.push(await operation);
      return results;
    });
  const handle: Tx = new Proxy(tx, {
    get: (_, name) => (name === '$transaction' ? $transaction : Reflect.get(tx, name)),
  });
  return handle;
}
