/** The commit on the application's connection, with each driver. It creates a database beside `POSTGRES_URL` and `MYSQL_URL`. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { type AddressInfo, connect, createServer } from 'node:net';
import { createInterface } from 'node:readline';
import { after, beforeEach, describe, test } from 'node:test';
import mysql from 'mysql2/promise';
import pg from 'pg';
import { type Enlistable, RetryableError, Synod, type Transaction } from 'synod-sdk';
import * as withMysql from 'synod-sdk/mysql2';
import * as withPg from 'synod-sdk/pg';
import { startDevAgent } from 'synod-sdk/testing';

interface Queryable {
  query(sql: string): Promise<unknown>;
}

interface Subject {
  pool: Enlistable<Queryable>;
  selectValue(sql: string): Promise<unknown>;
  sessionIdSql: string;
  sleepSql: string;
}

interface Reply {
  id: string;
  end: string[];
  commit: Record<string, string[]>;
}

const { POSTGRES_URL = '', MYSQL_URL = '' } = process.env;
for (const server of [new pg.Pool({ connectionString: POSTGRES_URL }), mysql.createPool(MYSQL_URL)]) {
  await (server as Queryable).query('CREATE DATABASE commits');
  await server.end();
}
const connectionString = new URL('commits', POSTGRES_URL).href;
const uri = new URL('commits', MYSQL_URL).href;
const agent = await startDevAgent(`pg=${connectionString}`, `mysql2=${uri}`);

// Each pool has room for one branch. Their options would hide a receipt.
const pgOptions = { connectionString, max: 2, types: { getTypeParser: () => () => null } };
const pgPool = withPg.register(new pg.Pool(pgOptions), { database: 'pg' });
const mysqlOptions = { uri, connectionLimit: 2, nestTables: true, typeCast: () => null };
const mysqlPool = withMysql.register(mysql.createPool(mysqlOptions), { database: 'mysql2' });

const subjects: Record<string, Subject> = {
  pg: {
    pool: pgPool,
    selectValue: async (text) => (await pgPool.query({ text, rowMode: 'array', types: pg.types })).rows[0]?.[0],
    sessionIdSql: 'SELECT pg_backend_pid()',
    sleepSql: 'SELECT pg_sleep(100)',
  },
  mysql2: {
    pool: mysqlPool,
    async selectValue(sql) {
      const format = { rowsAsArray: true, nestTables: false };
      const [rows] = await mysqlPool.query({ sql, ...format, typeCast: (field) => field.string() });
      return Object(rows)[0]?.[0];
    },
    sessionIdSql: 'SELECT CONNECTION_ID()',
    sleepSql: 'SELECT sleep(100)',
  },
};
for (const { selectValue } of Object.values(subjects)) await selectValue('CREATE TABLE numbers (n INT)');

/** The agent's latest reply to each kind of request. */
const replies = new Map<string, Reply>();
/** Each may change or delay the next reply to its request. */
const onReply = new Map<string, (reply: Reply) => unknown>();
/** Whether the agent has declined to let the application commit, as it does for a slow transaction. */
let hasDeclined = false;

const { hostname, port, username } = new URL(agent.address);
const proxy = createServer((application) => {
  const upstream = connect(Number(port), hostname);
  let op = '';
  application.pipe(upstream);
  const ignore = () => {};
  createInterface(application)
    .on('error', ignore)
    .on('line', (line) => {
      op = JSON.parse(line).op;
    });
  createInterface(upstream)
    .on('error', ignore)
    .on('line', async (line) => {
      const reply = JSON.parse(line);
      const intercept = onReply.get(op);
      onReply.delete(op);
      replies.set(op, reply);
      const declines = (op === 'one_phase' || op === 'end') && !(reply.id || reply.commit || reply.error);
      if (declines) hasDeclined = true;
      else await intercept?.(reply);
      application.write(`${JSON.stringify(reply)}\n`);
    });
}).listen(0, '127.0.0.1');
await once(proxy, 'listening');
const synod = new Synod({ address: `tcp://${username}@127.0.0.1:${(proxy.address() as AddressInfo).port}` });
after(() => Promise.all([synod.close(), proxy.close(), pgPool.end(), mysqlPool.end(), agent.stop()]));

const failing = 'SELECT * FROM no_such_table';

