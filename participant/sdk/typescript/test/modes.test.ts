/** The test mode. One list of cases runs both with a real agent and without, so that the two cannot drift apart. */

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { createServer, type RequestListener } from 'node:http';
import type { AddressInfo } from 'node:net';
import { describe, mock, type TestContext, test } from 'node:test';
import pg from 'pg';
import type { Sequelize } from 'sequelize';
import {
  AbortedError,
  type BarrierError,
  DeadlineExceededError,
  InDoubtError,
  type JoinOptions,
  outside,
  type Phase,
  RetryableError,
  type Scope,
  Synod,
  type Transaction,
} from 'synod-sdk';
import { join, middleware } from 'synod-sdk/http';
import * as withPg from 'synod-sdk/pg';
import { callRoute, startDevAgent, startTestMode, type TestMode, vote } from 'synod-sdk/testing';
import * as withTypeorm from 'synod-sdk/typeorm';
import type { EntityManager } from 'typeorm';
import { useCls } from './sequelize-cls.ts';
import { openMysql, openPg, openPrisma, openSequelize, openTypeorm, type Store } from './stores.ts';
import {
  callInProcess,
  mysqlOrMariadb,
  postgres,
  resetNumbers,
  type TestDatabase,
  waitUntil,
} from './support.ts';

const fail = () => Promise.reject(new Error('declined'));
const ignore = () => {};
const openSqlite = () => openTypeorm({ type: 'better-sqlite3', database: ':memory:' });

const subjects: Record<string, { open(): Store | Promise<Store>; database?: TestDatabase }> = {
  pg: { open: openPg, database: postgres },
  mysql2: { open: openMysql, database: mysqlOrMariadb },
  Prisma: { open: openPrisma, database: postgres },
  TypeORM: { open: () => openTypeorm({ type: 'postgres', url: postgres.url }), database: postgres },
  Sequelize: { open: () => openSequelize(postgres.url), database: postgres },
  'TypeORM on SQLite': { open: openSqlite },
  'Sequelize on SQLite': { open: () => openSequelize() },
};

interface World {
  t: TestContext;
  synod: Synod;
  store: Store;
  /** Unset with a real agent. */
  mode: TestMode | undefined;
  insert(scope: Scope, n: number): Promise<unknown>;
  numbers(): Promise<number[]>;
  startWorkers(): Promise<void>;
  runHandlers(until: () => unknown): Promise<void>;
}

async function createWorld(
  t: TestContext,
  store: Store,
  mode?: TestMode,
  isInTransaction = false,
): Promise<World> {
  const synod = new Synod();
  const cleanups = [() => store.close(), () => synod.close(), async () => mode?.stop()];
  t.after(async () => {
    for (const cleanup of cleanups.reverse()) await cleanup();
  });
  const numbers = async () => (await store.query('SELECT n FROM numbers ORDER BY n')).map(({ n }) => n);
  await resetNumbers(store);
  if (mode && isInTransaction) {
    const rollBack = await store.beginTest(mode);
    cleanups.push(async () => assert.deepEqual(await rollBack().then(numbers), []));
  }
  return {
    t,
    synod,
    store,
    mode,
    numbers,
    insert: (scope, n) => store.execute(scope, `INSERT INTO numbers VALUES (${n})`),
    startWorkers: async () => void cleanups.push((await synod.startWorkers()).stop),
    async runHandlers(until) {
      if (!mode) return waitUntil(until);
      for (const message of mode.published()) await mode.consume(synod, message);
      await mode.finishSteps(synod);
      assert.ok(await until());
    },
  };
}

