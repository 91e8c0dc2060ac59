/** The connection to the agent, and the rules that do not depend on a library. */

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { createServer, type RequestListener } from 'node:http';
import { type AddressInfo, createServer as createTcpServer } from 'node:net';
import { tmpdir } from 'node:os';
import path from 'node:path';
import { createInterface } from 'node:readline';
import { after, test } from 'node:test';
import { Pool } from 'pg';
import { AbortedError, outside, Synod, type Transaction, UsageError } from 'synod-sdk';
import { join, middleware } from 'synod-sdk/http';
import { register } from 'synod-sdk/pg';
import { startDevAgent } from 'synod-sdk/testing';
import { postgres, resetNumbers } from './support.ts';

const synod = new Synod();
const pool = register(new Pool({ connectionString: process.env.DATABASE_URL, max: 2 }));
await resetNumbers(pool);
after(() => pool.end());

const has = async (n: number) => {
  await postgres.waitForPhaseTwo();
  return (await pool.query('SELECT FROM numbers WHERE n = $1', [n])).rowCount === 1;
};
const insert = async (txn: Transaction, n: number) =>
  (await txn.enlist(pool)).query('INSERT INTO numbers VALUES ($1)', [n]);

function serve(handler: RequestListener) {
  const admit = middleware({ joins: ['GET /'] });
  return createServer((request, response) => admit(request, response, () => handler(request, response)));
}

test('the integrations use only public modules', () => {
  const read = (name: string) => readFileSync(path.join(import.meta.dirname, '..', name), 'utf8');
  const exported = Object.values<string>(JSON.parse(read('package.json')).exports).map(
    (file) => path.parse(file).name,
  );
  for (const name of [...exported.filter((one) => one !== 'index'), 'fetch']) {
    for (const [, imported = ''] of read(`src/${name}.ts`).matchAll(/from '\.\/(\w+)\.ts'/g)) {
      assert.ok(exported.includes(imported), `${name} imports ${imported}`);
    }
  }
});

test('a temporary database does not replace one that is already named', async () => {
  await assert.rejects(startDevAgent(), /DATABASE_URL is set/);
});

test('an address with parameters is rejected', async () => {
  const address = 'tcp://token@127.0.0.1:1?tls=true';
  await assert.rejects(new Synod({ address }).transaction(Object), /for TLS, use tls:/);
});

test('a request far beyond the limit is named, and not retried', async () => {
  let attemptCount = 0;
  const work = (txn: Transaction) => {
    attemptCount++;
    return txn.lock('x'.repeat(32 << 20));
  };
  await assert.rejects(synod.transaction(work), /at most 2097152 bytes/);
  assert.equal(attemptCount, 1);
});

test('each side must know the token', async (t) => {
  const wrong = new Synod({ address: postgres.agent.replace('//', '//x') });
  await assert.rejects(wrong.transaction(Object), /wrong token/);
  const impostor = createTcpServer((socket) =>
    socket.on('data', (line) => socket.write(`{"seq":${JSON.parse(String(line)).seq}}\n`)),
  ).listen(0);
  t.after(() => impostor.close());
  await once(impostor, 'listening');
  const address = `tcp://token@localhost:${(impostor.address() as AddressInfo).port}`;
  await assert.rejects(new Synod({ address }).transaction(Object), /does not know the token/);
});

test("TLS admits only the agent's own identity", async (t) => {
  const [binary, cwd] = [process.env.SYNOD_BINARY ?? 'synod', mkdtempSync(path.join(tmpdir(), 'synod-'))];
  t.after(() => rmSync(cwd, { recursive: true }));
  for (const command of ['init shop', 'issue service orders --host 127.0.0.1', 'issue service other']) {
    execFileSync(binary, ['cert', ...command.split(' ')], { cwd, stdio: 'pipe' });
  }
  await pool.query('CREATE DATABASE tls');
  const database = `--database=${new URL('tls', process.env.DATABASE_URL)}`;
  const args = ['agent', '--name=orders', database, '--listen=127.0.0.1:0', '--tls-dir=certs/service/orders'];
  const secure = spawn(binary, args, { cwd, stdio: ['ignore', 'pipe', 'inherit'] });
  t.after(() => secure.kill());
  const [line] = await once(createInterface(secure.stdout), 'line');
  const begin = (identity: string) => {
    process.env.SYNOD_TLS_DIR = path.join(cwd, 'certs/service', identity);
    return new Synod({ address: line.split(' ')[1] }).transaction(Object, { timeoutMs: 1 });
  };
  await assert.rejects(begin('orders'), /has no coordinator/);
  await assert.rejects(begin('other'), /cannot reach the agent/);
});

