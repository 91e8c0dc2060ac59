/** The adapter: Express with pg, Drizzle or Prisma, and `node:http` with mysql2. `../README.md` specifies it. */

import { AsyncLocalStorage } from 'node:async_hooks';
import { createServer, type IncomingMessage, type ServerResponse } from 'node:http';
import { json } from 'node:stream/consumers';
import { setTimeout as sleep } from 'node:timers/promises';
import {
  BarrierError,
  DeadlineExceededError,
  InDoubtError,
  type Phase,
  outside,
  RetryableError,
  type Scope,
  Synod,
  type Transaction,
} from 'synod-sdk';
import { join, middleware } from 'synod-sdk/http';

interface Op {
  [name: string]: unknown;
  database?: Name;
  keep?: Name;
}

interface Body {
  ops: Op[];
  sql: string;
  on?: string;
  gtid: string;
  deadline_ms?: number;
  max_attempts?: number;
  cancel_after_ms?: number;
  id: string;
  phase: Phase;
  input: number;
  output: number;
}

interface Handle {
  execute(sql: string): PromiseLike<unknown>;
  save(id: string): PromiseLike<unknown>;
  native?(action: string): PromiseLike<unknown>;
  publish(body: unknown, key: string): Promise<void>;
}

type Name = 'a' | 'b';

interface Database {
  /** The pool or the root client. */
  root: Handle;
  enlist(scope: Scope): Promise<Handle>;
  /** Runs a local transaction. */
  local(scope: Scope, work: (handle: Handle) => Promise<void>): Promise<void>;
}

const { INTEGRATION, PEER, LISTEN = '', DATABASE_A = '', DATABASE_B = '' } = process.env;

async function openPgPool(connectionString: string, database: Name) {
  const { Pool } = await import('pg');
  const { register } = await import('synod-sdk/pg');
  return register(
    new Pool({ connectionString, max: 3 }).on('error', () => {}),
    { database },
  );
}

async function withPg(url: string, database: Name): Promise<Database> {
  const { publish } = await import('synod-sdk/pg');
  const pool = await openPgPool(url, database);
  const orm = INTEGRATION === 'drizzle' && {
    ...(await import('drizzle-orm/node-postgres')),
    ...(await import('drizzle-orm/pg-core')),
  };
  const toHandle = (client: import('pg').Pool | import('pg').PoolClient): Handle => {
    const handle: Handle = {
      execute: (sql) => client.query(sql),
      save: (id) => client.query('INSERT INTO ledger VALUES ($1)', [id]),
      publish: (body, key) => publish(client, 'events', body, { key }),
    };
    if (!orm) return handle;
    const db = orm.drizzle(client);
    return {
      ...handle,
      execute: (sql) => db.execute(sql),
      save: (id) => db.insert(orm.pgTable('ledger', { id: orm.text() })).values({ id }),
      native: (action) => db.transaction(async (tx) => void (action === 'rollback' && tx.rollback())),
    };
  };
  return {
    root: toHandle(pool),
    enlist: async (scope) => toHandle(await scope.enlist(pool)),
    local: (scope, work) => scope.savepoint(pool, (client) => work(toHandle(client))),
  };
}

async function withPrisma(url: string, database: Name): Promise<Database> {
  const { PrismaClient } = await import('./generated/client.ts');
  const { PrismaPg } = await import('@prisma/adapter-pg');
  const { publish, register } = await import('synod-sdk/prisma');
  const pool = await openPgPool(url, database);
  const prisma = await register(new PrismaClient({ adapter: new PrismaPg(pool) }), pool);
  const toHandle = (tx: Pick<typeof prisma, '$executeRawUnsafe' | 'ledger'>): Handle => ({
    execute: (sql) => tx.$executeRawUnsafe(sql),
    save: (id) => tx.ledger.create({ data: { id } }),
    publish: (body, key) => publish(tx, 'events', body, { key }),
  });
  return {
    root: toHandle(prisma),
    enlist: async (scope) => toHandle(await scope.enlist(prisma)),
    local: async (scope, work) => (await scope.enlist(prisma)).$transaction((tx) => work(toHandle(tx))),
  };
}

