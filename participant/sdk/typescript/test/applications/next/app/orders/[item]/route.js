import { withErrorStatus } from 'synod-sdk/web';
import { pool, synod } from '../../../shared.js';

export const POST = withErrorStatus(async (request, { params }) => {
  const { item } = await params;
  await synod.transaction(async (txn) => {
    await txn.independentBy('orders');
    const db = item === 'unenlisted' ? pool : await txn.enlist(pool);
    await db.query('INSERT INTO orders VALUES ($1)', [item]);
    await txn.fetch(`http://${request.headers.get('host')}/reservations/${item}`, { method: 'POST' });
    if (item === 'declined') throw new Error('declined');
  });
  return new Response('placed');
});
