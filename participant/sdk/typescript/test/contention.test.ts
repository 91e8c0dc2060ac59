/** The limits on a wait for a pool, and its reports to the agent. */

import assert from 'node:assert/strict';
import { after, type TestContext } from 'node:test';
import pg from 'pg';
import type { Transaction } from 'synod-sdk';
import { register } from 'synod-sdk/pg';
import { postgres, startProxy, waitUntil } from './support.ts';

/** Longer than the deadline of any test's transaction. */
const neverMs = 600_000;

const pool = register(new pg.Pool({ connectionString: postgres.url, max: 2 }));
after(() => pool.end());

/** Runs a transaction that keeps the pool's slot until `release` is called, or the test ends. */
async function holdOnlySlot(t: TestContext) {
  const enlisted = Promise.withResolvers<string>();
  const released = Promise.withResolvers<void>();
  const holding = postgres.synod.transaction(async (txn) => {
    await txn.enlist(pool);
    enlisted.resolve(txn.gtid);
    await released.promise;
  });
  const release = async () => {
    released.resolve();
    await holding;
  };
  t.after(release);
  return { gtid: await enlisted.promise, release };
}

async function proxyWithLockTimeout(t: TestContext, timeoutMs: number) {
  const proxy = await startProxy(t, postgres.agent);
  proxy.onReply.set('begin', (reply) => Object.assign(reply, { lock_timeout_ms: timeoutMs }));
  return proxy;
}

const enlistAndIgnoreError = (txn: Transaction) => txn.enlist(pool).catch(() => {});

/** The wait for the slot begins while the request for the lock occupies the connection to the agent. */
const lockAndEnlist = (txn: Transaction) => Promise.all([txn.lock('contention'), enlistAndIgnoreError(txn)]);

postgres.test('the wait for a slot ends at the lock timeout', async (t) => {
  await holdOnlySlot(t);
  const { synod, ops } = await proxyWithLockTimeout(t, 100);
  await assert.rejects(synod.transaction(enlistAndIgnoreError), /RetryableError.*lock_timeout_ms/);
  assert.ok(!ops.includes('pool_wait'));
});

postgres.test('the wait for an exhausted pool ends, and its late connection is returned', async (t) => {
  const borrowed = [await pool.connect(), await pool.connect()];
  const { synod } = await proxyWithLockTimeout(t, 1);
  try {
    await assert.rejects(synod.transaction(enlistAndIgnoreError), /RetryableError.*exhaust the pool/);
  } finally {
    for (const client of borrowed) client.release();
  }
  await waitUntil(() => pool.waitingCount === 0 && pool.idleCount === pool.totalCount);
});

postgres.test('a waiter reports the holders until it is the victim', async (t) => {
  const holder = await holdOnlySlot(t);
  const { synod, onRequest, onReply } = await proxyWithLockTimeout(t, neverMs);
  const reported: unknown[] = [];
  const deadlock = { error: 'retry', status: 503, reason: 'deadlock', message: 'deadlock in the proxy' };
  onRequest.set('pool_wait', ({ holders }) => reported.push(holders));
  onReply.set('pool_wait', () => onReply.set('pool_wait', (second) => Object.assign(second, deadlock)));
  await assert.rejects(synod.transaction(lockAndEnlist), /RetryableError.*deadlock in the proxy/);
  assert.deepEqual(reported, [[holder.gtid]]);
});

postgres.test('an overloaded pool rejects a new transaction, and serves its waiter', async (t) => {
  const holder = await holdOnlySlot(t);
  const patient = await proxyWithLockTimeout(t, neverMs);
  const hasReleased = Promise.withResolvers<void>();
  // The slot is granted while this request is in flight.
  patient.onReply.set('pool_wait', async (reply) => {
    await hasReleased.promise;
    reply.delay_ms = neverMs;
  });
  const waiting = patient.synod.transaction(lockAndEnlist);
  await waitUntil(() => patient.ops.includes('pool_wait'));

  const { synod, onRequest, onReply } = await proxyWithLockTimeout(t, 1);
  const flags: unknown[] = [];
  onRequest.set('retry', ({ overloaded }) => flags.push(overloaded));
  onReply.set('retry', (reply) => delete reply.delay_ms);
  await assert.rejects(synod.transaction(enlistAndIgnoreError, { maxAttempts: 2 }), { reason: 'overload' });
  assert.deepEqual(flags, [true]);
  await holder.release();
  hasReleased.resolve();
  await waiting;
});
