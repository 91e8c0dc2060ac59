/** Ordinary mistakes, with each driver. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import type { AddressInfo } from 'node:net';
import { after, beforeEach, describe, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import express, { type Express, type NextFunction, type Request, type Response } from 'express';
import fastq from 'fastq';
import mysql from 'mysql2/promise';
import pg from 'pg';
import {
  AbortedError,
  DeadlineExceededError,
  type Enlistable,
  InDoubtError,
  outside,
  type Synod,
  type Transaction,
} from 'synod-sdk';
import { join, middleware } from 'synod-sdk/http';
import * as withMysql from 'synod-sdk/mysql2';
import * as withPg from 'synod-sdk/pg';
import { mysqlOrMariadb, postgres, type Queryable, resetNumbers, type TestDatabase } from './support.ts';

interface Subject extends TestDatabase {
  pool: Queryable & Enlistable<Queryable>;
  connect(): Promise<Queryable & { release(): void }>;
  select(sql: string): Promise<{ n: number }[]>;
  publishOnUnregistered(): Promise<void>;
}

const pgPool = withPg.register(new pg.Pool({ connectionString: postgres.url, max: 3 }));
const mysqlPool = withMysql.register(mysql.createPool({ uri: mysqlOrMariadb.url, connectionLimit: 3 }));
after(() => Promise.all([pgPool.end(), mysqlPool.end()]));

const subjects: Record<string, Subject> = {
  pg: {
    ...postgres,
    pool: pgPool,
    connect: () => pgPool.connect(),
    select: async (sql) => (await pgPool.query(sql)).rows,
    publishOnUnregistered: () => withPg.publish(new pg.Pool({ connectionString: postgres.url }), 'events', 1),
  },
  mysql2: {
    ...mysqlOrMariadb,
    pool: mysqlPool,
    connect: () => mysqlPool.getConnection(),
    select: async (sql) => (await mysqlPool.query(sql))[0] as { n: number }[],
    publishOnUnregistered: () => withMysql.publish(mysql.createPool(mysqlOrMariadb.url), 'events', 1),
  },
};

const insert = (db: Queryable, n: number) => db.query(`INSERT INTO numbers VALUES (${n})`);
const fail = () => Promise.reject(new Error('declined'));
const ignore = () => {};
const unenlisted = /txn\.enlist.*outside/;

/** Calls a route of the application in a transaction, and throws the body of an error response. */
async function call(synod: Synod, app: Express, path: string): Promise<void> {
  app.use((error: Error, _request: Request, response: Response, _next: NextFunction) =>
    response.status(500).send(error.message),
  );
  const server = app.listen(0, '127.0.0.1');
  await once(server, 'listening');
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}${path}`;
  try {
    await synod.transaction(async (txn) => {
      const body = JSON.stringify({ padding: 'x'.repeat(90_000) });
      const response = await txn.fetch(url, {
        method: 'POST',
        body,
        headers: { 'content-type': 'application/json' },
      });
      if (!response.ok) throw new Error(await response.text());
    });
  } finally {
    server.close().closeAllConnections();
  }
}

test('an object that cannot be guarded is rejected by name', async () => {
  class TenantRouter {}
  assert.throws(() => withPg.register(new TenantRouter() as never), /TenantRouter/);
  assert.throws(() => withPg.register(new pg.Client() as never), /this Client/);
  assert.throws(() => withMysql.register(mysql.createPoolCluster() as never), /PoolCluster/);
  assert.throws(() => withPg.register(new pg.Pool({ Client: class {} as never })), /pg 8\.23/);
  assert.throws(() => withPg.register(new pg.Pool({ max: 1 })), /at least 2/);
  assert.throws(() => withPg.register(pgPool), /registered already/);
  await assert.rejects(
    postgres.synod.transaction((txn) => txn.enlist(new pg.Pool() as never)),
    /Pool is not registered/,
  );
});

test("another transaction's doubt is not reported as this one's", async () => {
  const other = new InDoubtError('another', 'no response');
  await assert.rejects(
    postgres.synod.transaction(() => Promise.reject(other)),
    (error) => error instanceof AbortedError && error.cause === other,
  );
});

mysqlOrMariadb.test('a statement that mysql2 has prepared earlier is guarded', async (t) => {
  await resetNumbers(mysqlPool);
  const connection = await mysqlPool.getConnection();
  t.after(() => connection.release());
  const statement = await connection.prepare('DELETE FROM numbers WHERE n = ?');
  await statement.execute([1]);
  await assert.rejects(
    mysqlOrMariadb.synod.transaction(() => statement.execute([1])),
    unenlisted,
  );
});

for (const [name, subject] of Object.entries(subjects)) {
  const { synod, test, pool, connect, select, publishOnUnregistered } = subject;
  const write = async (txn: Transaction, n: number) => insert(await txn.enlist(pool), n);
  const assertRows = async (expected: number[]) => {
    await subject.waitForPhaseTwo();
    assert.deepEqual(
      (await select('SELECT n FROM numbers ORDER BY n')).map(({ n }) => n),
      expected,
    );
  };

  describe(name, () => {
    beforeEach(() => resetNumbers(pool));

    test('an unenlisted statement fails before it waits, and on a connection taken earlier', async () => {
      const all = await Promise.all([connect(), connect(), connect()]);
      for (const db of [pool, all[0]])
        await assert.rejects(
          synod.transaction(() => insert(db, 1)),
          unenlisted,
        );
      for (const connection of all) connection.release();
      await assertRows([]);
    });

    test('a connection whose rollback was rejected does not pass its transaction on', async () => {
      const connection = await connect();
      await connection.query('BEGIN');
      await insert(connection, 1);
      await assert.rejects(
        outside(() => synod.transaction(() => connection.query('ROLLBACK'))),
        unenlisted,
      );
      connection.release();
      await assertRows([]);
    });

    test('independent transactions finish when their parents have all the slots', async () => {
      const request = (n: number) =>
        synod.transaction(async (txn) => {
          await txn.enlist(pool);
          await outside(() => synod.transaction((independent) => write(independent, n)));
        });
      await Promise.all([1, 2, 3, 4].map(request));
      await assertRows([1, 2, 3, 4]);
    });

    test('independent transactions leave a connection for their own outside work', async () => {
      const independent = (n: number) =>
        synod.transaction(async (txn) => {
          await txn.enlist(pool);
          await outside(() => insert(pool, n));
        });
      await synod.transaction(async (txn) => {
        await txn.enlist(pool);
        await outside(() => Promise.all([1, 2, 3, 4].map(independent)));
      });
      await assertRows([1, 2, 3, 4]);
    });

    test('publishing needs the enlisted handle', () =>
      assert.rejects(synod.transaction(publishOnUnregistered), unenlisted));

    test('the enlisted handle is rejected in work that is meant to commit alone', async () => {
      await assert.rejects(
        synod.transaction((txn) => outside(() => write(txn, 1))),
        /use the pool there/,
      );
    });

    test('requests without a transaction share a busy pool with those that have one', async () => {
      const numbers = Array.from({ length: 45 }, (_, n) => n);
      const request = async (n: number) => {
        if (n % 3 === 0) return insert(pool, n);
        const work = async (txn: Transaction) => {
          await txn.enlist(pool);
          await outside(() => insert(pool, n));
          if (n % 3 === 1) await fail();
        };
        await synod.transaction(work).catch((error) => assert.match(error.message, /declined/));
      };
      await Promise.all(numbers.map(request));
      await assertRows(numbers);
    });

    test("a shared queue does not put one request's transaction into another's", async () => {
      const queue = fastq.promise((job: () => Promise<unknown>) => job(), 1);
      const started = Promise.withResolvers<void>();
      const finished = Promise.withResolvers<void>();
      const first = synod.transaction(async (txn) => {
        await queue.push(() => {
          started.resolve();
          return write(txn, 1);
        });
        await finished.promise.then(fail);
      });
      await started.promise;
      const accidental = queue.push(() => synod.transaction((txn) => write(txn, 2)));
      const explicit = queue.push(() => outside(() => synod.transaction((txn) => write(txn, 3))));
      await assert.rejects(accidental, /txn\.run.*outside.*shared queue/);
      await explicit;
      finished.resolve();
      await assert.rejects(first, /declined/);
      await assertRows([3]);
    });

    test('a statement that is not awaited prevents the commit', async () => {
      const work = async (txn: Transaction) => void insert(await txn.enlist(pool), 1).catch(ignore);
      await assert.rejects(synod.transaction(work), /still running/);
      await assertRows([]);
    });

    test('the statements of a cancelled transaction settle', async () => {
      const caller = new AbortController();
      let statements: Promise<PromiseSettledResult<unknown>[]> | undefined;
      const work = async (txn: Transaction) => {
        const db = await txn.enlist(pool);
        const slow = db.query(name === 'pg' ? 'SELECT pg_sleep(600)' : 'SELECT sleep(600)');
        statements = Promise.allSettled([slow, insert(db, 1)]);
        caller.abort(new Error('gave up'));
      };
      await assert.rejects(synod.transaction(work, { signal: caller.signal }), /gave up/);
      assert.equal((await statements)?.[1]?.status, 'rejected');
      await assertRows([]);
    });

    test('savepoints nest, and may commit in any order', async () => {
      await synod.transaction(async (txn) => {
        await txn.savepoint(pool, async (db) => {
          await insert(db, 1);
          await assert.rejects(
            txn.savepoint(pool, () => insert(db, 2).then(() => insert(db, 1))),
            /duplicate/i,
          );
        });
        await Promise.all([3, 4].map((n) => txn.savepoint(pool, (db) => insert(db, n))));
      });
      await assertRows([1, 3, 4]);
    });

    test("a rollback that would undo other code's write fails the transaction", async () => {
      const work = async (txn: Transaction) => {
        const begun = Promise.withResolvers<void>();
        const other = begun.promise.then(() => write(txn, 1));
        const local = txn.savepoint(pool, () => {
          begun.resolve();
          return other.then(fail);
        });
        await local.catch(ignore);
      };
      await assert.rejects(synod.transaction(work), /would undo/);
      await assertRows([]);
    });

    test('a task that outlives its rolled back savepoint fails the transaction', async () => {
      const work = async (txn: Transaction) => {
        const rolledBack = Promise.withResolvers<void>();
        let late: Promise<unknown> = Promise.resolve();
        const local = txn.savepoint(pool, (db) => {
          late = rolledBack.promise.then(() => insert(db, 1));
          return fail();
        });
        await local.catch(rolledBack.resolve);
        await late.catch(ignore);
      };
      await assert.rejects(synod.transaction(work), /had rolled back/);
      await assertRows([]);
    });

    test('SQL cannot control the transaction, but may mention that', async () => {
      const send = (sql: string) =>
        synod.transaction(async (txn) => (await txn.enlist(pool)).query(sql).catch(ignore));
      for (const sql of [
        'BEGIN',
        '/* a */ savepoint a',
        'SELECT 1; ROLLBACK; INSERT INTO numbers VALUES (1); COMMIT',
      ]) {
        await assert.rejects(send(sql), /txn\.savepoint/);
      }
      await send("INSERT INTO numbers VALUES (length('; commit')) -- ; rollback");
      await assertRows([8]);
    });

    test('outside work that waits for its own branch does not commit at the deadline', async () => {
      let blocked: Promise<unknown> | undefined;
      const work = async (txn: Transaction) => {
        await write(txn, 1);
        blocked = outside(() => insert(pool, 1));
        await blocked;
      };
      await assert.rejects(synod.transaction(work, { deadlineMs: 4_000 }), DeadlineExceededError);
      await assert.rejects(async () => blocked, /cancel|interrupted/);
      await assertRows([]);
    });

    test('outside work that waits for its own branch does not commit after a cancellation', async () => {
      const waiting =
        name === 'pg'
          ? 'SELECT FROM pg_locks WHERE NOT granted'
          : "SELECT 1 FROM information_schema.processlist WHERE info LIKE 'INSERT INTO numbers%'";
      const caller = new AbortController();
      let blocked: Promise<unknown> | undefined;
      const work = async (txn: Transaction) => {
        await write(txn, 1);
        blocked = outside(() => insert(pool, 1));
        while ((await outside(() => select(waiting))).length === 0) await sleep(20);
        caller.abort(new Error('gave up'));
        await blocked;
      };
      await assert.rejects(synod.transaction(work, { signal: caller.signal }), /gave up/);
      await assert.rejects(async () => blocked, /cancel|interrupted/);
      await assertRows([]);
    });

    test('each incomplete conversion of a route fails', async () => {
      const plain = async (_: Request, response: Response) => insert(pool, 1).then(() => response.end());
      const joining = join(synod, async (_, response, txn) => write(txn, 2).then(() => response.end()));
      const withCallback = join(synod, (request, response) => {
        request.resume().on('end', () =>
          insert(pool, 3)
            .catch(ignore)
            .then(() => response.end()),
        );
      });
      const listed = () => express().use(middleware({ joins: ['POST /stock/:item'] }));
      for (const [app, expected] of [
        [express().post('/stock/:item', joining), /install `middleware`/],
        [express().use(middleware()).post('/stock/:item', joining), /does not join/],
        [listed().post('/stock/:item', express.json(), plain), /has not joined/],
        [listed().post('/stock/:item', join(synod, plain)), unenlisted],
        [listed().post('/stock/:item', withCallback), unenlisted],
      ] as const) {
        await assert.rejects(call(synod, app, '/stock/bolt'), expected);
      }
      await call(
        synod,
        listed().use('/stock', express.Router().post('/:item', express.json(), joining)),
        '/stock/bolt?count=1',
      );
      await assertRows([2]);
    });
  });
}
