/** The outcome that a transaction reports after a cancellation or a bad reply, compared with the database. */

import assert from 'node:assert/strict';
import { after, beforeEach } from 'node:test';
import { Pool } from 'pg';
import {
  AbortedError,
  InDoubtError,
  type Outcome,
  outside,
  RetryableError,
  type Scope,
  type Transaction,
} from 'synod-sdk';
import { register } from 'synod-sdk/pg';
import { callInProcess, postgres, resetNumbers, startProxy } from './support.ts';

const { test, agent } = postgres;
const pool = register(new Pool({ connectionString: postgres.url }));
beforeEach(() => resetNumbers(pool));
after(() => pool.end());

let kept: Transaction;
const gaveUp = new Error('gave up');
const disconnect = () => Promise.reject(new Error('disconnecting'));
const failWith = (error: string) => (reply: object) =>
  Object.assign(reply, { error, message: 'injected', status: 500 });

async function write(txn: Transaction): Promise<void> {
  kept = txn;
  await (await txn.enlist(pool)).query('INSERT INTO numbers VALUES (1)');
}

async function assertOutcome(outcome: Outcome, rowCount: number): Promise<void> {
  assert.equal(kept.outcome, outcome);
  await postgres.waitForPhaseTwo();
  assert.equal((await pool.query('TABLE numbers')).rowCount, rowCount);
}

test('a signal during the work aborts', async () => {
  const caller = new AbortController();
  const work = (txn: Transaction) => write(txn).then(() => caller.abort(gaveUp));
  await assert.rejects(postgres.synod.transaction(work, { signal: caller.signal }), gaveUp);
  await assertOutcome('aborted', 0);
});

test("a signal's reason is not the outcome, even before the transaction begins", async () => {
  const signal = AbortSignal.abort(new InDoubtError('another transaction', gaveUp));
  await assert.rejects(postgres.synod.transaction(write, { signal }), AbortedError);
});

test('work that has lost a race has no outcome until it commits', async () => {
  const timeout = Promise.withResolvers<never>();
  const resumed = Promise.withResolvers<void>();
  const running = postgres.synod.transaction(async (txn) => {
    await write(txn);
    timeout.reject(gaveUp);
    await resumed.promise;
  });
  await assert.rejects(Promise.race([running, timeout.promise]), gaveUp);
  assert.equal(kept.outcome, undefined);
  resumed.resolve();
  await running;
  await assertOutcome('committed', 1);
});

for (const point of ['onRequest', 'onReply'] as const) {
  test(`a signal does not interrupt the commit (${point})`, async (t) => {
    const proxy = await startProxy(t, agent);
    const caller = new AbortController();
    proxy[point].set('end', () => caller.abort(gaveUp));
    await proxy.synod.transaction(write, { signal: caller.signal });
    await assertOutcome('committed', 1);
  });

  test(`a commit that has lost a race is in doubt until its reply (${point})`, async (t) => {
    const proxy = await startProxy(t, agent);
    const timeout = Promise.withResolvers<never>();
    proxy[point].set('end', () => timeout.reject(gaveUp));
    const running = proxy.synod.transaction(write);
    await assert.rejects(Promise.race([running, timeout.promise]), gaveUp);
    assert.equal(kept.outcome, 'in_doubt');
    await running;
    await assertOutcome('committed', 1);
  });

  test(`a lost commit that cannot be resolved stays in doubt (${point})`, async (t) => {
    const proxy = await startProxy(t, agent);
    proxy[point].set('end', disconnect);
    proxy.onReply.set('resolve', failWith('failed'));
    await assert.rejects(proxy.synod.transaction(write, { maxAttempts: 2 }), InDoubtError);
    await assertOutcome('in_doubt', point === 'onReply' ? 1 : 0);
  });
}

test('the first attempt has the outcome and the gtid of its retry', async (t) => {
  const { synod, onRequest } = await startProxy(t, agent);
  onRequest.set('end', disconnect);
  const attempts: Transaction[] = [];
  const work = async (txn: Transaction) => {
    attempts.push(txn);
    assert.equal(attempts[0]?.outcome, undefined);
    await outside(postgres.waitForPhaseTwo);
    await write(txn);
  };
  const { gtid } = await synod.transaction(work, { maxAttempts: 2 });
  assert.deepEqual([attempts.length, attempts[0]?.outcome, attempts[0]?.gtid], [2, 'committed', gtid]);
  await assertOutcome('committed', 1);
});

test('a signal between two attempts aborts', async (t) => {
  const { synod, onRequest } = await startProxy(t, agent);
  const caller = new AbortController();
  onRequest.set('end', disconnect).set('retry', () => caller.abort());
  await assert.rejects(synod.transaction(write, { maxAttempts: 2, signal: caller.signal }), {
    name: 'AbortError',
  });
  await assertOutcome('aborted', 0);
});

test('a callee claims no outcome', async () => {
  const { synod } = postgres;
  const { gtid } = await synod.transaction((txn) => callInProcess(txn, synod, write));
  await postgres.waitForPhaseTwo();
  assert.deepEqual([kept.gtid, kept.outcome], [gtid, undefined]);
});

for (const seq of [1, undefined]) {
  test(`a reply to the commit with the number ${seq} is resolved on a new connection`, async (t) => {
    const { synod, onReply, ops } = await startProxy(t, agent);
    onReply.set('end', (reply) => failWith('failed')(Object.assign(reply, { seq })));
    // The lock shows that earlier requests of the scope are numbered too.
    await synod.transaction((txn) => write(txn).then(() => txn.lock(`seq-${seq}`)));
    assert.deepEqual(ops.slice(-4), ['end', 'hello', 'authenticate', 'resolve']);
    await assertOutcome('committed', 1);
  });
}

test('a mismatched reply during the work aborts, and its connection is not reused', async (t) => {
  const { synod, onReply, ops } = await startProxy(t, agent);
  onReply.set('lock', (reply) => Object.assign(reply, { seq: 1 }));
  await assert.rejects(
    synod.transaction((txn) => write(txn).then(() => txn.lock('mismatch'))),
    RetryableError,
  );
  await assertOutcome('aborted', 0);
  await synod.transaction(() => {});
  assert.deepEqual(ops.slice(-5), ['lock', 'hello', 'authenticate', 'begin', 'end']);
});

test('a barrier whose commit is unconfirmed is in doubt', async (t) => {
  const { synod, onReply, ops } = await startProxy(t, agent);
  const succeed = async (tx: Scope) => void (await tx.enlist(pool));
  const fail = () => Promise.reject(gaveUp);
  for (const [op, handler] of [
    ['barrier', succeed],
    ['end', succeed],
    ['end', fail],
  ] as const) {
    const { gtid } = await synod.transaction(() => {});
    onReply.set(op, failWith('in_doubt'));
    const request = { id: `${gtid}/1/1/1`, phase: 'try', input: null } as const;
    await assert.rejects(synod.barrier(request, handler), { name: 'InDoubtError', gtid: undefined });
  }
  assert.ok(!ops.includes('resolve'));
});
