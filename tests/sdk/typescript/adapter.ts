/** The adapter: Express with pg, Drizzle or Prisma, and `node:http` with mysql2. `../README.md` specifies it. */

import { createServer, type IncomingMessage, type ServerResponse } from 'node:http';
import { json } from 'node:stream/consumers';
import { setTimeout as sleep } from 'node:timers/promises';
import { BarrierError, DeadlineExceededError, InDoubtError, type Phase, RetryableError, Synod } from 'synod-sdk';

interface Op {
  [name: string]: unknown;
  database?: Name;
  keep?: Name;
}

interface Body {
  ops: Op[];
  sql: string;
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
type Integration = { enlist(database: Name): Promise<Handle>; local(sql: string): PromiseLike<unknown> };

const { INTEGRATION, PEER, LISTEN = '', DATABASE_A = '', DATABASE_B = '' } = process.env;
const both = <T>(open: (url: string) => T) => ({ a: open(DATABASE_A), b: open(DATABASE_B) });

async function withPg(): Promise<Integration> {
  const [{ Pool }, { enlist, publish }] = await Promise.all([import('pg'), import('synod-sdk/pg')]);
  const pools = both((connectionString) => new Pool({ connectionString, max: 2 }).on('error', () => {}));
  const orm = INTEGRATION === 'drizzle' && {
    ...(await import('drizzle-orm/node-postgres')),
    ...(await import('drizzle-orm/pg-core')),
  };
  return {
    local: (sql) => pools.a.query(sql),
    async enlist(database) {
      const client = await enlist(pools[database], { database });
      const handle: Handle = {
        execute: (sql) => client.query(sql),
        save: (id) => client.query('INSERT INTO ledger VALUES ($1)', [id]),
        publish: (body, key) => publish(client, 'events', body, { key }),
      };
      if (!orm) return handle;
      const [db, ledger] = [orm.drizzle(client), orm.pgTable('ledger', { id: orm.text() })];
      return {
        ...handle,
        execute: (sql) => db.execute(sql),
        save: (id) => db.insert(ledger).values({ id }),
        native: (action) => db.transaction(async (tx) => void (action === 'rollback' && tx.rollback())),
      };
    },
  };
}

async function withPrisma(): Promise<Integration> {
  const [{ PrismaClient }, { PrismaPg }, { enlist, publish }] = await Promise.all([
    import('./generated/client.ts'),
    import('@prisma/adapter-pg'),
    import('synod-sdk/prisma'),
  ]);
  const clients = both((connectionString) => new PrismaClient({ adapter: new PrismaPg({ connectionString, max: 2 }) }));
  return {
    local: (sql) => clients.a.$executeRawUnsafe(sql),
    async enlist(database) {
      const tx = await enlist(clients[database], { database });
      return {
        execute: (sql) => tx.$executeRawUnsafe(sql),
        save: (id) => tx.ledger.create({ data: { id } }),
        publish: (body, key) => publish(tx, 'events', body, { key }),
      };
    },
  };
}

async function withMysql2(): Promise<Integration> {
  const [{ createPool }, { enlist, publish }] = await Promise.all([import('mysql2/promise'), import('synod-sdk/mysql2')]);
  const pools = both((uri) => createPool({ uri, connectionLimit: 2 }));
  return {
    local: (sql) => pools.a.query(sql),
    async enlist(database) {
      const connection = await enlist(pools[database], { database });
      return {
        execute: (sql) => connection.query(sql),
        save: (id) => connection.execute('INSERT INTO ledger VALUES (?)', [id]),
        publish: (body, key) => publish(connection, 'events', body, { key }),
      };
    },
  };
}

const integration = await (INTEGRATION === 'prisma' ? withPrisma : INTEGRATION === 'mysql2' ? withMysql2 : withPg)();
const note = async (event: unknown, body = '') => void (await fetch(`${PEER}/note/${event}`, { method: 'POST', body }));
const synod = new Synod();
/** Replaced to return to the first agent. */
let initiator = synod;
let kept: Handle | undefined;

const payment = synod.step('payment', {
  database: 'a',
  try: (input: string) => note('try', input),
  confirm: (input) => note('confirm', input),
  cancel: (input) => note('cancel', input),
});
synod.consume('events', (message) => work(message.json() as Op[], message.attempt), { database: 'a' });

async function work(ops: Op[], attempt = 0): Promise<void> {
  for (const op of ops) {
    await perform(op, attempt).catch((error) => (op.ignore ? undefined : Promise.reject(error)));
  }
}

async function perform(op: Op, attempt: number): Promise<unknown> {
  const database = op.database ?? op.keep;
  if (database) {
    const handle = await integration.enlist(database);
    if (op.keep) kept = handle;
    if (op.native && handle.native) return handle.native(String(op.native));
    if (op.sql ?? op.native) return handle.execute(String(op.sql ?? op.native));
    if (op.orm) return handle.save(String(op.orm));
    if (op.publish) return handle.publish(op.publish, String(op.key));
  }
  if (op.call) {
    const init = { method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify({ ops: op.ops }) };
    const response = await synod.current.fetch(`${op.call}/join`, init);
    if (op.discard) return synod.current.discard(response);
    if (!response.ok) throw new Error(await response.text());
  }
  if (op.step) return payment(String(op.step));
  if (op.lock) return synod.current.lock(String(op.lock));
  if (op.note) return note(op.note);
  if (op.sleep) return sleep(Number(op.sleep));
  if (op.fail === 'permanent' || (op.fail && attempt === 1)) throw new Error('the work failed');
}

const routes: Record<string, (body: Body) => unknown> = {
  async '/initiate'({ ops, deadline_ms, max_attempts, cancel_after_ms }) {
    const signal = cancel_after_ms ? AbortSignal.timeout(cancel_after_ms) : undefined;
    await initiator.transaction(() => work(ops), { deadlineMs: deadline_ms, maxAttempts: max_attempts, signal });
    // None of these libraries has after-commit hooks.
    for (const { hook } of ops) if (hook) await note(hook);
  },
  '/barrier': ({ id, phase, input, ops, output }) =>
    synod.barrier({ id, phase, input, database: 'a' }, () => work(ops).then(() => output)),
  '/late': async ({ sql }) => void (await kept?.execute(sql)),
  '/local': async ({ sql }) => void (await integration.local(sql)),
  '/reset'() {
    initiator = new Synod();
  },
};

async function respond(request: IncomingMessage, response: ServerResponse): Promise<void> {
  try {
    const output = await routes[request.url ?? '']?.((await json(request)) as Body);
    response.end(JSON.stringify({ outcome: 'committed', output }));
  } catch (error) {
    const kinds = Object.entries({ in_doubt: InDoubtError, retry: RetryableError, deadline: DeadlineExceededError });
    const outcome = error instanceof BarrierError ? error.reason : kinds.find(([, kind]) => error instanceof kind)?.[0];
    response.end(JSON.stringify({ outcome: outcome ?? 'aborted', message: String(error) }));
  }
}

function join(request: IncomingMessage, response: ServerResponse, next?: (error?: unknown) => void): void {
  initiator.join(async () => {
    if (request.headers['synod-context-bin']) throw new Error('the handler sees the context');
    const { ops } = (await json(request)) as Body;
    await work(ops);
    response.writeHead(Number(ops.find((op) => op.status)?.status ?? 200)).end();
  })(request, response, next);
}

const plain = (request: IncomingMessage, response: ServerResponse) =>
  (request.url === '/join' ? join : respond)(request, response);
const app = INTEGRATION === 'mysql2' ? plain : (await import('express')).default().post('/join', join).use(respond);
await synod.startWorkers();
createServer(app).listen(Number(LISTEN.split(':')[1]), '127.0.0.1');
