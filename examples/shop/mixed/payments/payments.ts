/**
 * Stands in for a payment provider, on PostgreSQL. It can authorize, capture and void, and knows no coordinator. It declines
 * every card token that ends with `declined`.
 *
 * Requests can be repeated, and can overtake each other. The barrier runs each operation at most once, skips the void of an
 * authorization that never happened, and rejects an authorization that arrives after its void.
 *
 * Environment: LISTEN, DATABASE_URL, SYNOD_AGENT.
 */

import express, { type NextFunction, type Request, type Response } from 'express';
import { Pool } from 'pg';
import { Synod, SynodError } from 'synod-sdk';
import { middleware } from 'synod-sdk/http';
import { register } from 'synod-sdk/pg';
import { stopTraces, traced } from './traces.ts';

const pool = register(new Pool({ connectionString: process.env.DATABASE_URL }).on('error', console.error));
await pool.query(`
  SELECT pg_advisory_xact_lock(1); -- Another instance may be starting too.
  CREATE TABLE IF NOT EXISTS ledger (
    number BIGSERIAL PRIMARY KEY, payment_id TEXT NOT NULL, reference TEXT NOT NULL, operation TEXT NOT NULL, cents BIGINT NOT NULL);
  CREATE INDEX IF NOT EXISTS ledger_payment_id ON ledger (payment_id);
  CREATE INDEX IF NOT EXISTS ledger_reference ON ledger (reference)`);

const synod = new Synod();
const app = express().use(traced, middleware(), express.json());

class Declined extends Error {}

app.post('/authorize', async ({ body: { id, charge } }, response) => {
  const { reference, card, cents } = charge;
  await synod.barrier({ id, phase: 'try', input: { reference, card, cents } }, async (tx) => {
    if (card.endsWith('declined')) throw new Declined('card declined');
    const sql =
      "INSERT INTO ledger (payment_id, reference, operation, cents) VALUES ($1, $2, 'authorize', $3)";
    await (await tx.enlist(pool)).query(sql, [id, reference, cents]);
  });
  response.end();
});

for (const [operation, phase] of [
  ['capture', 'confirm'],
  ['void', 'cancel'],
] as const) {
  app.post(`/${operation}`, async ({ body: { id } }, response) => {
    // The barrier guarantees that the authorization is the payment's only entry.
    await synod.barrier({ id, phase, input: null }, async (tx) => {
      const sql = `INSERT INTO ledger (payment_id, reference, operation, cents)
                   SELECT payment_id, reference, $2, cents FROM ledger WHERE payment_id = $1`;
      await (await tx.enlist(pool)).query(sql, [id, operation]);
    });
    response.end();
  });
}

app.get('/ledger/:reference', async ({ params }, response) => {
  const { rows } = await pool.query(
    'SELECT operation, cents FROM ledger WHERE reference = $1 ORDER BY number',
    [params.reference],
  );
  response.json(rows.map(({ operation, cents }) => [operation, Number(cents)]));
});

app.use((error: Error, _request: Request, response: Response, next: NextFunction) => {
  if (error instanceof Declined) response.status(402).send(error.message);
  else if (error instanceof SynodError) response.status(error.status).send(error.message);
  else next(error);
});

const { hostname, port } = new URL(`http://${process.env.LISTEN}`);
const server = app.listen(Number(port), hostname);
process.once('SIGTERM', () => server.close(() => Promise.all([pool.end(), stopTraces()])));
