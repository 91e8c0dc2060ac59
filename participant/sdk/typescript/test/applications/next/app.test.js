/** Runs the production build, whose routes and proxy are separate bundles. */

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { createInterface } from 'node:readline';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { Pool } from 'pg';
import { Synod } from 'synod-sdk';

async function startNext(t) {
  const args = ['start', '--hostname=127.0.0.1', '--port=0'];
  const server = spawn('next', args, { stdio: ['ignore', 'pipe', 'inherit'] });
  t.after(() => server.kill('SIGKILL'));
  for await (const line of createInterface(server.stdout)) {
    const url = /http:\/\/[\d.:]+/.exec(line)?.[0];
    if (url) return url;
  }
  throw new Error('Next.js has exited');
}

test('the routes share one guarded pool, and commit together', async (t) => {
  const url = await startNext(t);
  const pool = new Pool({ connectionString: process.env.DATABASE_URL });
  t.after(() => pool.end());
  await pool.query('CREATE TABLE orders (item TEXT); CREATE TABLE reservations (item TEXT PRIMARY KEY)');
  await pool.query('CREATE TABLE emails (item TEXT)');

  const order = async (item, send = fetch) =>
    (await send(`${url}/orders/${item}`, { method: 'POST' })).text();
  assert.notEqual(await order('declined'), 'placed');
  assert.equal(await order('bolt'), 'placed');
  assert.match(await order('bolt'), /409/);
  assert.match(await order('unenlisted'), /the request failed; reference/);
  const unjoined = async (txn) => Promise.reject(new Error(await order('nut', txn.fetch)));
  await assert.rejects(new Synod().transaction(unjoined), /does not join/);

  while ((await pool.query('SELECT FROM pg_prepared_xacts')).rowCount > 0) await sleep(20);
  const { rows } = await pool.query('TABLE orders UNION ALL TABLE reservations');
  assert.deepEqual(rows, [{ item: 'bolt' }, { item: 'bolt' }]);

  // The callback of `after` runs only for the order that has committed.
  const emails = async () => (await pool.query('TABLE emails')).rows;
  for (let attempt = 0; attempt < 1_000 && (await emails()).length === 0; attempt++) await sleep(20);
  assert.deepEqual(await emails(), [{ item: 'bolt' }]);
});