test('a second pool for the same database is rejected', async (t) => {
  const second = withPg.register(new pg.Pool({ connectionString }), { database: 'pg' });
  t.after(() => second.end());
  const work = (txn: Transaction) => Promise.all([txn.enlist(pgPool), txn.enlist(second)]);
  await assert.rejects(synod.transaction(work), /enlisted another/);
});

for (const [name, { pool, selectValue, sessionIdSql, sleepSql }] of Object.entries(subjects)) {
  let latest: Transaction;
  const write = async (txn: Transaction) => {
    latest = txn;
    await (await txn.enlist(pool)).query('INSERT INTO numbers VALUES (1)');
  };
  const writeInTwoPhases = (txn: Transaction) => write(txn).then(() => txn.gtid);
  const assertRows = async (count: number) =>
    assert.equal(await selectValue('SELECT count(*) FROM numbers'), String(count));

  describe(name, () => {
    let sessionId: unknown;
    const reset = async () => {
      await selectValue('DELETE FROM numbers');
      sessionId = await selectValue(sessionIdSql);
      replies.clear();
      onReply.clear();
      hasDeclined = false;
    };
    beforeEach(reset);

    /** On a busy machine, the agent can take over the commit that a test wanted to observe. */
    const testCommit = (title: string, check: () => Promise<void>) =>
      test(title, async () => {
        for (let attempt = 1; ; attempt++) {
          try {
            return await check();
          } catch (error) {
            if (!hasDeclined || attempt === 20) throw error;
          }
          await reset();
        }
      });

    testCommit('one branch commits in one phase, and its id replaces the gtid', async () => {
      const { gtid, visible } = await synod.transaction(write);
      const id = replies.get('one_phase')?.id;
      assert.deepEqual([gtid, latest.gtid, visible, replies.has('finish')], [id, id, true, false]);
      assert.equal(await synod.resolve(gtid), true);
      await assertRows(1);
    });

    testCommit('a gtid that the work has read commits in two phases', async () => {
      const { gtid, value } = await synod.transaction(writeInTwoPhases);
      assert.equal(gtid, value);
      assert.ok(replies.get('end')?.commit);
      await assertRows(1);
    });

    testCommit('a gtid that is read during the request for one phase aborts', async () => {
      onReply.set('one_phase', () => latest.gtid);
      await assert.rejects(synod.transaction(write), RetryableError);
      await assertRows(0);
    });

    testCommit('a cancellation during the request for one phase aborts', async () => {
      const caller = new AbortController();
      onReply.set('one_phase', () => caller.abort(new Error('gave up')));
      await assert.rejects(synod.transaction(write, { signal: caller.signal }), /gave up/);
      await assertRows(0);
    });

    testCommit('a script that fails before its commit throws its error', async () => {
      onReply.set('one_phase', ({ end }) => end.unshift('SELECT 1', failing));
      await assert.rejects(synod.transaction(write), /no_such_table/);
      await assertRows(0);
    });

    for (const sql of [failing, sleepSql]) {
      testCommit(`a commit in one phase succeeds despite a later ${sql}`, async () => {
        onReply.set('one_phase', ({ end }) => end.push(sql));
        await synod.transaction(write, { deadlineMs: 5_000 });
        await assertRows(1);
        assert.notEqual(await selectValue(sessionIdSql), sessionId);
      });

      testCommit(`the agent finishes a phase 2 that runs ${sql}`, async () => {
        onReply.set('end', (reply) => Object.assign(reply.commit, { [name]: [sql] }));
        await synod.transaction(writeInTwoPhases);
        assert.ok(replies.has('finish'));
        await assertRows(1);
        if (name === 'pg' && sql === failing) assert.equal(await selectValue(sessionIdSql), sessionId);
      });
    }

    testCommit('a late outcome frees the connection and its slot', async () => {
      onReply.set('end', () => synod.transaction(write));
      await synod.transaction(writeInTwoPhases);
      assert.ok(replies.has('finish'));
      await assertRows(2);
    });

    test('failed work keeps its connection', async () => {
      const work = (txn: Transaction) => write(txn).then(async () => (await txn.enlist(pool)).query(failing));
      const keepsConnection = async () => {
        const before = await selectValue(sessionIdSql);
        await assert.rejects(synod.transaction(work), /no_such_table/);
        return (await selectValue(sessionIdSql)) === before;
      };
      // The agent terminates a connection whose rollback is slow.
      assert.ok((await keepsConnection()) || (await keepsConnection()));
      await assertRows(0);
    });
  });
}
