/** Batch consumers, `publishMany`, the requests of a worker, and the hints that follow a publish. */

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { randomBytes, randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { type AddressInfo, createServer, type Socket } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { text } from 'node:stream/consumers';
import type { TestContext } from 'node:test';
import { type Message, type OutgoingMessage, Synod } from 'synod-sdk';
import * as withPg from 'synod-sdk/pg';
import { openMysql, openPg, openPrisma, openSequelize, openTypeorm, type Store } from './stores.ts';
import { mysqlOrMariadb, postgres, startProxy, type TestDatabase, waitUntil } from './support.ts';

const hostile = "'\"\\'); -- %s :name ? $1 \\u0000 \n\t é 😀";

const subjects: [string, TestDatabase, () => Store | Promise<Store>][] = [
  ['pg', postgres, openPg],
  ['mysql2', mysqlOrMariadb, openMysql],
  ['Prisma', postgres, openPrisma],
  ['TypeORM', postgres, () => openTypeorm({ type: 'postgres', url: postgres.url })],
  ['TypeORM on MySQL', mysqlOrMariadb, () => openTypeorm({ type: 'mysql', url: mysqlOrMariadb.url })],
  ['Sequelize', postgres, () => openSequelize(postgres.url)],
  ['Sequelize on MySQL', mysqlOrMariadb, () => openSequelize(mysqlOrMariadb.url)],
];

function createWorld(t: TestContext, synod: Synod, store: Store) {
  const topic = randomUUID();
  const cleanups = [() => store.close(), () => synod.close()];
  t.after(async () => {
    for (const cleanup of cleanups.reverse()) await cleanup();
  });
  const startWorkers = async () => void cleanups.push((await synod.startWorkers()).stop);
  return {
    synod,
    store,
    topic,
    startWorkers,
    publishMany: (messages: OutgoingMessage[]) =>
      synod.transaction((txn) => store.publishMany(txn, messages)),
    /** Runs a batch consumer, and returns a function that waits for a number of its committed messages. */
    async receive() {
      const received: Message[] = [];
      synod.consumeBatch(
        topic,
        async (messages, tx) => {
          await tx.enlist(store.target);
          tx.afterCommit(() => received.push(...messages));
        },
        { concurrency: 1 },
      );
      await startWorkers();
      return (count: number) => waitUntil(() => received.length >= count).then(() => received);
    },
  };
}

for (const [name, { agent, test }, open] of subjects) {
  const setUp = async (t: TestContext) =>
    createWorld(t, new Synod({ address: agent, onError: () => {} }), await open());

  test(`batches keep the order per key, and only a poison message spends an attempt, with ${name}`, async (t) => {
    const { synod, store, topic, startWorkers, publishMany } = await setUp(t);
    const numbers = Array.from({ length: 300 }, (_, n) => n);
    const poison = 200;
    const failedSizes: number[] = [];
    await store.query('DROP TABLE IF EXISTS applied');
    await store.query('CREATE TABLE applied (id SERIAL PRIMARY KEY, n INT, attempt INT)');
    synod.consumeBatch(
      topic,
      async (messages, tx) => {
        const rows = messages.map((message) => `(${message.json()}, ${message.attempt})`);
        await store.execute(tx, `INSERT INTO applied (n, attempt) VALUES ${rows}`);
        if (!rows.includes(`(${poison}, 1)`)) return;
        failedSizes.push(rows.length);
        throw new Error('poison');
      },
      { concurrency: 2 },
    );
    await startWorkers();
    await publishMany(numbers.map((n) => ({ topic, body: n, key: `key ${n % 3}` })));

    const applied = () => store.query('SELECT n, attempt FROM applied ORDER BY n % 3, id');
    await waitUntil(async () => (await applied()).length >= numbers.length);
    const expected = numbers
      .toSorted((a, b) => (a % 3) - (b % 3))
      .map((n) => ({ n, attempt: n === poison ? 2 : 1 }));
    assert.deepEqual(await applied(), expected);
    assert.ok(Number(failedSizes[0]) > 1 && failedSizes.at(-1) === 1, String(failedSizes));
  });

  test(`bodies arrive unchanged with ${name}`, async (t) => {
    const { topic, receive, publishMany } = await setUp(t);
    const received = await receive();
    const bodies = [
      randomBytes(256),
      Buffer.alloc(0),
      Buffer.from('\n{}\n'),
      randomBytes(500_000),
      Buffer.from('last'),
    ];
    await publishMany(bodies.map((body) => ({ topic, body, key: 'one' })));
    assert.deepEqual(
      (await received(bodies.length)).map(({ body }) => body),
      bodies,
    );
  });

  test(`publishMany keeps hostile text and delays with ${name}`, async (t) => {
    const { topic, receive, publishMany } = await setUp(t);
    const received = await receive();
    const deliverAt = new Date(Date.now() + 1_000);
    await publishMany([
      { topic, body: 'later', deliverAt },
      { topic, body: hostile, key: hostile, headers: { note: hostile } },
      { topic, body: { id: 7 }, key: 'json' },
    ]);
    const entries = (await received(3)).map(({ key, body, headers }) => [
      String(key),
      [String(body), headers],
    ]);
    assert.deepEqual(Object.fromEntries(entries), {
      '': ['later', {}],
      [hostile]: [hostile, { note: hostile }],
      json: ['{"id":7}', { 'content-type': 'application/json' }],
    });
    assert.ok(new Date() >= deliverAt);
  });

  test(`publishMany publishes nothing after a rollback or an invalid message with ${name}`, async (t) => {
    const { synod, store, topic, receive, publishMany } = await setUp(t);
    const received = await receive();
    const lost = { topic, body: 'lost', key: 'one' };
    const abort = () => Promise.reject(new Error('declined'));
    await assert.rejects(
      synod.transaction((txn) => store.publishMany(txn, [lost, lost]).then(abort)),
      /declined/,
    );
    await assert.rejects(publishMany([lost, { topic: 'nobody-listens', body: '' }]), /nobody-listens/);
    await publishMany(['first', 'second'].map((body) => ({ topic, body, key: 'one' })));
    assert.deepEqual(
      (await received(2)).map(({ body }) => String(body)),
      ['first', 'second'],
    );
  });

  test(`a worker needs one request for each message with ${name}`, async (t) => {
    const proxy = await startProxy(t, agent);
    const { synod, store, topic, startWorkers } = createWorld(t, proxy.synod, await open());
    let branches: unknown;
    proxy.onRequest.set('end', (request) => (branches = request.branches));
    synod.consume(topic, (_, tx) => tx.enlist(store.target), { concurrency: 1 });
    await startWorkers();
    // The proxy forwards no bodies.
    const publisher = new Synod({ address: agent });
    await publisher.transaction((txn) => store.publishMany(txn, Array(3).fill({ topic, body: '' })));
    await waitUntil(() => proxy.ops.filter((op) => op === 'end').length === 3);

    assert.deepEqual(
      proxy.ops.filter((op) => op !== 'next'),
      ['hello', 'authenticate', 'subscribe', 'end', 'end', 'end'],
    );
    assert.deepEqual(proxy.ops.slice(-3), ['end', 'end', 'end']);
    // On MySQL, unlike on MariaDB, a receipt needs multi-statement strings.
    const isMysql =
      agent !== postgres.agent && !JSON.stringify(await store.query('SELECT VERSION()')).includes('MariaDB');
    assert.equal(
      Object.values(Object(branches)).some((report) => Object(report).receipt),
      !isMysql,
    );
  });
}

/** Returns topics that have a subscription. */
async function createTopics(count: number): Promise<string[]> {
  const synod = new Synod({ address: postgres.agent });
  const topics = Array.from({ length: count }, () => randomUUID());
  for (const topic of topics) synod.consume(topic, () => {}, { concurrency: 1 });
  await (await synod.startWorkers()).stop();
  return topics;
}

postgres.test('publishMany runs one statement unless it has no messages, and a hint follows', async (t) => {
  const [scheduled = '', ...topics] = await createTopics(3);
  const proxy = await startProxy(t, postgres.agent);
  const { target: pool, close } = openPg();
  t.after(close);
  const hint = Promise.withResolvers<unknown>();
  proxy.onRequest.set('published', (request) => hint.resolve(request.topics));
  const query = t.mock.method(pool, 'query');

  await withPg.publishMany(pool, []);
  await withPg.publishMany(pool, [
    { topic: scheduled, body: '', deliverAt: new Date() },
    ...topics.map((topic) => ({ topic, body: '' })),
  ]);
  assert.equal(query.mock.callCount(), 1);
  assert.deepEqual(await hint.promise, topics);
});

/** Publishes twice in a process without a client, and prints the timers that would keep that process from exiting. */
const publisher = `
  const pool = new (require('pg').Pool)({ connectionString: process.env.DATABASE_URL });
  const publish = () => require('synod-sdk/pg').publish(pool, process.argv[1], '');
  publish()
    .then(() => require('node:stream/consumers').text(process.stdin))
    .then(publish)
    .then(() => pool.end())
    .then(() => console.log(process.getActiveResourcesInfo().filter((name) => name === 'Timeout')));
`;

async function runPublisher(address: string, beforeSecondPublish: () => Promise<unknown>): Promise<void> {
  const child = spawn(
    process.execPath,
    ['--input-type=commonjs', '--eval', publisher, ...(await createTopics(1))],
    {
      cwd: import.meta.dirname,
      env: { ...process.env, SYNOD_AGENT: address },
    },
  );
  const results = Promise.all([text(child.stdout), text(child.stderr), once(child, 'exit')]);
  await beforeSecondPublish();
  child.stdin.end();
  assert.deepEqual(await results, ['[]\n', '', [0, null]]);
}

postgres.test('a publish is silent without an agent', () =>
  runPublisher(`unix://${join(tmpdir(), randomUUID())}`, async () => {}),
);

postgres.test('a hanging agent delays neither a publish nor the exit', async (t) => {
  const server = createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  t.after(() => server.close());
  await runPublisher(`tcp://token@127.0.0.1:${(server.address() as AddressInfo).port}`, async () => {
    const [socket] = (await once(server, 'connection')) as [Socket];
    t.after(() => socket.destroy());
    assert.match(String(await once(socket, 'data')), /hello/);
  });
});