async function withMysql2(uri: string, database: Name): Promise<Database> {
  const { createPool } = await import('mysql2/promise');
  const { publish, register } = await import('synod-sdk/mysql2');
  const multipleStatements = 'MULTI_STATEMENTS' in process.env;
  const pool = register(createPool({ uri, connectionLimit: 3, multipleStatements }), { database });
  const toHandle = (connection: import('mysql2/promise').Connection): Handle => ({
    execute: (sql) => connection.query(sql),
    save: (id) => connection.execute('INSERT INTO ledger VALUES (?)', [id]),
    native: (action) => (action === 'commit' ? connection.commit() : connection.rollback()),
    publish: (body, key) => publish(connection, 'events', body, { key }),
  });
  return {
    root: toHandle(pool),
    enlist: async (scope) => toHandle(await scope.enlist(pool)),
    local: (scope, work) => scope.savepoint(pool, (connection) => work(toHandle(connection))),
  };
}

const open = INTEGRATION === 'prisma' ? withPrisma : INTEGRATION === 'mysql2' ? withMysql2 : withPg;
const databases = { a: await open(DATABASE_A, 'a'), b: await open(DATABASE_B, 'b') };
const note = async (event: unknown, body = '') =>
  void (await fetch(`${PEER}/note/${event}`, { method: 'POST', body }));
const synod = new Synod();
/** Replaced to return to the first agent. */
let initiator = synod;
let latestRequest = new AbortController();
let kept: { handle: Handle; inContext: <T>(work: () => T) => T } | undefined;

const payment = synod.step('payment', {
  timeoutMs: 22_000,
  database: 'a',
  async try(input: string, { id }) {
    await note('try', input);
    if (input.startsWith('write:')) await databases.a.root.save(input);
    if (input.startsWith('barrier:')) {
      await synod.barrier({ id, phase: 'try', input, database: 'a' }, (tx) =>
        work(tx, [{ orm: input, database: 'a' }]),
      );
    }
  },
  confirm: (input) => note('confirm', input),
  cancel: (input) => note('cancel', input),
});
synod.consume('events', (message, tx) => work(tx, message.json() as Op[], message.attempt), {
  timeoutMs: 21_000,
  database: 'a',
});

async function work(scope: Scope, ops: Op[], attempt = 0): Promise<void> {
  for (const op of ops) {
    await perform(scope, op, attempt).catch((error) => (op.ignore ? undefined : Promise.reject(error)));
  }
}

async function perform(scope: Scope, op: Op, attempt: number): Promise<unknown> {
  // The harness gives a handler only the operations that a scope has.
  const txn = scope as Transaction;
  const name = op.database ?? op.keep;
  if (op.local) return runLocal(scope, String(op.local), op.end);
  if (name && op.on === 'outside') return outside(() => use(databases[name].root, op));
  if (name) return use(op.on === 'pool' ? databases[name].root : await databases[name].enlist(scope), op);
  if (op.spawn) return spawn(scope, op.spawn as Op[]);
  if (op.foreign) return sleep(0).then(() => initiator.transaction((own) => work(own, op.foreign as Op[])));
  if (op.call) return call(txn, op);
  if (op.step) return payment(txn, String(op.step));
  if (op.gtid) return txn.gtid;
  if (op.lock) return txn.lock(String(op.lock));
  if (op.note) return note(op.note);
  if (op.sleep) return sleep(Number(op.sleep));
  if (op.fail === 'permanent' || (op.fail && attempt === 1)) throw new Error('the work failed');
}

async function use(handle: Handle, op: Op): Promise<unknown> {
  if (op.keep) kept = { handle, inContext: AsyncLocalStorage.snapshot() };
  if (op.native && handle.native) return handle.native(String(op.native));
  if (op.sql ?? op.native) return handle.execute(String(op.sql ?? op.native));
  if (op.orm) return handle.save(String(op.orm));
  if (op.publish) return handle.publish(op.publish, String(op.key));
}

function runLocal(scope: Scope, sql: string, end: unknown): Promise<void> {
  const rollback = new Error('rolling back');
  const leftOpen = Promise.withResolvers<void>();
  const local = databases.a.local(scope, async (handle) => {
    await handle.execute(sql);
    if (end === 'rollback') throw rollback;
    if (end === 'open') await new Promise(() => leftOpen.resolve());
  });
  return Promise.race([
    leftOpen.promise,
    local.catch((error) => (error === rollback ? undefined : Promise.reject(error))),
  ]);
}

