/** The wrong and the right code of the page "Common mistakes", and the excerpts of the page on messages. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import type { AddressInfo } from 'node:net';
import { after, beforeEach, type TestContext } from 'node:test';
import express, { type Express, type Request, type Response } from 'express';
import { Pool, type PoolClient } from 'pg';
import { outside, RetryableError, Synod, type Transaction } from 'synod-sdk';
import { join, middleware } from 'synod-sdk/http';
import { publish, publishMany, register } from 'synod-sdk/pg';
import { callInProcess, postgres, startProxy, waitUntil } from './support.ts';

const { test, synod, url: connectionString } = postgres;
const pool = register(new Pool({ connectionString }));
const SELL = 'UPDATE stock SET available = available - 1 WHERE item = $1';

beforeEach(async () => {
  await postgres.waitForPhaseTwo();
  await pool.query(`
    DROP TABLE IF EXISTS stock;
    CREATE TABLE stock (item TEXT PRIMARY KEY, available INT);
    INSERT INTO stock VALUES ('bolt', 10), ('nut', 10)`);
});
after(() => pool.query('DROP TABLE stock').then(() => pool.end()));

async function stock(item = 'bolt'): Promise<number> {
  await postgres.waitForPhaseTwo();
  return (await pool.query('SELECT available FROM stock WHERE item = $1', [item])).rows[0].available;
}

async function abortAfter(work: (txn: Transaction) => Promise<unknown>): Promise<void> {
  const aborting = synod.transaction((txn) => work(txn).then(() => Promise.reject(new Error('declined'))));
  await assert.rejects(aborting, /declined/);
}

async function listen(t: TestContext, app: Express): Promise<string> {
  const server = app.listen(0, '127.0.0.1');
  t.after(() => server.close());
  await once(server, 'listening');
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

async function sellOnPool() {
  await pool.query(SELL, ['bolt']);
}

async function sell(txn: Transaction) {
  const db = await txn.enlist(pool);
  await db.query(SELL, ['bolt']);
}

async function reserve(request: Request, response: Response, txn: Transaction) {
  const db = await txn.enlist(pool);
  await db.query(SELL, [request.params.item]);
  response.sendStatus(204);
}

async function reserveWithKey(request: Request, response: Response, txn: Transaction) {
  await txn.independentBy(String(request.params.item));
  const db = await txn.enlist(pool);
  await db.query(SELL, [request.params.item]);
  response.sendStatus(204);
}

function inventory(handler: typeof reserve): Express {
  const app = express().use(middleware({ joins: ['POST /reservations/:item'] }));
  return app.post('/reservations/:item', join(synod, handler));
}

test('a pool must be enlisted', async () => {
  await assert.rejects(synod.transaction(sellOnPool), /and would commit on its own/);
  assert.equal(await stock(), 10);
  await synod.transaction(sell);
  assert.equal(await stock(), 9);
});

test('a pool must be registered', async (t) => {
  {
    const reports = new Pool({ connectionString });
    t.after(() => reports.end());
    await assert.rejects(
      synod.transaction((txn) => txn.enlist(reports as typeof pool)),
      /is not registered/,
    );
    await assert.rejects(
      synod.transaction(() => reports.query(SELL, ['bolt'])),
      /that is not registered was used inside a transaction/,
    );
    assert.equal(await stock(), 10);
  }
  const reports = register(new Pool({ connectionString }));
  t.after(() => reports.end());
  await abortAfter(async (txn) => (await txn.enlist(reports)).query(SELL, ['bolt']));
  assert.equal(await stock(), 10);
});

test('a call needs `txn.fetch`', async (t) => {
  const url = `${await listen(t, inventory(reserve))}/reservations/bolt`;
  await synod.transaction(async () => {
    const response = await fetch(url, { method: 'POST' });
    assert.equal(response.status, 400);
  });
  assert.equal(await stock(), 10);
  await synod.transaction(async (txn) => {
    const response = await txn.fetch(url, { method: 'POST' });
    assert.equal(response.status, 204);
  });
  assert.equal(await stock(), 9);
});

test('a route must be listed', async (t) => {
  const call = async (app: Express) => {
    const url = `${await listen(t, app)}/reservations/bolt`;
    return synod.transaction(async (txn) => {
      text = await (await txn.fetch(url, { method: 'POST' })).text();
    });
  };
  let text = '';
  let app = express();
  app.use(middleware());
  app.post('/reservations/:item', join(synod, reserve));
  await assert.rejects(call(app), { name: 'AbortedError' });
  assert.match(text, /does not join transactions, but this request carries one/);
  assert.equal(await stock(), 10);

  app = express();
  app.use(middleware({ joins: ['POST /reservations/:item'] }));
  app.post('/reservations/:item', join(synod, reserve));
  await call(app);
  assert.equal(await stock(), 9);
});

test('a second call needs a key', async (t) => {
  const reserveBoth = async (handler: typeof reserve) => {
    const url = await listen(t, inventory(handler));
    await synod.transaction(async (txn) => {
      for (const item of ['bolt', 'nut']) await txn.fetch(`${url}/reservations/${item}`, { method: 'POST' });
    });
  };
  await assert.rejects(reserveBoth(reserve), { name: 'OverlapError', message: /overlapping branches/ });
  assert.deepEqual([await stock(), await stock('nut')], [10, 10]);
  await reserveBoth(reserveWithKey);
  assert.deepEqual([await stock(), await stock('nut')], [9, 9]);
});

test('a statement must be awaited', async () => {
  const items = ['bolt', 'nut'];
  const wrong = synod.transaction(async (txn) => {
    const db = await txn.enlist(pool);
    items.forEach((item) => void db.query(SELL, [item]).catch(() => {}));
  });
  await assert.rejects(wrong, /the work returned while a statement/);
  assert.equal(await stock(), 10);
  await synod.transaction(async (txn) => {
    const db = await txn.enlist(pool);
    for (const item of items) await db.query(SELL, [item]);
  });
  assert.deepEqual([await stock(), await stock('nut')], [9, 9]);
});

test('a failed call must be discarded', async (t) => {
  const loyalty = express().use((_request, response) => response.sendStatus(500));
  const url = await listen(t, loyalty);
  const ignoring = synod.transaction(async (txn) => {
    await sell(txn);
    await txn.fetch(`${url}/points`, { method: 'POST' }).catch(() => {});
  });
  await assert.rejects(ignoring, { name: 'AbortedError', message: /cannot commit: POST .*points failed/ });
  assert.equal(await stock(), 10);
  await synod.transaction(async (txn) => {
    await sell(txn);
    const result = await txn.fetch(`${url}/points`, { method: 'POST' }).catch((error) => error);
    if (!result.ok) await txn.discard(result);
  });
  assert.equal(await stock(), 9);
});

test('a transaction must not be inside a local one', async () => {
  const client = await pool.connect();
  const wrong = async () => {
    await client.query('BEGIN');
    await client.query(SELL, ['nut']);
    await synod.transaction(sell);
    await client.query('ROLLBACK');
  };
  await assert.rejects(wrong, /was started inside a local transaction/);
  await client.query('ROLLBACK');
  client.release();

  const aborting = synod.transaction(async (txn) => {
    const db = await txn.enlist(pool);
    await db.query(SELL, ['nut']);
    await sell(txn);
    throw new Error('declined');
  });
  await assert.rejects(aborting, /declined/);
  assert.deepEqual([await stock(), await stock('nut')], [10, 10]);
});

test('half of a function commits without `txn.run`', async () => {
  async function sellKit(txn: Transaction) {
    await sell(txn);
    throw new Error('there is no nut for this bolt');
  }
  await synod.transaction(async (txn) => {
    await sellKit(txn).catch(() => {});
  });
  assert.equal(await stock(), 9);
  const aborting = synod.transaction(async (txn) => {
    await txn.run(sellKit).catch(() => {});
  });
  await assert.rejects(aborting);
  assert.equal(await stock(), 9);
});

let turn: Promise<unknown> = Promise.resolve();

function countInTurn(db: Pick<PoolClient, 'query'>) {
  const counted = turn.then(async () => {
    const { rows } = await db.query('SELECT value FROM counter');
    await db.query('UPDATE counter SET value = $1', [rows[0].value + 1]);
  });
  turn = counted.catch(() => {});
  return counted;
}

async function countWithRowLock(db: Pick<PoolClient, 'query'>) {
  const { rows } = await db.query('SELECT value FROM counter FOR UPDATE');
  await db.query('UPDATE counter SET value = $1', [rows[0].value + 1]);
}

for (const [count, expected] of [
  [countInTurn, 1],
  [countWithRowLock, 2],
] as const) {
  test(`two commits with \`${count.name}\` give the count ${expected}`, async (t) => {
    t.after(() => pool.query('DROP TABLE counter'));
    await pool.query('CREATE TABLE counter AS SELECT 0 AS value');

    const call = (txn: Transaction) =>
      callInProcess(txn, synod, async (own) => count(await own.enlist(pool)));
    const isBlocked = async () => (await pool.query('SELECT FROM pg_locks WHERE NOT granted')).rowCount;
    let second: Promise<unknown> | undefined;
    await synod.transaction(async (txn) => {
      await call(txn);
      second = outside(() => synod.transaction(call));
      await outside(() => waitUntil(isBlocked));
    });
    await second;
    assert.deepEqual((await pool.query('TABLE counter')).rows, [{ value: expected }]);
  });
}

async function sellWithRace(synod: Synod, signal: AbortSignal) {
  const timeout = once(signal, 'abort').then(() => Promise.reject(signal.reason));
  await Promise.race([synod.transaction(sell), timeout]);
}

async function sellWithSignal(synod: Synod, signal: AbortSignal) {
  await synod.transaction(sell, { signal });
}

test('a timeout does not abort a transaction, but its signal does', async (t) => {
  const proxy = await startProxy(t, postgres.agent);
  const expiringAtBegin = () => {
    const controller = new AbortController();
    proxy.onReply.set('begin', () => controller.abort(new Error('timed out')));
    return controller.signal;
  };
  await assert.rejects(sellWithRace(proxy.synod, expiringAtBegin()), /timed out/);
  await waitUntil(async () => (await stock()) === 9);
  await assert.rejects(sellWithSignal(proxy.synod, expiringAtBegin()), /timed out/);
  assert.equal(await stock(), 9);
});

test('a retry must load what it changes', async () => {
  const WRITE = "UPDATE stock SET available = $1 WHERE item = 'bolt'";
  const bolt = { available: 10 };
  let attemptCount = 0;
  const charge = async () => {
    if (++attemptCount % 2) throw new RetryableError('a conflict');
  };

  async function sellLoadedEarlier(txn: Transaction) {
    const db = await txn.enlist(pool);
    bolt.available -= 1;
    await db.query(WRITE, [bolt.available]);
    await charge();
  }

  async function sellLoadedInside(txn: Transaction) {
    const db = await txn.enlist(pool);
    const { rows } = await db.query("SELECT available FROM stock WHERE item = 'bolt' FOR UPDATE");
    await db.query(WRITE, [rows[0].available - 1]);
    await charge();
  }

  await synod.transaction(sellLoadedEarlier, { maxAttempts: 5 });
  assert.equal(await stock(), 8);
  await synod.transaction(sellLoadedInside, { maxAttempts: 5 });
  assert.equal(await stock(), 7);
});

test('a message has a delay and headers', async (t) => {
  const synod = new Synod({ address: postgres.agent });
  const received: unknown[] = [];
  const delayMs = 1_000;
  synod.consume(
    'orders.expired',
    async (message, tx) => {
      await tx.enlist(pool);
      received.push([message.json(), message.headers.tenant]);
    },
    { concurrency: 2, timeoutMs: 60_000 },
  );
  const workers = await synod.startWorkers();
  t.after(() => workers.stop().then(() => synod.close()));

  const deliverAt = new Date(Date.now() + delayMs);
  await publish(pool, 'orders.expired', { id: 'A1' }, { deliverAt, headers: { tenant: 'acme' } });
  await waitUntil(() => received.length > 0);
  assert.deepEqual(received, [[{ id: 'A1' }, 'acme']]);
  assert.ok(new Date() >= deliverAt);
});

test('a handler changes its database and calls a service in one transaction', async (t) => {
  const synod = new Synod({ address: postgres.agent });
  const payments = express().use(middleware({ joins: ['DELETE /holds/:id'] }));
  payments.delete(
    '/holds/:id',
    join(synod, (_request: Request, response: Response) => void response.end()),
  );
  const paymentsUrl = await listen(t, payments);
  synod.consume(
    'holds.expired',
    async (message, txn) => {
      const hold = message.json() as { id: string; item: string };
      const db = await txn.enlist(pool);
      await db.query('UPDATE stock SET available = available + 1 WHERE item = $1', [hold.item]);
      await txn.fetch(`${paymentsUrl}/holds/${hold.id}`, { method: 'DELETE' });
    },
    { transactional: true },
  );
  const workers = await synod.startWorkers();
  t.after(() => workers.stop().then(() => synod.close()));

  await publish(pool, 'holds.expired', { id: 'A1', item: 'bolt' });
  await waitUntil(async () => (await stock()) === 11);
});

test('many messages are published and consumed at once', async (t) => {
  const synod = new Synod({ address: postgres.agent });
  await pool.query('CREATE TABLE invoices (order_id TEXT)');
  synod.consumeBatch('orders.paid', async (messages, tx) => {
    const ids = messages.map((message) => (message.json() as { id: string }).id);
    const db = await tx.enlist(pool);
    await db.query('INSERT INTO invoices SELECT unnest($1::text[])', [ids]);
  });
  const workers = await synod.startWorkers();
  t.after(() => workers.stop().then(() => synod.close()));

  const messages = ['A1', 'A2', 'A3'].map((id) => ({ topic: 'orders.paid', body: { id }, key: id }));
  await publishMany(pool, messages);
  const invoices = async () =>
    (await pool.query('SELECT order_id FROM invoices ORDER BY 1')).rows.map((row) => row.order_id);
  await waitUntil(async () => (await invoices()).length >= 3);
  assert.deepEqual(await invoices(), ['A1', 'A2', 'A3']);
});
