/** A savepoint's rollback is never partial, and a lock precedes the reads that it protects. */

import assert from 'node:assert/strict';
import { after, beforeEach, type TestContext } from 'node:test';
import mysql from 'mysql2/promise';
import pg from 'pg';
import { AbortedError, Synod, type Transaction } from 'synod-sdk';
import * as withMysql from 'synod-sdk/mysql2';
import { register } from 'synod-sdk/pg';
import { startTestMode } from 'synod-sdk/testing';
import { callInProcess, mysqlOrMariadb, postgres, resetNumbers, startProxy } from './support.ts';

const { test, url: connectionString } = postgres;
const pool = register(new pg.Pool({ connectionString }));
beforeEach(() => postgres.waitForPhaseTwo().then(() => resetNumbers(pool)));
after(() => pool.end());

const ignore = () => {};

/** Runs `work` in a savepoint that rolls back. */
async function rollBack(txn: Transaction, work: () => unknown, target = pool): Promise<void> {
  const block = async () => {
    await work();
    throw new Error('declined');
  };
  await assert.rejects(txn.savepoint(target, block), /declined/);
}

/** Returns the field `undone` of the initiator's `end`, whatever the agent makes of it. */
async function undoneAfter(t: TestContext, work: (txn: Transaction, synod: Synod) => Promise<unknown>) {
  const proxy = await startProxy(t, postgres.agent);
  let request: Record<string, unknown> | undefined;
  proxy.onRequest.set('end', (message) => (request = message));
  await proxy.synod
    .transaction((txn) => work(txn, proxy.synod))
    .catch((error) => assert.ok(error instanceof AbortedError));
  assert.equal(request?.error, undefined);
  return request?.undone as { calls: string[]; steps: string[] } | undefined;
}

const call = (txn: Transaction) => callInProcess(txn, postgres.synod, ignore);

test('the calls and steps of a savepoint that rolls back are reported, also from a released one inside it', async (t) => {
  const undone = await undoneAfter(t, (txn, synod) =>
    rollBack(txn, async () => {
      await call(txn);
      await txn.savepoint(pool, () => txn.run(call));
      await synod.step('charge', { try: ignore, cancel: ignore })(txn, null);
    }),
  );
  assert.deepEqual([undone?.calls.length, undone?.steps.length], [2, 1]);
});

test("calls before, after and beside a savepoint's block are not reported", async (t) => {
  const undone = await undoneAfter(t, async (txn) => {
    await txn.savepoint(pool, () => call(txn));
    const begun = Promise.withResolvers<void>();
    const beside = begun.promise.then(() => call(txn));
    await rollBack(txn, () => {
      begun.resolve();
      return beside;
    });
    await call(txn);
  });
  assert.equal(undone, undefined);
});

test('the test mode rejects a write to another database, and drops the hooks', async (t) => {
  const mode = startTestMode();
  t.after(() => mode.stop());
  const other = register(new pg.Pool({ connectionString }), { database: 'other' });
  t.after(() => other.end());
  const synod = new Synod();
  const onOther = async (txn: Transaction, sql: string) => (await txn.enlist(other)).query(sql);

  for (const sql of ['INSERT INTO numbers VALUES (1)', 'SELECT lo_create(0)']) {
    await assert.rejects(
      synod.transaction((txn) => rollBack(txn, () => onOther(txn, sql))),
      /a savepoint was rolled back/,
    );
  }
  let hookCount = 0;
  await synod.transaction(async (txn) => {
    await rollBack(txn, () => txn.afterCommit(() => hookCount++));
    await rollBack(txn, () => onOther(txn, "SELECT count(*) FROM numbers WHERE 'update' IN ('insert')"));
    // The other database's own savepoint undoes this write.
    await rollBack(txn, () => rollBack(txn, () => onOther(txn, 'INSERT INTO numbers VALUES (2)'), other));
  });
  assert.deepEqual([hookCount, (await pool.query('TABLE numbers')).rows], [0, []]);
});

mysqlOrMariadb.test('a lock reports whether each branch has run a statement', async (t) => {
  const shop = withMysql.register(mysql.createPool(mysqlOrMariadb.url));
  t.after(() => shop.end());
  const proxy = await startProxy(t, mysqlOrMariadb.agent);
  const reported: unknown[] = [];
  const lock = (txn: Transaction, name: string) => {
    proxy.onRequest.set('lock', ({ branches }) => reported.push(Object(branches).shop?.has_statements));
    return txn.lock(name);
  };
  const locking = proxy.synod.transaction(async (txn) => {
    await lock(txn, 'first');
    const db = await txn.enlist(shop);
    await lock(txn, 'second');
    await db.query('SELECT 1');
    await lock(txn, 'third');
  });
  await locking.catch(ignore);
  assert.deepEqual(reported, [undefined, false, true]);
});
