/** Overlapping branches, keys, the modes of a route, refusals, and a callee's hooks. */

import assert from 'node:assert/strict';
import type { AddressInfo } from 'node:net';
import { after, beforeEach } from 'node:test';
import { Pool } from 'pg';
import {
  AbortedError,
  contextHeader,
  OverlapError,
  outside,
  Synod,
  type Transaction,
  UsageError,
} from 'synod-sdk';
import { register } from 'synod-sdk/pg';
import { servers } from './servers.ts';
import { callInProcess, postgres, resetNumbers, startProxy, waitUntil } from './support.ts';

const { test, synod, agent } = postgres;
/** Has room for two branches. */
const pool = register(new Pool({ connectionString: postgres.url, max: 3 }));
beforeEach(() => postgres.waitForPhaseTwo().then(() => resetNumbers(pool)));
after(() => pool.end());

const ignore = () => {};
const decline = () => Promise.reject(new Error('declined'));
const rows = async () => (await pool.query('SELECT n FROM numbers ORDER BY n')).rows.map(({ n }) => n);

async function write(txn: Transaction, n: number, key?: string | number): Promise<void> {
  if (key !== undefined) await txn.independentBy(key);
  await (await txn.enlist(pool)).query('INSERT INTO numbers VALUES ($1)', [n]);
}

const callWrite = (txn: Transaction, n: number, key?: string | number) =>
  callInProcess(txn, synod, (own) => write(own, n, key), { route: `POST /write-${n}` });

for (const [name, react] of Object.entries({
  ignored: ignore,
  replaced: () => Promise.reject(new UsageError('sold out')),
  discarded: (txn: Transaction, error: unknown) => txn.discard(error).catch(ignore),
})) {
  test(`an overlap that is ${name} still fails the transaction, without a retry`, async () => {
    let attemptCount = 0;
    const work = async (txn: Transaction) => {
      attemptCount++;
      await callWrite(txn, 1);
      await callWrite(txn, 2).catch((error) => react(txn, error));
    };
    const expected = { name: 'OverlapError', status: 500, message: /^(?=.*write-1)(?=.*write-2)/s };
    await assert.rejects(synod.transaction(work, { maxAttempts: 3 }), expected);
    assert.deepEqual([attemptCount, await rows()], [1, []]);
  });
}

test("an initiator's branch overlaps with a call before, after and beside it", async () => {
  for (const work of [
    (txn: Transaction) => write(txn, 1).then(() => callWrite(txn, 2)),
    (txn: Transaction) => callWrite(txn, 3).then(() => write(txn, 4)),
    (txn: Transaction) => Promise.allSettled([write(txn, 5), callWrite(txn, 6)]),
  ]) {
    await assert.rejects(synod.transaction<unknown>(work), OverlapError);
  }
  assert.deepEqual(await rows(), []);
});

test('an overlap does not wait for a connection that its callers hold', async () => {
  const middle = (txn: Transaction) => write(txn, 2, 'b').then(() => callWrite(txn, 3, 'a'));
  const work = (txn: Transaction) => write(txn, 1, 'a').then(() => callInProcess(txn, synod, middle));
  const last = await pool.connect();
  await assert.rejects(synod.transaction(work), OverlapError).finally(last.release);
});

test('branches share a database only with different keys', async () => {
  const { visible } = await synod.transaction((txn) =>
    Promise.all([callWrite(txn, 1, 1), callWrite(txn, 2, 2)]),
  );
  assert.deepEqual([visible, await rows()], [true, [1, 2]]);
  const repeated = (txn: Transaction) => callWrite(txn, 3, 3).then(() => callWrite(txn, 4, '3'));
  await assert.rejects(synod.transaction(repeated), OverlapError);
});

test('a late, second or missing key fails the scope', async () => {
  for (const [mistake, message] of [
    [(txn: Transaction) => write(txn, 1).then(() => txn.independentBy('a')), /before `enlist`/],
    [(txn: Transaction) => txn.independentBy('a').then(() => txn.independentBy('b')), /only one key/],
    [(txn: Transaction) => txn.independentBy(undefined as never), /not this undefined/],
  ] as const) {
    await assert.rejects(
      synod.transaction((txn) => mistake(txn).catch(ignore)),
      message,
    );
  }
});

for (const [name, listen] of Object.entries(servers)) {
  test(`${name} serves each mode of a route, and keeps a refusal but no overlap`, async (t) => {
    const callee = async (txn: Transaction, body: unknown) => {
      const { n, refuses, status = 202 } = Object(body);
      await (n ? write(txn, n) : txn.enlist(pool)).catch(ignore);
      if (refuses) txn.setRollbackOnly();
      return status;
    };
    const server = await listen({ synod: () => synod, callee, respond: decline }, 0);
    t.after(() => server.close().closeAllConnections());
    const post = async (send: typeof fetch, path: string, body: object, headers = {}) => {
      const response = await send(`http://127.0.0.1:${(server.address() as AddressInfo).port}${path}`, {
        method: 'POST',
        headers: { 'content-type': 'application/json', ...headers },
        body: JSON.stringify(body),
      });
      return response.status;
    };

    assert.equal(await post(fetch, '/optional/join', { n: 1 }), 202);
    assert.deepEqual(await rows(), [1]);
    assert.equal(await post(fetch, '/optional/join', { n: 10, status: 409 }), 409);
    assert.equal(await post(fetch, '/optional/join', { n: 11, refuses: true }), 202);
    assert.equal(await post(fetch, '/optional/join', { n: 12 }, { [contextHeader]: '' }), 400);
    assert.equal(await post(fetch, '/join', { n: 13 }), 400);
    assert.equal(await post(fetch, '/read/join', {}), 202);
    await post(fetch, '/read/join', { n: 14 });

    await synod.transaction(async (txn) => {
      await post(txn.fetch, '/read/join', {});
      await post(txn.fetch, '/optional/join', { n: 2 });
      await post(txn.fetch, '/stale/join', {});
    });

    const statuses: number[] = [];
    const refused = async (txn: Transaction) =>
      statuses.push(await post(txn.fetch, '/join', { n: 15, refuses: true }));
    await assert.rejects(synod.transaction(refused), AbortedError);
    const overlapping = async (txn: Transaction) => {
      await write(txn, 16);
      statuses.push(await post(txn.fetch, '/read/join', { status: 409 }));
    };
    await assert.rejects(synod.transaction(overlapping), {
      name: 'OverlapError',
      message: /POST \/read\/join/,
    });
    assert.deepEqual([statuses, await rows()], [[202], [1, 2]]);
  });
}

