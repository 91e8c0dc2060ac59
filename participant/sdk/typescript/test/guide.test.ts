/** The guide's claims about crashes, which its transcripts cannot show. */

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { join } from 'node:path';
import { text } from 'node:stream/consumers';
import mysql from 'mysql2/promise';
import { Pool } from 'pg';
import { mysqlOrMariadb, postgres, type Queryable, startProxy } from './support.ts';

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
