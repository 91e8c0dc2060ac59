/** No value becomes SQL, and no private text reaches timelines or the public. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer, type Server } from 'node:http';
import type { AddressInfo } from 'node:net';
import type { TestContext } from 'node:test';
import { getRequestListener } from '@hono/node-server';
import express from 'express';
import { Hono } from 'hono';
import { Sequelize } from 'sequelize';
import { RetryableError, Synod, type Transaction } from 'synod-sdk';
import * as withHono from 'synod-sdk/hono';
import * as http from 'synod-sdk/http';
import * as withSequelize from 'synod-sdk/sequelize';
import * as web from 'synod-sdk/web';
import { type Service, servers } from './servers.ts';
import { openPg, openPrisma, openSequelize, openTypeorm } from './stores.ts';
import { mysqlOrMariadb, postgres, startProxy, waitUntil } from './support.ts';

const { test } = postgres;

function urlOf(t: TestContext, server: Server): string {
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

const modes = [
  [mysqlOrMariadb, "SET sql_mode = 'NO_BACKSLASH_ESCAPES'"],
  [mysqlOrMariadb, "SET sql_mode = 'ANSI_QUOTES'"],
  [postgres, 'SET standard_conforming_strings = off'],
] as const;

for (const [index, [database, setting]] of modes.entries()) {
  database.test(`Sequelize publishes any text after ${setting}`, async (t) => {
    const sequelize = withSequelize.register(new Sequelize(database.url, { logging: false }));
    const synod = new Synod({ address: database.agent });
    const topic = `quoted.${index}`;
    const received: unknown[] = [];
    synod.consume(topic, async ({ key, body, headers }, tx) => {
      await tx.enlist(sequelize);
      received.push([key.toString(), body.toString(), headers.name]);
    });
    const workers = await synod.startWorkers();
    t.after(() => workers.stop().then(() => Promise.all([synod.close(), sequelize.close()])));

    const text = 'O\'Brien \\ "?" $1 ü 🙂';
    const message = { topic, body: text, key: text, headers: { name: text } };
    await sequelize.transaction(async (transaction) => {
      await sequelize.query(setting, { transaction });
      await withSequelize.publish(transaction, topic, text, message);
      await withSequelize.publishMany(transaction, [message, message]);
    });
    await waitUntil(() => received.length === 3);
    assert.deepEqual(received, Array(3).fill([text, text, text]));
  });
}

const stores = {
  pg: openPg,
  Prisma: openPrisma,
  TypeORM: () => openTypeorm({ type: 'postgres', url: postgres.url }),
  Sequelize: () => openSequelize(postgres.url),
};

for (const [name, open] of Object.entries(stores)) {
  test(`a wrapped error of ${name} is reported with its code and its constraint`, async (t) => {
    const store = await open();
    t.after(() => store.close());
    await store.query('CREATE TABLE IF NOT EXISTS cards (n INT PRIMARY KEY)');
    const proxy = await startProxy(t, postgres.agent);
    let reported: Record<string, unknown> = {};
    proxy.onRequest.set('end', ({ error }) => (reported = Object(error)));
    const failing = proxy.synod.transaction((txn) =>
      store.execute(txn, 'INSERT INTO cards VALUES (4242), (4242)').catch((cause) => {
        throw new AggregateError([new Error('wrapped', { cause })]);
      }),
    );
    await assert.rejects(failing);
    assert.deepEqual([reported.code, reported.table, reported.constraint], ['23505', 'cards', 'cards_pkey']);
  });
}

for (const [name, open] of Object.entries(stores)) {
  test(`the application's own words are reported without those of ${name}`, async (t) => {
    const store = await open();
    t.after(() => store.close());
    const proxy = await startProxy(t, postgres.agent);
    const ownMessageOf = async (replace: (error: Error) => unknown) => {
      let reported: Record<string, unknown> = {};
      proxy.onRequest.set('end', ({ error }) => (reported = Object(error)));
      const work = (txn: Transaction) =>
        store.execute(txn, "SELECT 'card 4242'::int").catch((error) => Promise.reject(replace(error)));
      await assert.rejects(proxy.synod.transaction(work));
      assert.equal(reported.code, '22P02');
      return reported.own_message;
    };
    assert.equal(await ownMessageOf((cause) => new Error('declined', { cause })), 'Error: declined');
    assert.equal(
      await ownMessageOf((cause) => new Error(`declined: ${cause.message}`, { cause })),
      'Error: declined',
    );
    assert.equal(await ownMessageOf((error) => new Error(`declined: ${error.message}`)), 'Error: declined');
    assert.equal(await ownMessageOf((error) => error), undefined);
  });
}

test("a route is named by its pattern or its handler, and never by the request's path", async (t) => {
  const { synod, onRequest } = await startProxy(t, postgres.agent);
  const joins = ['POST /cards/:number/charge'];
  const optional = { mode: 'optional' } as const;
  const charge = () => new Response();
  const nodeHandler = http.join(synod, (_request, response) => response.end(), optional);
  const withExpress = (listed: string[]) =>
    express()
      .use(http.middleware({ joins: listed }))
      .use('/cards/:number', express.Router().post('/charge', nodeHandler));
  const admit = http.middleware({ joins });
  const hono = new Hono()
    .use(withHono.middleware({ joins }))
    .post('*', withHono.join(synod, charge, optional));
  const webHandler = web.join(synod, charge, optional);

  const routes: unknown[] = [];
  for (const server of [
    createServer(withExpress(joins)),
    createServer((request, response) => admit(request, response, () => nodeHandler(request, response))),
    createServer(getRequestListener(hono.fetch)),
    createServer(withExpress([])),
    createServer(getRequestListener((request) => webHandler(request))),
  ]) {
    await once(server.listen(0, '127.0.0.1'), 'listening');
    onRequest.set('begin', ({ route }) => routes.push(route));
    await fetch(`${urlOf(t, server)}/cards/4242/charge`, { method: 'POST' });
  }
  assert.deepEqual(routes, [...joins, ...joins, ...joins, 'POST /charge', 'POST charge']);
});

for (const [name, listen] of Object.entries(servers)) {
  test(`${name} gives a request without a transaction only a reference, which the log explains`, async (t) => {
    const secret = new RetryableError('a conflict at db.internal');
    const logged: string[] = [];
    let thrown: Error;
    let synod: Synod;
    const service: Service = {
      synod: () => synod,
      callee: () => Promise.reject(thrown),
      respond: () => Promise.reject(thrown),
    };
    const url = urlOf(t, await listen(service, 0));
    synod = new Synod({ onError: (error) => logged.push(String(error)) });
    const request = { method: 'POST', body: '{}', headers: { 'content-type': 'application/json' } };

    for (const path of ['/initiate', '/optional/join']) {
      for (thrown of [secret, new Error(`wrapped: ${secret.message}`, { cause: secret })]) {
        const response = await fetch(url + path, request);
        const body = await response.text();
        const message = /the request failed; reference [0-9a-f]{16}/.exec(body)?.[0];
        assert.equal(response.status, 503);
        assert.ok(message && !body.includes('db.internal'), body);
        assert.ok(logged.some((line) => line.includes(message) && line.includes('db.internal')));
      }
    }
    thrown = secret;
    await synod.transaction(async (txn) => {
      const response = await txn.fetch(`${url}/join`, request);
      assert.match(await response.text(), /db\.internal/);
      await txn.discard(response);
    });
  });
}
