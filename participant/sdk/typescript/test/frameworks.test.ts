/** Error statuses and mistakes, with each server framework and with axios. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer, type Server } from 'node:http';
import type { AddressInfo } from 'node:net';
import { type TestContext, test } from 'node:test';
import { getRequestListener } from '@hono/node-server';
import axios, { AxiosError } from 'axios';
import { fastify } from 'fastify';
import { Hono } from 'hono';
import pg from 'pg';
import {
  AbortedError,
  contextHeader,
  DeadlineExceededError,
  RetryableError,
  Synod,
  type Transaction,
  votesHeader,
} from 'synod-sdk';
import { inTransaction } from 'synod-sdk/axios';
import { install, join } from 'synod-sdk/fastify';
import * as withHono from 'synod-sdk/hono';
import { register } from 'synod-sdk/pg';
import { type Service, servers } from './servers.ts';
import { postgres } from './support.ts';

const synod = new Synod();

function urlOf(t: TestContext, server: Server): string {
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

for (const [name, listen] of Object.entries(servers)) {
  test(`${name} responds with the status of Synod's errors`, async (t) => {
    let cause: Error;
    const service: Service = {
      synod: () => synod,
      callee: () => Promise.reject(cause),
      respond: () => synod.transaction(() => Promise.reject(cause)),
    };
    const http = axios.create({
      baseURL: urlOf(t, await listen(service, 0)),
      proxy: false,
      validateStatus: null,
    });
    for (const [error, status] of [
      [new RetryableError('a conflict'), 503],
      [new Error('wrapped by a library', { cause: new RetryableError('a conflict') }), 503],
      [new DeadlineExceededError('too late'), 504],
      [new Error('wrapped by a library', { cause: new DeadlineExceededError('too late') }), 504],
    ] as const) {
      cause = error;
      assert.equal((await http.post('/initiate', {})).status, status, error.message);
      await synod.transaction(async (txn) => {
        const response = await http.post('/join', {}, inTransaction(txn, http));
        assert.equal(response.status, status, error.message);
        await txn.discard(response);
      });
    }
    service.respond = () =>
      Promise.reject(new Error('wrapped by the route', { cause: new RetryableError('a conflict') }));
    assert.equal((await http.post('/initiate', {})).status, 503);
  });

  if (!name.startsWith('nest')) continue;
  test(`${name} guards the pools in a handler of \`app.use\``, async (t) => {
    const pool = register(new pg.Pool({ connectionString: postgres.url }));
    t.after(() => pool.end());
    const service = {
      synod: () => synod,
      callee: async () => 200,
      respond: () => pool.query('SELECT').then(() => ({})),
    };
    const url = `${urlOf(t, await listen(service, 0))}/mounted`;
    const request = { method: 'POST', body: '{}' };
    assert.equal((await fetch(url, request)).status, 200);
    await synod.transaction(async (txn) => {
      const response = await txn.fetch(url, request);
      assert.match(await response.text(), /POST \/mounted, which carries a transaction/);
      await txn.discard(response);
    });
  });
}

test("a handler of Hono may set `res`, and `txn.fetch` works with its server's global `Response`", async (t) => {
  const handler = withHono.join(synod, (c) => {
    c.res = c.body(null, 204);
    return c.res;
  });
  const app = new Hono().use(withHono.middleware({ joins: ['POST /'] })).post('/', handler);
  const server = createServer(getRequestListener(app.fetch)).listen(0, '127.0.0.1');
  await once(server, 'listening');
  const { value } = await synod.transaction((txn) => txn.fetch(urlOf(t, server), { method: 'POST' }));
  assert.equal(value.status, 204);
});

test('an unsupported Fastify or HTTP client is rejected by name', async () => {
  assert.throws(
    () => install(Object.create(fastify(), { version: { value: '4.29.1' } })),
    /Fastify 4.29.1 is not supported/,
  );
  await assert.rejects(
    synod.transaction((txn) => inTransaction(txn, fetch as never)),
    /instance of axios 1/,
  );
});

test('Fastify commits only an explicit success, whatever its error handler responds', async (t) => {
  const app = fastify().setErrorHandler((error, _request, reply) => reply.code(200).send(String(error)));
  const succeed = join(synod, async () => ({ ok: true }));
  app.post('/before-install', succeed);
  install(app);
  app.post<{ Params: { id: string } }>(
    '/returns/:id',
    join(synod, async (request) => request.params.id),
  );
  app.post(
    '/status',
    join(synod, async (_request, reply) => void reply.code(204)),
  );
  app.post(
    '/later',
    join(synod, (_request, reply) => void setImmediate(() => reply.send())),
  );
  app.post(
    '/silent',
    join(synod, async () => {}),
  );
  app.post(
    '/sends-error',
    join(synod, (_request, reply) => reply.send(new Error('declined'))),
  );
  app.post(
    '/unserializable',
    join(synod, () => ({ count: 1n })),
  );
  await app.listen({ host: '127.0.0.1', port: 0 });
  const url = urlOf(t, app.server);

  const call = (route: string) =>
    synod.transaction((txn) => txn.fetch(`${url}/${route}`, { method: 'POST' }));
  for (const route of ['returns/1', 'status', 'later']) await call(route);
  for (const route of ['before-install', 'silent', 'sends-error', 'unserializable']) {
    await assert.rejects(call(route), AbortedError, route);
  }
  await synod.transaction(async (txn) => {
    const refusal = await txn.fetch(`${url}/sends-error`, { method: 'POST' });
    assert.deepEqual([refusal.status, await refusal.text()], [200, 'Error: declined']);
    await txn.discard(refusal);
  });
});

test("axios keeps its instance's behaviour, and each repeated request is a call", async (t) => {
  const app = fastify();
  install(app);
  const statuses = [409, 200, 409, 200, 504];
  app.post(
    '/echo',
    join(synod, ({ body, query, headers }, reply) =>
      reply.code(statuses.shift() ?? 500).send([body, query, headers.authorization]),
    ),
  );
  await app.listen({ host: '127.0.0.1', port: 0 });
  const http = axios.create({ baseURL: urlOf(t, app.server), proxy: false, params: { page: 1 } });
  http.interceptors.request.use((config) => {
    config.headers.setAuthorization('token');
    return config;
  });
  const post = (txn: Transaction, options = {}) =>
    http.post('/echo', { n: 1 }, { ...options, ...inTransaction(txn, http) });

  const { value: response } = await synod.transaction((txn) =>
    post(txn).catch(async (error) => {
      assert.ok(error instanceof AxiosError && error.config);
      await txn.discard(error);
      return http(error.config);
    }),
  );
  assert.deepEqual(response.data, [{ n: 1 }, { page: '1' }, 'token']);
  assert.deepEqual(
    [response.headers[votesHeader], response.config.headers[contextHeader]],
    [undefined, undefined],
  );
  await assert.rejects(
    synod.transaction((txn) => post(txn).catch((error) => http(error.config))),
    /409/,
  );
  await assert.rejects(
    synod.transaction((txn) => post(txn, { responseType: 'stream' })),
    /whole response/,
  );
  await assert.rejects(
    synod.transaction((txn) => http.post('/echo', inTransaction(txn, http)).catch(() => {})),
    /third argument/,
  );

  // A framework would respond with the callee's 504, and a proxy would repeat the step.
  const step = synod.step('payment', { try() {}, cancel() {} });
  await assert.rejects(
    synod.transaction((txn) => step(txn, null).then(() => post(txn))),
    { status: 500 },
  );
  const wrapped = new Error('wrapped', { cause: new DeadlineExceededError('too late') });
  await assert.rejects(
    synod.transaction((txn) => step(txn, null).then(() => Promise.reject(wrapped))),
    { status: 500 },
  );
});

test('a consumer that is defined after the workers have started is rejected', async () => {
  const late = new Synod();
  await late.startWorkers();
  assert.throws(() => late.consume('events', () => {}), /would never run/);
});
