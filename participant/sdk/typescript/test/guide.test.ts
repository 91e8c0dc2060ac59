/** The guide's claims about concurrency and crashes, which its transcripts cannot show. */

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { stripTypeScriptTypes } from 'node:module';
import { join } from 'node:path';
import { text } from 'node:stream/consumers';
import mysql from 'mysql2/promise';
import { Pool } from 'pg';
import { outside, type Transaction } from 'synod-sdk';
import { register } from 'synod-sdk/pg';
import { callInProcess, mysqlOrMariadb, postgres, type Queryable, startProxy, waitUntil } from './support.ts';

const guide = readFileSync(join(import.meta.dirname, '../README.md'), 'utf8');

for (const [name, expected] of Object.entries({ countInTurn: 1, countWithRowLock: 2 })) {
  postgres.test(`two commits with \`${name}\` give the count ${expected}`, async (t) => {
    const { synod } = postgres;
    const block = guide.split('```').find((code) => code.includes(`function ${name}`)) ?? '';
    const count = new Function(`${stripTypeScriptTypes(block.replace(/^ts/, ''))}; return ${name}`)();
    const pool = register(new Pool({ connectionString: postgres.url }));
    t.after(() => pool.query('DROP TABLE counter').then(() => pool.end()));
    await pool.query('CREATE TABLE counter AS SELECT 0 AS value');

    const call = (txn: Transaction) =>
      callInProcess(txn, synod, async (own) => count(await own.enlist(pool)));
    const isBlocked = async () => (await pool.query('SELECT FROM pg_locks WHERE NOT granted')).rowCount;
    let second: Promise<unknown> | undefined;
    await synod.transaction(async (txn) => {
      await call(txn);
      second = outside(() => synod.transaction(call));
      await outside(() => waitUntil(isBlocked));
    });
    await second;
    assert.deepEqual((await pool.query('TABLE counter')).rows, [{ value: expected }]);
  });
}

for (const [name, { url, agent, test }] of Object.entries({ postgres, mysql: mysqlOrMariadb })) {
  test(`an order that is repeated after a kill returns its first result on ${name}`, async (t) => {
    const pool = name === 'postgres' ? new Pool({ connectionString: url }) : mysql.createPool(url);
    const db: Queryable = pool;
    t.after(() => db.query('DROP TABLE orders').then(() => pool.end()));
    await db.query('CREATE TABLE orders (id VARCHAR(20) PRIMARY KEY, item TEXT NOT NULL)');

    const proxy = await startProxy(t, agent);
    const order = (item: string) =>
      spawn(process.execPath, [join(import.meta.dirname, 'order.ts'), url, item], {
        env: { ...process.env, SYNOD_AGENT: proxy.address },
        stdio: ['ignore', 'pipe', 'inherit'],
      });
    const first = order('bolt');
    const kill = () => {
      first.kill('SIGKILL');
      throw new Error('withholding the decision');
    };
    // The first `end` is the callee's.
    proxy.onReply.set('end', () => proxy.onReply.set('end', kill));
    assert.equal(await text(first.stdout), 'reserved bolt\n');
    assert.equal(await text(order('nut').stdout), 'placed bolt\n');
  });
}
