/** The scripts on the application's connection, with each driver. */

import assert from 'node:assert/strict';
import { after, beforeEach, describe, test } from 'node:test';
import mysql from 'mysql2/promise';
import pg from 'pg';
import type { Enlistable, Transaction } from 'synod-sdk';
import * as withMysql from 'synod-sdk/mysql2';
import * as withPg from 'synod-sdk/pg';
import {
  mysqlOrMariadb,
  postgres,
  type Queryable,
  resetNumbers,
  startProxy,
  type TestDatabase,
} from './support.ts';

interface Subject extends TestDatabase {
  pool: Queryable & Enlistable<Queryable>;
  selectValue(sql: string): Promise<unknown>;
  sessionIdSql: string;
}

// Each pool has room for one branch. Their options would hide a receipt.
const pgOptions = { connectionString: postgres.url, max: 2, types: { getTypeParser: () => () => null } };
const pgPool = withPg.register(new pg.Pool(pgOptions));
const mysqlOptions = { uri: mysqlOrMariadb.url, connectionLimit: 2, nestTables: true, typeCast: () => null };
const mysqlPool = withMysql.register(mysql.createPool(mysqlOptions));

const subjects: Record<string, Subject> = {
  pg: {
    ...postgres,
    pool: pgPool,
    selectValue: async (text) =>
      (await pgPool.query({ text, rowMode: 'array', types: pg.types })).rows[0]?.[0],
    sessionIdSql: 'SELECT pg_backend_pid()',
  },
  mysql2: {
    ...mysqlOrMariadb,
    pool: mysqlPool,
    async selectValue(sql) {
      const format = { rowsAsArray: true, nestTables: false };
      const [rows] = await mysqlPool.query({ sql, ...format, typeCast: (field) => field.string() });
      return Object(rows)[0]?.[0];
    },
    sessionIdSql: 'SELECT CONNECTION_ID()',
  },
};
after(() => Promise.all([pgPool.end(), mysqlPool.end()]));

const failing = 'SELECT * FROM no_such_table';

test('a second pool for the same database is rejected', async (t) => {
  const second = withPg.register(new pg.Pool({ connectionString: postgres.url }));
  t.after(() => second.end());
  const work = (txn: Transaction) => Promise.all([txn.enlist(pgPool), txn.enlist(second)]);
  await assert.rejects(postgres.synod.transaction(work), /enlisted another/);
});

for (const [name, subject] of Object.entries(subjects)) {
  const { agent, test, pool, selectValue, sessionIdSql } = subject;
  const write = async (txn: Transaction) => (await txn.enlist(pool)).query('INSERT INTO numbers VALUES (1)');
  const assertRows = async (count: number) => {
    await subject.waitForPhaseTwo();
    assert.equal(await selectValue('SELECT count(*) FROM numbers'), String(count));
  };
  /** Resolves once the pool's only slot for a branch is free. */
  const waitForSlot = () => subject.synod.transaction((txn) => txn.enlist(pool));

  describe(name, () => {
    let sessionId: unknown;
    beforeEach(async () => {
      await resetNumbers(pool);
      sessionId = await selectValue(sessionIdSql);
    });

    test('a commit has a receipt, and keeps its gtid and its connection', async (t) => {
      const { synod, onRequest } = await startProxy(t, agent);
      let branches: object[] = [];
      onRequest.set('end', (request) => {
        branches = Object.values(Object(request.branches));
      });
      const { gtid, value } = await synod.transaction((txn) => write(txn).then(() => txn.gtid));
      // On MySQL, a receipt needs the option `multipleStatements`.
      const hasReceipt = /PostgreSQL|MariaDB/.test(String(await selectValue('SELECT version()')));
      assert.deepEqual(
        branches.map((branch) => 'receipt' in branch),
        [hasReceipt],
      );
      assert.deepEqual(
        [value, await synod.resolve(gtid), await selectValue(sessionIdSql)],
        [gtid, true, sessionId],
      );
      await assertRows(1);
    });

    for (const [when, add] of [
      ['before', 'unshift'],
      ['after', 'push'],
    ] as const) {
      test(`a script that fails ${when} its prepare throws its error, and closes its connection`, async (t) => {
        const { synod, onReply } = await startProxy(t, agent);
        const edit = (scripts: unknown) => Object(scripts).end?.[add]('SELECT 1', failing);
        onReply.set('begin', ({ branches }) => Object.values(Object(branches)).map(edit)).set('branch', edit);
        await assert.rejects(synod.transaction(write), /no_such_table/);
        await assertRows(0);
        assert.notEqual(await selectValue(sessionIdSql), sessionId);
      });
    }

    test('the connection and its slot do not wait for the outcome', async (t) => {
      const { synod, onRequest } = await startProxy(t, agent);
      onRequest.set('end', waitForSlot);
      await synod.transaction(write);
      await assertRows(1);
    });

    test('failed work keeps its connection', async (t) => {
      const { synod, onRequest } = await startProxy(t, agent);
      // The agent would terminate a connection that is still rolling back.
      onRequest.set('end', waitForSlot);
      const work = (txn: Transaction) => write(txn).then(async () => (await txn.enlist(pool)).query(failing));
      await assert.rejects(synod.transaction(work), /no_such_table/);
      assert.equal(await selectValue(sessionIdSql), sessionId);
      await assertRows(0);
    });
  });
}