test("a failed commit replaces an optional route's response", async (t) => {
  const proxy = await startProxy(t, agent);
  proxy.onRequest.set('end', decline);
  const call = { method: 'POST', headers: {}, mode: 'optional' } as const;
  const result = await proxy.synod.serve(call, (txn) => write(txn, 1).then(() => 200));
  assert.deepEqual([result.action, Object(result).error.status, await rows()], ['reject', 503, []]);
});

test("an initiator's options reach the agent, and rollback-only is no commit", async (t) => {
  const proxy = await startProxy(t, agent);
  let skips: unknown;
  proxy.onRequest.set('begin', (request) => {
    skips = request.skip_visibility_wait;
  });
  await proxy.synod.transaction(ignore, { skipVisibilityWait: true });
  assert.equal(skips, true);
  await assert.rejects(synod.transaction(decline, { deadlineMs: 300_001 }), /deadline/);
  await assert.rejects(
    synod.transaction((txn) => write(txn, 1).then(() => txn.setRollbackOnly())),
    /rollback-only/,
  );
  assert.deepEqual(await rows(), []);
});

test("a callee's hooks run only after its commit, also after a lost connection, and before `close` returns", async (t) => {
  const proxy = await startProxy(t, agent);
  const seen: number[][] = [];
  const hook = async () => seen.push(await rows());
  const call = (txn: Transaction, n: number) =>
    callInProcess(txn, proxy.synod, async (own) => {
      await write(own, n);
      own.afterCommit(hook);
      const undone = own.savepoint(pool, () => {
        own.afterCommit(hook);
        return decline();
      });
      await undone.catch(ignore);
    });
  await assert.rejects(
    synod.transaction((txn) => call(txn, 1).then(decline)),
    /declined/,
  );
  await synod.transaction(async (txn) => txn.discard(await call(txn, 2)));
  await proxy.synod.close();
  proxy.onReply.set('await_commit', decline);
  await synod.transaction((txn) => call(txn, 3));
  await proxy.synod.close();
  assert.deepEqual(seen, [[3]]);
});

test("a read-only callee's hooks do not wait for the outcome", async () => {
  const ran = Promise.withResolvers<void>();
  await synod.transaction(async (txn) => {
    await callInProcess(txn, synod, (own) => own.afterCommit(ran.resolve), { mode: 'read_only' });
    await ran.promise;
  });
});

for (const expired of [false, true]) {
  test(`a hook that ${expired ? 'expires' : 'fails'} is reported and counted`, async (t) => {
    const proxy = await startProxy(t, agent);
    const errors: unknown[] = [];
    const counted: unknown[] = [];
    const callee = new Synod({ address: proxy.address, onError: (error) => errors.push(error) });
    if (expired) proxy.onReply.set('end', (reply) => Object.assign(reply, { timeout_ms: 0 }));
    proxy.onRequest.set('hook_failed', (request) => counted.push(request.expired));
    await synod.transaction((txn) => callInProcess(txn, callee, (own) => own.afterCommit(decline)));
    await callee.close();
    assert.deepEqual([errors.length, counted], [1, [expired]]);
    assert.match(String(errors[0]), expired ? /expired/ : /declined/);
  });
}

test('a call beyond the limit of waiting hooks fails before it prepares', async () => {
  const released = Promise.withResolvers<void>();
  let startedCount = 0;
  const addHook = (own: Transaction) =>
    own.afterCommit(() => {
      startedCount++;
      return released.promise;
    });
  for (let batch = 0; batch < 8; batch++) {
    await synod.transaction(async (txn) => {
      for (let number = 0; number < 32; number++) await callInProcess(txn, synod, addHook);
    });
  }
  await waitUntil(() => startedCount === 256);
  const work = async (txn: Transaction) => {
    await callInProcess(txn, synod, (own) => write(own, 1).then(() => addHook(own)));
    return (await outside(() => pool.query('SELECT FROM pg_prepared_xacts'))).rowCount;
  };
  const preparedCounts: unknown[] = [];
  const rejected = synod.transaction(async (txn) => preparedCounts.push(await work(txn)));
  await assert.rejects(rejected, { name: 'RetryableError' }).finally(released.resolve);
  await synod.close();
  preparedCounts.push((await synod.transaction(work)).value);
  assert.deepEqual(preparedCounts, [0, 1]);
});
