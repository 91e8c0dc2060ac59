import { after } from 'next/server';
import { join } from 'synod-sdk/web';
import { pool, synod } from '../../../shared.js';

export const POST = join(synod, async (_request, txn, { params }) => {
  const { item } = await params;
  await txn.independentBy(`item:${item}`);
  const db = await txn.enlist(pool);
  after(() => pool.query('INSERT INTO emails VALUES ($1)', [item]));
  const added = await db.query('INSERT INTO reservations VALUES ($1) ON CONFLICT DO NOTHING', [item]);
  return new Response(null, { status: added.rowCount ? 204 : 409 });
});
