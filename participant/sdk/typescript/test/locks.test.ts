/** A lock precedes the reads that it protects, even if they start beside it. */

import assert from 'node:assert/strict';
import { after } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import mysql from 'mysql2/promise';
import pg from 'pg';
import type { Enlistable, Transaction } from 'synod-sdk';
import * as withMysql from 'synod-sdk/mysql2';
import * as withPg from 'synod-sdk/pg';
import { mysqlOrMariadb, postgres, type Queryable, resetNumbers } from './support.ts';

const options = '-c default_transaction_isolation=repeatable\\ read';
const pgPool = withPg.register(new pg.Pool({ connectionString: postgres.url, options }));
const mysqlPool = withMysql.register(mysql.createPool(mysqlOrMariadb.url));
after(() => Promise.all([pgPool.end(), mysqlPool.end()]));

const databases = {
  postgres: { ...postgres, pool: pgPool, countOf: (result: unknown) => Object(result).rows.length },
  mysql: { ...mysqlOrMariadb, pool: mysqlPool, countOf: (result: unknown) => Object(result)[0].length },
};

for (const [name, { synod, test, countOf, ...database }] of Object.entries(databases)) {
  const pool: Queryable & Enlistable<Queryable> = database.pool;
  const select = async (txn: Transaction) =>
    countOf(await (await txn.enlist(pool)).query('SELECT n FROM numbers'));

  const orders = {
    'lock, query': async (txn: Transaction) => (await Promise.all([txn.lock('billing'), select(txn)]))[1],
    'query, lock': async (txn: Transaction) => (await Promise.all([select(txn), txn.lock('billing')]))[0],
    'lock, query on an enlisted handle': async (txn: Transaction) => {
      const db = await txn.enlist(pool);
      return countOf((await Promise.all([txn.lock('billing'), db.query('SELECT n FROM numbers')]))[1]);
    },
  };
  for (const [order, countUnderLock] of Object.entries(orders)) {
    test(`[${order}] sees the previous holder's row on ${name}, or fails`, async () => {
      await resetNumbers(pool);
      const locked = Promise.withResolvers<void>();
      const holding = synod.transaction(async (txn) => {
        await txn.lock('billing');
        locked.resolve();
        // A query that does not wait for the lock runs in this time.
        await sleep(300);
        await (await txn.enlist(pool)).query('INSERT INTO numbers VALUES (1)');
      });
      await locked.promise;
      const counting = synod.transaction(countUnderLock);
      await Promise.allSettled([holding, counting]);
      // PostgreSQL's `begin` script takes the snapshot.
      if (name === 'postgres' && order !== 'lock, query') await assert.rejects(counting, /snapshot/);
      else assert.equal((await counting).value, 1);
    });
  }
}
