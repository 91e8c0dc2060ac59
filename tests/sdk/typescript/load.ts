/** The load generator of `./tests/compare --sdk`; see `tests/benchmarks/src/sdk.rs`. */

import { createInterface } from 'node:readline';
import { Pool, type PoolClient } from 'pg';
import { Synod } from 'synod-sdk';
import { register } from 'synod-sdk/pg';

const databases = Object.entries({
  sales: [
    'INSERT INTO orders (customer, item) VALUES ($1, $1)',
    'UPDATE customers SET spent = spent + 5 WHERE id = $1',
  ],
  warehouse: [
    'INSERT INTO movements (customer, item) VALUES ($1, $1)',
    'UPDATE stock SET quantity = quantity - 1 WHERE item = $1',
  ],
}).map(([database, statements]) => {
  const connectionString = process.env[`SYNOD_DATABASES__${database.toUpperCase()}__URL`];
  // One connection for each of the 16 clients, and the one that branches leave free.
  return { statements, pool: register(new Pool({ connectionString, max: 17 }), { database }) };
});
const synod = new Synod();
let purchaseCount = 0;

async function bare(customer: number): Promise<void> {
  const name = `node-${purchaseCount++}`;
  const clients: PoolClient[] = [];
  for (const { pool, statements } of databases) {
    const client = await pool.connect();
    clients.push(client);
    await client.query('BEGIN');
    for (const sql of statements) await client.query(sql, [customer]);
  }
  for (const phase of ['PREPARE TRANSACTION', 'COMMIT PREPARED']) {
    await Promise.all(clients.map((client) => client.query(`${phase} '${name}'`)));
  }
  for (const client of clients) client.release();
}

const throughSynod = (customer: number) =>
  synod.transaction(async (txn) => {
    for (const { pool, statements } of databases) {
      const client = await txn.enlist(pool);
      for (const sql of statements) await client.query(sql, [customer]);
    }
  });

for await (const variant of createInterface(process.stdin)) {
  const beganAt = performance.now();
  const buy = variant === 'bare' ? bare : throughSynod;
  let count = 0;
  const shop = async (_: unknown, customer: number) => {
    for (; performance.now() < beganAt + 1_000; count++) await buy(customer);
  };
  await Promise.all(Array.from({ length: 16 }, shop));
  console.log(JSON.stringify([count, (performance.now() - beganAt) / 1_000]));
}
