/** Handlers that are still running after their timeout. The harness checks what becomes of their messages. */

import assert from 'node:assert/strict';
import { randomUUID } from 'node:crypto';
import { after } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { Pool } from 'pg';
import { Synod } from 'synod-sdk';
import { publish, publishMany, register } from 'synod-sdk/pg';
import { postgres, waitUntil } from './support.ts';

const { test, url: connectionString } = postgres;
const pool = register(new Pool({ connectionString, max: 3 }));
const timeoutMs = 500;
after(() => pool.end());

function createClient() {
  const errors: string[] = [];
  const synod = new Synod({ address: postgres.agent, onError: (error) => errors.push(String(error)) });
  return { synod, hasLogged: (text: string) => errors.some((error) => error.includes(text)) };
}

test('the message of a hung handler is handled again only once that has settled', async (t) => {
  const { synod, hasLogged } = createClient();
  const topic = `hanging-${randomUUID()}`;
  const release = Promise.withResolvers<void>();
  let runCount = 0;
  synod.consume(
    topic,
    async (_, tx) => {
      runCount++;
      await tx.enlist(pool);
      await release.promise;
    },
    { concurrency: 1, timeoutMs },
  );
  const workers = await synod.startWorkers();
  t.after(() => workers.stop().then(() => synod.close()));

  await publish(pool, topic, '');
  await waitUntil(() => hasLogged('give its blocking calls a timeout'));
  assert.equal(runCount, 1);
  release.resolve();
  await waitUntil(() => runCount === 2);
});

test('workers are replaced only up to the limit, and stop without their hung handlers', async () => {
  const { synod, hasLogged } = createClient();
  const topic = `hanging-${randomUUID()}`;
  const concurrency = 16;
  const started = new Set<string>();
  synod.consume(topic, ({ id }) => new Promise(() => started.add(id)), { concurrency, timeoutMs });
  const workers = await synod.startWorkers();

  await publishMany(
    pool,
    Array.from({ length: 60 }, (_, key) => ({ topic, body: '', key: String(key) })),
  );
  await waitUntil(() => started.size >= 32 + concurrency && hasLogged('its worker is not replaced'));
  await sleep(3 * timeoutMs);
  await workers.stop().then(() => synod.close());
  assert.equal(started.size, 32 + concurrency);
});
