/** The order of a pool's queue, the limits on a wait, and its reports to the agent. */

import assert from 'node:assert/strict';
import { after, type TestContext, test } from 'node:test';
import pg from 'pg';
import type { Transaction } from 'synod-sdk';
import { register } from 'synod-sdk/pg';
import { type SlotOwner, SlotQueue } from '../src/slots.ts';
import { postgres, startProxy, waitUntil } from './support.ts';

/** Longer than the deadline of any test's transaction. */
const neverMs = 600_000;

const gtidAt = (ms: number) => `00000000-${ms.toString(16).padStart(4, '0')}-7000-8000-000000000000`;
const transactionAt = (ms: number): SlotOwner => ({ kind: 'initiator', gtid: gtidAt(ms), beganAtMs: 0 });
const handlerAt = (ms: number): SlotOwner => ({ kind: 'consumer', gtid: '', beganAtMs: ms });

test('slots go to the oldest scope first', () => {
  const queue = new SlotQueue({ maxConnections: 2 }, () => 0);
  const enqueue = (owner: SlotOwner) => queue.enqueue(owner, 4_000) ?? assert.fail('rejected');
  let holder = enqueue(transactionAt(9));
  const third = enqueue(transactionAt(5));
  const second = enqueue(handlerAt(4));
  const first = enqueue(transactionAt(3));
  const fourth = enqueue(transactionAt(5));
  queue.withdraw(enqueue(transactionAt(1)));
  for (const next of [first, second, third, fourth]) {
    const wasGranted = next.isGranted;
    queue.release(holder.owner);
    assert.deepEqual([wasGranted, next.isGranted], [false, true]);
    holder = next;
  }
});

test('callees pass older initiators to the reserved slot', async () => {
  let now = 0;
  const queue = new SlotQueue({ maxConnections: 3 }, () => now);
  const enqueue = (owner: SlotOwner) => queue.enqueue(owner, 4_000) ?? assert.fail('rejected');
  queue.reserveForCallees();
  const first = enqueue(transactionAt(1));
  const second = enqueue(transactionAt(2));
  const callee = enqueue({ ...transactionAt(9), kind: 'callee' });
  now = 4_999;
  queue.release(callee.owner);
  assert.deepEqual([first.isGranted, second.isGranted, callee.isGranted], [true, false, true]);
  now = 5_000;
  queue.wakeAtStall(second);
  await new Promise<void>((resolve) => {
    second.wake = resolve;
  });
  assert.ok(second.isGranted);
});

test('initiators that a callee will pass do not get it rejected', () => {
  let now = 0;
  const queue = new SlotQueue({ maxConnections: 3 }, () => now);
  queue.reserveForCallees();
  for (const ms of [1, 2, 3]) queue.enqueue(transactionAt(ms), 4_000);
  now = 2_000;
  assert.equal(queue.enqueue(transactionAt(8), 4_000), undefined);
  assert.ok(queue.enqueue({ ...transactionAt(9), kind: 'callee' }, 4_000)?.isGranted);
});

test('only transactions that would wait too long are rejected', () => {
  let nowMs = 0;
  const queue = new SlotQueue({ maxConnections: 2 }, () => nowMs);
  const admits = (owner: SlotOwner) => {
    const request = queue.enqueue(owner, 4_000);
    if (request) queue.withdraw(request);
    return request !== undefined;
  };
  const [first, second, newcomer] = [transactionAt(2), transactionAt(3), transactionAt(9)];
  for (const owner of [first, second, transactionAt(4), transactionAt(5)]) queue.enqueue(owner, 4_000);
  nowMs = 1_000;
  assert.ok(admits(newcomer));
  nowMs = 1_001;
  const child = { ...newcomer, parent: first };
  assert.deepEqual([newcomer, transactionAt(1), handlerAt(9), child].map(admits), [false, true, true, true]);
  nowMs = 5_000;
  queue.release(first);
  nowMs = 5_200;
  queue.release(second);
  assert.ok(admits(newcomer));
  nowMs = 5_201;
  assert.ok(!admits(newcomer));
});

test('a queue is standing from its 200th scope until it is empty', () => {
  let nowMs = 0;
  const queue = new SlotQueue({ maxConnections: 2 }, () => nowMs);
  for (const startMs of [0, 2_000]) {
    const admitted = [...Array(240).keys()].flatMap((number) => {
      nowMs = startMs + 4 * number;
      return queue.enqueue(transactionAt(nowMs), 4_000) ?? [];
    });
    assert.equal(admitted.filter(({ isGranted }) => !isGranted).length, 200);
    for (const request of admitted) queue.withdraw(request);
  }
});

test('a burst that is draining does not become a standing queue', () => {
  let nowMs = 0;
  const queue = new SlotQueue({ maxConnections: 2 }, () => nowMs);
  const enqueue = () => queue.enqueue(transactionAt(nowMs), 4_000) ?? assert.fail(`rejected at ${nowMs} ms`);
  const admitted = Array.from({ length: 150 }, enqueue);
  for (nowMs = 10; nowMs < 1_000; nowMs += 10) {
    for (const holder of admitted.splice(0, 2)) queue.release(holder.owner);
    admitted.push(enqueue());
  }
});

test('only the youngest transactions are reported as holders', () => {
  const queue = new SlotQueue({ maxConnections: Infinity });
  const times = [...Array(70).keys()];
  for (const owner of [...times.map(transactionAt), ...times.map(handlerAt)]) queue.enqueue(owner, 4_000);
  assert.deepEqual(queue.youngestHolders(), times.slice(6).map(gtidAt));
});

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