function spawn(scope: Scope, ops: Op[]): Promise<void> {
  const begun = Promise.withResolvers<void>();
  const nested = scope.run(async () => {
    await work(scope, ops.slice(0, 1));
    begun.resolve();
    await work(scope, ops.slice(1));
  });
  return Promise.race([begun.promise, nested]);
}

async function call(txn: Transaction, op: Op): Promise<void> {
  const init = {
    method: 'POST',
    headers: { 'content-type': 'application/json' },
    body: JSON.stringify({ ops: op.ops }),
  };
  const responding = txn.fetch(`${op.call}/join`, init);
  if (op.discard) return txn.discard(await responding.catch((error) => error));
  const response = await responding;
  if (!response.ok) throw new Error(await response.text());
}

/** Each returns the fields that it adds to the response. */
const routes: Record<string, (body: Body) => Promise<object | undefined>> = {
  async '/initiate'({ ops, deadline_ms, max_attempts, cancel_after_ms }) {
    latestRequest = new AbortController();
    const signal = cancel_after_ms ? AbortSignal.timeout(cancel_after_ms) : latestRequest.signal;
    const options = { deadlineMs: deadline_ms, maxAttempts: max_attempts, signal };
    const { visible, gtid } = await initiator.transaction((txn) => work(txn, ops), options);
    // None of these libraries has after-commit hooks.
    for (const { hook } of ops) {
      if (String(hook).startsWith('write:')) await databases.a.root.save(String(hook));
      if (hook) await note(hook);
    }
    return { visible, gtid };
  },
  async '/interrupt'() {
    latestRequest.abort();
  },
  async '/resolve'({ gtid }) {
    return { outcome: (await synod.resolve(gtid)) ? 'committed' : 'aborted' };
  },
  async '/barrier'({ id, phase, input, ops, output }) {
    return {
      output: await synod.barrier({ id, phase, input, database: 'a', timeoutMs: 23_000 }, (tx) =>
        work(tx, ops).then(() => output),
      ),
    };
  },
  async '/late'({ sql, on }) {
    await (on ? kept?.inContext(async () => await databases.a.root.execute(sql)) : kept?.handle.execute(sql));
  },
  async '/local'({ sql }) {
    await databases.a.root.execute(sql);
  },
  async '/unmarked/join'({ ops }) {
    await databases.a.root.execute(String(ops[0]?.sql));
  },
  async '/reset'() {
    initiator = new Synod();
  },
};

async function respond(request: IncomingMessage, response: ServerResponse): Promise<void> {
  try {
    const fields = await routes[request.url ?? '']?.((await json(request)) as Body);
    response.end(JSON.stringify({ outcome: 'committed', ...fields }));
  } catch (error) {
    const kinds = Object.entries({
      in_doubt: InDoubtError,
      retry: RetryableError,
      deadline: DeadlineExceededError,
    });
    const outcome =
      error instanceof BarrierError ? error.reason : kinds.find(([, kind]) => error instanceof kind)?.[0];
    const gtid = error instanceof InDoubtError ? error.gtid : undefined;
    response.end(JSON.stringify({ outcome: outcome ?? 'aborted', message: String(error), gtid, status: Object(error).status }));
  }
}

function callee(request: IncomingMessage, response: ServerResponse, next?: (error?: unknown) => void): void {
  join(initiator, async (_request, _response, txn) => {
    if (request.headers['synod-context-bin']) throw new Error('the handler sees the context');
    const { ops } = (await json(request)) as Body;
    await work(txn, ops);
    const status = Number(ops.find((op) => 'status' in op)?.status ?? 200);
    if (status !== 0) response.writeHead(status).end();
  })(request, response, next);
}

const admit = middleware({ joins: ['POST /join'] });
const plain = (request: IncomingMessage, response: ServerResponse) =>
  admit(request, response, () => (request.url === '/join' ? callee : respond)(request, response));
const app =
  INTEGRATION === 'mysql2'
    ? plain
    : (await import('express')).default().use(admit).post('/join', callee).use(respond);
await synod.startWorkers();
createServer(app).listen(Number(LISTEN.split(':')[1]), '127.0.0.1');