test('a task that outlives a failed Promise.all writes nothing', async () => {
  const { promise: ended, resolve } = Promise.withResolvers<void>();
  let late: Promise<unknown> = Promise.resolve();
  const work = async (txn: Transaction) => {
    const db = await txn.enlist(pool);
    late = ended.then(() => db.query('INSERT INTO numbers VALUES (1)'));
    await Promise.all([late, Promise.reject(new Error('failed'))]);
  };
  await assert.rejects(synod.transaction(work), /failed/);
  resolve();
  await assert.rejects(late, UsageError);
  assert.equal(await has(1), false);
});

test('statements that are queued behind a stray COMMIT do not run', async () => {
  const work = async (txn: Transaction) => {
    const db = await txn.enlist(pool);
    await Promise.allSettled([db.query('COMMIT'), db.query('INSERT INTO numbers VALUES (2)')]);
  };
  await assert.rejects(synod.transaction(work), UsageError);
  assert.equal(await has(2), false);
});

test('an aborted request rolls its callee back', async (t) => {
  const [written, aborted] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
  const server = serve(
    join(synod, async (_, __, txn) => {
      await insert(txn, 3);
      txn.signal.addEventListener('abort', () => aborted.resolve());
      written.resolve();
    }),
  ).listen(0);
  t.after(() => server.close().closeAllConnections());
  await once(server, 'listening');
  const controller = new AbortController();
  const url = `http://localhost:${(server.address() as AddressInfo).port}`;
  const running = synod.transaction((txn) => txn.fetch(url), { signal: controller.signal });
  await written.promise;
  controller.abort();
  await assert.rejects(running, { name: 'AbortError' });
  await aborted.promise;
  await synod.transaction((txn) => insert(txn, 3));
});

test('the first response of a callee decides', async (t) => {
  const server = serve(
    join(synod, async (_, response, txn) => {
      await insert(txn, 5);
      response.statusCode = 409;
      response.end('sold out');
      response.statusCode = 200;
      assert.throws(() => response.setHeader('late', response.headersSent.toString()));
      response.end();
    }),
  ).listen(0);
  t.after(() => server.close().closeAllConnections());
  await once(server, 'listening');
  const url = `http://localhost:${(server.address() as AddressInfo).port}`;
  await assert.rejects(
    synod.transaction((txn) => txn.fetch(url)),
    /409/,
  );
  assert.equal(await has(5), false);
});

test('only outside work can begin a transaction after its own has ended', async () => {
  const { promise: ended, resolve } = Promise.withResolvers<void>();
  const later = (n: number) => ended.then(() => synod.transaction((txn) => insert(txn, n)));
  const { value: tasks } = await synod.transaction(() => [later(6), outside(() => later(7))]);
  resolve();
  await Promise.allSettled(tasks);
  assert.deepEqual([await has(6), await has(7)], [false, true]);
});

test('an ignored failure of nested work or a step prevents the commit', async () => {
  const fail = () => Promise.reject(new Error('failed'));
  const nested = (txn: Transaction) => insert(txn, 4).then(() => txn.run(fail).catch(() => {}));
  await assert.rejects(synod.transaction(nested), /failed/);
  const step = synod.step('failing', { try: fail, cancel() {} });
  await assert.rejects(
    synod.transaction((txn) => insert(txn, 4).then(() => step(txn, null).catch(() => {}))),
    AbortedError,
  );
  assert.equal(await has(4), false);
});