async function listen(t: TestContext, listener: RequestListener): Promise<string> {
  const server = createServer(listener).listen(0, '127.0.0.1');
  await once(server, 'listening');
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

const cases: Record<string, (world: World) => Promise<void>> = {
  async 'a transactional handler is an initiator'({
    synod,
    store,
    insert,
    numbers,
    startWorkers,
    runHandlers,
  }) {
    const topic = `expired-${randomUUID()}`;
    const events: unknown[] = [];
    const refund = synod.step(topic, {
      try: (amount: number) => amount,
      confirm: () => events.push('confirmed'),
      cancel: ignore,
    });
    synod.consume(
      topic,
      async (message, txn) => {
        await txn.lock(topic);
        await insert(txn, await refund(txn, Number(message.json())));
        txn.afterCommit(() => events.push(txn.outcome));
      },
      { transactional: true },
    );
    await startWorkers();
    await synod.transaction((txn) => store.publish(txn, topic, 1));
    await runHandlers(() => events.length === 2);
    assert.deepEqual([await numbers(), events.sort()], [[1], ['committed', 'confirmed']]);
  },

  async 'only a success commits and runs its hooks'({ synod, insert, numbers }) {
    const hooks: number[] = [];
    const work = (n: number, end: (txn: Transaction) => unknown) => async (txn: Transaction) => {
      await insert(txn, n);
      txn.afterCommit(() => hooks.push(n));
      await end(txn);
    };
    await synod.transaction(work(1, ignore));
    await assert.rejects(synod.transaction(work(2, fail)), /declined/);
    await assert.rejects(synod.transaction(work(3, (txn) => txn.setRollbackOnly())), /rollback-only/);
    assert.deepEqual([await numbers(), hooks], [[1], [1]]);
  },

  async 'a savepoint undoes only its part'({ synod, store, insert, numbers }) {
    await synod.transaction(async (txn) => {
      await insert(txn, 1);
      await txn.savepoint(store.target, () => insert(txn, 2).then(fail)).catch(ignore);
      await txn.savepoint(store.target, () => insert(txn, 3));
    });
    assert.deepEqual(await numbers(), [1, 3]);
  },

  async 'the guards reject an unenlisted write and a COMMIT'({ synod, store, insert, numbers }) {
    const attempt = (mistake: (txn: Transaction) => Promise<unknown>) =>
      synod.transaction((txn) => insert(txn, 1).then(() => mistake(txn).catch(ignore)));
    await assert.rejects(
      attempt(() => store.query('INSERT INTO numbers VALUES (2)')),
      /would commit on its own/,
    );
    await assert.rejects(
      attempt((txn) => store.execute(txn, 'COMMIT')),
      /sent COMMIT/,
    );
    assert.deepEqual(await numbers(), []);
  },

  async "only a stub's 2xx response lets its caller commit"({ t, synod, insert, numbers }) {
    const stub = await listen(t, async (request, response) => {
      const status = Number(request.url?.slice(1));
      response.writeHead(status, status < 300 ? await vote(request.headers) : {}).end();
    });
    const call = (status: number, discards = false) =>
      synod.transaction(async (txn) => {
        await insert(txn, status);
        const response = await txn.fetch(`${stub}/${status}`, { method: 'POST' });
        if (discards) await txn.discard(response);
      });
    await call(201);
    await assert.rejects(call(409), { name: AbortedError.name, status: 409 });
    // A stub's error does not show whether it has run a step, so no proxy may repeat the request.
    await assert.rejects(call(503), { name: RetryableError.name, status: 500 });
    await call(404, true);
    assert.deepEqual(await numbers(), [201, 404]);
  },

  async 'a route commits only with a 2xx status'({ t, synod, mode, insert, numbers }) {
    const guard = middleware({ joins: ['POST /:status'] });
    const route = join(synod, async (request, response, txn) => {
      const status = Number(request.url?.slice(1));
      await insert(txn, status);
      response.writeHead(status).end();
    });
    const url = await listen(t, (request, response) =>
      guard(request, response, () => route(request, response)),
    );
    for (const status of [409, 201, 303, 200]) {
      const send = (headers = {}) =>
        fetch(`${url}/${status}`, { method: 'POST', headers, redirect: 'manual' });
      const response = mode ? await send() : await callRoute(send);
      assert.equal(response.status, status);
    }
    assert.deepEqual(await numbers(), [200, 201]);
  },

  async "a callee's refusal with the status 200 prevents the commit"({ synod }) {
    const refuse = (txn: Transaction) => callInProcess(txn, synod, (callee) => callee.setRollbackOnly());
    await assert.rejects(synod.transaction(refuse), AbortedError);
  },

  async 'work is repeated only on request'({ synod, insert, numbers }) {
    let attempts = 0;
    const work = async (txn: Transaction) => {
      await insert(txn, ++attempts);
      if (attempts < 3) throw new RetryableError('a conflict');
    };
    await assert.rejects(synod.transaction(work), RetryableError);
    await synod.transaction(work, { maxAttempts: 2 });
    assert.deepEqual(await numbers(), [3]);
  },

  async 'only committed messages are consumed'({ synod, store, insert, numbers, startWorkers, runHandlers }) {
    const topic = randomUUID();
    synod.consume(topic, (message, tx) => insert(tx, Number(message.json())));
    await startWorkers();
    await synod.transaction(async (txn) => {
      await store.publish(txn, topic, 1);
      await txn.savepoint(store.target, () => store.publish(txn, topic, -1).then(fail)).catch(ignore);
    });
    await synod.transaction((txn) => store.publish(txn, topic, -2).then(fail)).catch(ignore);
    await store.transaction((publish) => publish(topic, -3).then(fail)).catch(ignore);
    await store.transaction((publish) => publish(topic, 2));
    await runHandlers(async () => (await numbers()).includes(2));
    assert.deepEqual(await numbers(), [1, 2]);
  },

  async 'only committed batches are consumed'({ synod, store, insert, numbers, startWorkers, runHandlers }) {
    const topic = randomUUID();
    const publish = (scope: Scope, ...bodies: number[]) =>
      store.publishMany(
        scope,
        bodies.map((body) => ({ topic, body, key: 'one' })),
      );
    synod.consumeBatch(topic, async (messages, tx) => {
      for (const message of messages) await insert(tx, Number(message.json()));
    });
    await startWorkers();
    await synod.transaction((txn) => publish(txn, -1, -2).then(fail)).catch(ignore);
    await synod.transaction(async (txn) => {
      await txn.savepoint(store.target, () => publish(txn, -3, -4).then(fail)).catch(ignore);
      await publish(txn, 1, 2);
    });
    await runHandlers(async () => (await numbers()).includes(2));
    assert.deepEqual(await numbers(), [1, 2]);
  },

  async 'steps are confirmed, or cancelled in reverse'({
    synod,
    insert,
    numbers,
    startWorkers,
    runHandlers,
  }) {
    const finished: string[] = [];
    const pay = synod.step(randomUUID(), {
      try: (amount: number) => amount * 10,
      confirm: (amount, output) => finished.push(`confirm ${amount} ${output}`),
      cancel: (amount) => finished.push(`cancel ${amount}`),
    });
    await startWorkers();
    await synod.transaction(async (txn) => insert(txn, await pay(txn, 1)));
    await runHandlers(() => finished.length === 1);
    await synod
      .transaction((txn) =>
        pay(txn, 2)
          .then(() => pay(txn, 3))
          .then(fail),
      )
      .catch(ignore);
    await runHandlers(() => finished.length === 3);
    assert.deepEqual([finished, await numbers()], [['confirm 1 10', 'cancel 3', 'cancel 2'], [10]]);
  },

  async 'a barrier runs each phase once and in order'({ synod, insert, numbers }) {
    const { gtid } = await synod.transaction(ignore);
    const send = async (step: number, phases: Phase[], input = 1) => {
      const results = [];
      for (const phase of phases) {
        const handler = (tx: Scope) => insert(tx, phase.length).then(() => 'reserved');
        const result = synod.barrier({ id: `${gtid}/1/1/${step}`, phase, input }, handler);
        results.push(await result.catch((error: BarrierError) => error.reason));
      }
      return results;
    };
    assert.deepEqual(await send(1, ['confirm', 'try', 'try']), ['not_tried', 'reserved', 'reserved']);
    assert.deepEqual(await send(1, ['confirm', 'confirm', 'cancel']), [null, null, 'confirmed']);
    assert.deepEqual(await send(1, ['try'], 2), ['mismatch']);
    assert.deepEqual(await send(2, ['cancel', 'try', 'confirm']), [null, 'cancelled', 'cancelled']);
    assert.deepEqual(await numbers(), ['try'.length, 'confirm'.length]);
  },
};

for (const [library, { open, database }] of Object.entries(subjects)) {
  for (const level of ['agent', 'test mode', "test's transaction"]) {
    if (level === 'agent' && !database) continue;
    describe(`${library}, ${level}`, () => {
      for (const [name, run] of Object.entries(cases)) {
        (database ?? postgres).test(name, async (t) => {
          process.env.SYNOD_AGENT = level === 'agent' ? database?.agent : 'unix:///no/agent';
          // As with a setup file, the test mode is on during the registration.
          const mode = level === 'agent' ? undefined : startTestMode();
          await run(await createWorld(t, await open(), mode, level === "test's transaction"));
        });
      }
    });
  }
}

test('an ignored error on PostgreSQL prevents the commit', async (t) => {
  const { synod, insert } = await createWorld(t, openPg(), startTestMode());
  const work = (txn: Transaction) => insert(txn, 1).then(() => insert(txn, 1).catch(ignore));
  await assert.rejects(synod.transaction(work), /transaction is aborted/);
});

test('SQLite is rejected outside the test mode', async (t) => {
  process.env.SYNOD_AGENT = postgres.agent;
  const { synod, store, insert } = await createWorld(t, await openSqlite());
  await assert.rejects(
    synod.transaction((txn) => insert(txn, 1)),
    /SQLite.*startTestMode/,
  );
  await assert.rejects(
    store.transaction((publish) => publish('topic', 1)),
    /SQLite.*startTestMode/,
  );
});

test('the next commit can abort or be in doubt', async (t) => {
  const mode = startTestMode();
  const { synod, store, insert, numbers } = await createWorld(t, await openSqlite(), mode);
  const write = (n: number) =>
    synod.transaction((txn) => insert(txn, n).then(() => store.publish(txn, 'topic', n)));
  mode.abortNextCommit();
  await assert.rejects(write(1), RetryableError);
  for (const commits of [true, false]) {
    mode.leaveNextCommitInDoubt({ commits });
    const error = await write(commits ? 2 : 3).catch((thrown) => thrown);
    assert.ok(error instanceof InDoubtError && error.gtid);
    assert.equal(await synod.resolve(error.gtid), commits);
  }
  await write(4);
  assert.deepEqual(
    [await numbers(), mode.published('topic').map((message) => message.json())],
    [
      [2, 4],
      [2, 4],
    ],
  );
});

test('scopes that overlap on one connection both fail', async (t) => {
  const { synod, insert, numbers } = await createWorld(t, await openSqlite(), startTestMode());
  const [begun, joined] = [Promise.withResolvers(), Promise.withResolvers()];
  const first = synod.transaction((txn) =>
    insert(txn, 1)
      .then(begun.resolve)
      .then(() => joined.promise),
  );
  await begun.promise;
  const second = synod.transaction((txn) =>
    insert(txn, 2)
      .then(joined.resolve)
      .then(() => first.catch(ignore)),
  );
  await Promise.all([first, second].map((outcome) => assert.rejects(outcome, /overlapped/)));
  assert.deepEqual(await numbers(), []);
});

for (const [name, open] of Object.entries({ SQLite: openSqlite, "the test's connection": openPg })) {
  test(`a scope that writes inside a later scope's savepoint fails, on ${name}`, async (t) => {
    const { synod, insert, numbers } = await createWorld(t, await open(), startTestMode(), open === openPg);
    const [begun, written] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
    const first = synod.transaction(async (txn) => {
      await insert(txn, 1);
      const second = outside(() =>
        synod.transaction((later) =>
          insert(later, 2)
            .then(() => begun.resolve())
            .then(() => written.promise)
            .then(fail),
        ),
      );
      await begun.promise;
      await insert(txn, 3);
      written.resolve();
      await second.catch(ignore);
    });
    await assert.rejects(first, /overlapped/);
    assert.deepEqual(await numbers(), []);
  });

  test(`an awaited callee commits or rolls back inside its caller, on ${name}`, async (t) => {
    const { synod, insert, numbers } = await createWorld(t, await open(), startTestMode(), open === openPg);
    await synod.transaction(async (txn) => {
      await insert(txn, 1);
      await callInProcess(txn, synod, (callee) => insert(callee, 2));
      await txn.discard(await callInProcess(txn, synod, (callee) => insert(callee, 3).then(fail)));
      await insert(txn, 4);
    });
    assert.deepEqual(await numbers(), [1, 2, 4]);
  });
}

test('only an initiator takes the fault of the next commit', async (t) => {
  const mode = startTestMode();
  t.after(() => mode.stop());
  const synod = new Synod();
  const request = async (routeMode: JoinOptions['mode']) =>
    (await synod.serve({ method: 'POST', headers: {}, mode: routeMode }, async () => 200)).action;
  const actions: string[] = [];
  mode.abortNextCommit();
  actions.push(await request('read_only'), await request('required'));
  const work = async (txn: Transaction) => {
    for (const routeMode of ['required', 'optional', 'read_only'] as const) {
      actions.push((await callInProcess(txn, synod, ignore, { mode: routeMode })).action);
    }
  };
  await assert.rejects(synod.transaction(work), /the test has made this commit fail/);
  assert.deepEqual(actions, Array(5).fill('respond'));
  mode.abortNextCommit();
  assert.equal(await request('optional'), 'reject');
});

test('a ROLLBACK after a comment, or destroying the client, undoes a message', async (t) => {
  const mode = startTestMode();
  const { store } = await createWorld(t, openPg(), mode);
  for (const sql of ['/* app=shop */ ROLLBACK', '-- shop\nROLLBACK', undefined]) {
    const client = await (store.target as withPg.RegisteredPool).connect();
    await client.query('BEGIN');
    await withPg.publish(client, 'topic', 'body');
    if (sql) await client.query(sql);
    client.release(!sql);
    assert.deepEqual(mode.published(), []);
  }
});

test('a real transaction is refused', async (t) => {
  const mode = startTestMode();
  t.after(() => mode.stop());
  const result = await new Synod().serve({ method: 'POST', headers: { 'synod-context-bin': 'AAAA' } }, fail);
  assert.ok(result.action === 'reject');
  assert.deepEqual([result.error.status, /test mode/.test(result.error.message)], [400, true]);
  await assert.rejects(startDevAgent(), /test mode is on/);
});

test('production code does not load the test mode', () => {
  const script = `
    for (const path of Object.keys(require('./package.json').exports)) {
      if (path !== './testing') require('synod-sdk' + path.slice(1));
    }
    console.log(Object.keys(require.cache).filter((file) => /dist.test(ing|-\\w+)\\.js$/.test(file) && !file.includes('node_modules')));`;
  assert.equal(execFileSync(process.execPath, ['--input-type=commonjs', '-e', script]).toString(), '[]\n');
});

test('a batch is consumed in one local transaction', async (t) => {
  const mode = startTestMode();
  const { synod, insert, numbers } = await createWorld(t, await openSqlite(), mode);
  const batch = (topic: string, ...bodies: number[]) => bodies.map((body) => ({ topic, body }));
  synod.consumeBatch('batches', async (messages, tx) => {
    for (const message of messages) await insert(tx, Number(message.json()));
  });
  synod.consume('singles', ignore);
  await mode.consumeBatch(synod, batch('batches', 1, 2));
  await assert.rejects(mode.consumeBatch(synod, batch('batches', 3, 1)), /UNIQUE/);
  assert.deepEqual(await numbers(), [1, 2]);
  await assert.rejects(mode.consumeBatch(synod, []), /exactly one topic/);
  await assert.rejects(mode.consumeBatch(synod, batch('singles', 1, 2)), /one message at a time/);
});

test('a plain handler that needs a transaction is told the option', async (t) => {
  const mode = startTestMode();
  const { synod } = await createWorld(t, await openSqlite(), mode);
  const step = synod.step('pay', { try: ignore, cancel: ignore });
  synod.consume('nesting', () => synod.transaction(ignore));
  synod.consume('stepping', (_, tx) => step(tx as Transaction, 1));
  await assert.rejects(mode.consume(synod, 'nesting'), /`transactional: true`/);
  await assert.rejects(mode.consume(synod, 'stepping'), /`transactional: true`/);
  const options = { concurrency: 1, transactional: true };
  assert.throws(() => synod.consumeBatch('batches', ignore, options), /cannot be transactional/);
});

test('a mock is passed through, but a pool that is not registered is not', async (t) => {
  const mode = startTestMode();
  t.after(() => mode.stop());
  const synod = new Synod();
  const query = mock.fn(async () => ({ rows: [] }));
  const pool = withPg.register({ query } as unknown as pg.Pool);
  const repository = { save: mock.fn() };
  synod.consume('opened', async (message, tx) => {
    assert.equal(await withTypeorm.enlist(tx, repository as never), repository);
    await withPg.publish(await tx.enlist(pool), 'welcomed', message.body);
    if (String(message.body) === 'bad') await fail();
  });
  await mode.consume(synod, 'opened', 'good');
  await assert.rejects(mode.consume(synod, 'opened', 'bad'), /declined/);
  assert.deepEqual(
    mode.published().map(({ body }) => String(body)),
    ['good'],
  );
  await assert.rejects(
    synod.transaction((txn) => txn.enlist(new pg.Pool() as never)),
    /not registered/,
  );
});

test('concurrent scopes on one mock keep their own messages', async (t) => {
  const mode = startTestMode();
  t.after(() => mode.stop());
  class MockPool {
    query = mock.fn();
  }
  const pool = withPg.register(new MockPool() as unknown as pg.Pool);
  const work = (body: string) => async (txn: Transaction) => {
    await withPg.publish(await txn.enlist(pool), 'topic', body);
    if (body === 'aborted') await fail();
  };
  await Promise.allSettled(['committed', 'aborted'].map((body) => new Synod().transaction(work(body))));
  assert.deepEqual(
    mode.published().map(({ body }) => String(body)),
    ['committed'],
  );
});

test('a pool with a spy is still guarded and rolled back', async (t) => {
  t.mock.method(pg.Pool.prototype, 'query');
  const mode = startTestMode();
  const { synod, insert, numbers } = await createWorld(t, openPg(), mode);
  await assert.rejects(
    synod.transaction((txn) => insert(txn, 1).then(fail)),
    /declined/,
  );
  assert.deepEqual(await numbers(), []);
});

test('a failed commit on SQLite is rolled back', async (t) => {
  const { synod, store, insert, numbers } = await createWorld(t, await openSqlite(), startTestMode());
  await store.query('CREATE TABLE uses (n INT REFERENCES numbers DEFERRABLE INITIALLY DEFERRED)');
  const work = (txn: Transaction) =>
    insert(txn, 1).then(() => store.execute(txn, 'INSERT INTO uses VALUES (2)'));
  await assert.rejects(synod.transaction(work), /FOREIGN KEY/);
  assert.deepEqual(await numbers(), []);
});

postgres.test('the deadline ends a scope whose statement is blocked', async (t) => {
  const { synod, insert } = await createWorld(t, openPg(), startTestMode());
  await synod.transaction(async (holder) => {
    await insert(holder, 1);
    const blocked = outside(() => synod.transaction((txn) => insert(txn, 1), { deadlineMs: 300 }));
    await assert.rejects(blocked, DeadlineExceededError);
  });
});

test("a scope opens inside TypeORM's runner of the test", async (t) => {
  const mode = startTestMode();
  const { synod, store, numbers } = await createWorld(
    t,
    await openTypeorm({ type: 'postgres', url: postgres.url }),
    mode,
  );
  const source = store.target as withTypeorm.RegisteredDataSource;
  const runner = source.createQueryRunner();
  await runner.startTransaction();
  mode.redirect(source, runner);
  // This is what the usual fixtures do.
  const replaced = t.mock.method(source, 'createQueryRunner', () => runner);
  await synod.transaction(async (txn) =>
    (await withTypeorm.enlist(txn, runner.manager)).query('INSERT INTO numbers VALUES (1)'),
  );
  replaced.mock.restore();
  assert.deepEqual(await runner.query('SELECT n FROM numbers'), [{ n: 1 }]);
  await runner.rollbackTransaction().finally(() => runner.release());
  assert.deepEqual(await numbers(), []);
});

for (const library of ['TypeORM', 'TypeORM on SQLite']) {
  test(`no scope opens in a transaction that is nested in the test's, with ${library}`, async (t) => {
    const mode = startTestMode();
    const { synod, store } = await createWorld(t, (await subjects[library]?.open()) as Store, mode);
    const source = store.target as withTypeorm.RegisteredDataSource;
    const runner = source.createQueryRunner();
    // A fixture may have a transaction for the suite, and a savepoint for each test.
    await runner.startTransaction();
    mode.redirect(source, runner);
    await runner.startTransaction();
    mode.redirect(source, runner);
    const enlist = (manager: EntityManager) => synod.transaction((txn) => withTypeorm.enlist(txn, manager));
    try {
      await assert.rejects(runner.manager.transaction(enlist), /(inside a|open) local transaction/);
      // With typeorm-transactional, `manager` is that of the current transaction.
      Object.assign(source, { manager: runner.manager });
      await runner.manager.transaction(() =>
        assert.rejects(synod.transaction(ignore), /inside a local transaction/),
      );
      await enlist(runner.manager);
    } finally {
      await runner.rollbackTransaction();
      await runner.rollbackTransaction().finally(() => runner.release());
    }
  });
}

test("with `useCLS`, a scope opens in the test's transaction, but not in one that is nested in it", async (t) => {
  const mode = startTestMode();
  const { synod, store, insert, numbers } = await createWorld(t, openSequelize(postgres.url), mode);
  const sequelize = store.target as unknown as Sequelize;
  useCls(t);
  const testing = sequelize.transaction(async (transaction) => {
    mode.redirect(store.target, transaction);
    await synod.transaction((txn) => insert(txn, 1));
    await assert.rejects(
      sequelize.transaction({ transaction }, () => synod.transaction(ignore)),
      /inside a local transaction/,
    );
    assert.deepEqual(await numbers(), [1]);
    await fail();
  });
  await assert.rejects(testing, /declined/);
  assert.deepEqual(await numbers(), []);
});
