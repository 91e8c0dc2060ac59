/** `node order.ts URL ITEM`: places the order A1 as the guide's shop does. Prints a line for its call, and then the result. */

import mysql, { type RowDataPacket } from 'mysql2/promise';
import pg from 'pg';
import { Synod, type Transaction } from 'synod-sdk';
import * as withMysql from 'synod-sdk/mysql2';
import * as withPg from 'synod-sdk/pg';
import { callInProcess } from './support.ts';

const [url = '', item = ''] = process.argv.slice(2);
const id = 'A1';

/** Inserts the order, or returns the item of an earlier one with its id. */
async function insertOnPostgres(txn: Transaction): Promise<string | undefined> {
  const db = await txn.enlist(withPg.register(new pg.Pool({ connectionString: url })));
  const added = await db.query('INSERT INTO orders VALUES ($1, $2) ON CONFLICT (id) DO NOTHING', [id, item]);
  if (added.rowCount) return undefined;
  return (await db.query('SELECT item FROM orders WHERE id = $1', [id])).rows[0].item;
}

async function insertOnMysql(txn: Transaction): Promise<string | undefined> {
  const db = await txn.enlist(withMysql.register(mysql.createPool(url)));
  try {
    await db.query('INSERT INTO orders VALUES (?, ?)', [id, item]);
    return undefined;
  } catch (error) {
    if (Object(error).code !== 'ER_DUP_ENTRY') throw error;
    const [rows] = await db.query<RowDataPacket[]>(
      'SELECT item FROM orders WHERE id = ? LOCK IN SHARE MODE',
      [id],
    );
    return rows[0]?.item;
  }
}

const synod = new Synod();
const { value } = await synod.transaction(async (txn) => {
  const first = await (url.startsWith('postgres') ? insertOnPostgres : insertOnMysql)(txn);
  if (first) return first;
  await callInProcess(txn, synod, () => console.log(`reserved ${item}`));
  return item;
});
process.stdout.write(`placed ${value}\n`, () => process.exit());
