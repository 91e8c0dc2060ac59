/** The consumer of `./tests/compare --messages`; see `tests/benchmarks/src/messages/service.rs`. */

import { text } from 'node:stream/consumers';
import { Pool } from 'pg';
import { type Message, type Scope, Synod } from 'synod-sdk';
import { register } from 'synod-sdk/pg';

// The name makes it a prepared statement, as the other languages' drivers do automatically.
const UPDATE = {
  name: 'update',
  text: 'UPDATE counters SET applied_count = applied_count + 1, number_sum = number_sum + $1 WHERE id = $2',
};
const NUMBER_DIGITS = 10;

const topic = String(process.env.TOPIC);
const concurrency = Number(process.env.WORKERS);
// One connection for each worker, and the one that handlers leave free. They stay open between the rounds.
const pool = register(
  new Pool({ connectionString: process.env.DATABASE_URL, max: concurrency + 1, idleTimeoutMillis: 0 }),
);
const synod = new Synod();

async function apply(messages: Message[], tx: Scope): Promise<void> {
  const client = await tx.enlist(pool);
  for (const { body, key } of messages) {
    await client.query({ ...UPDATE, values: [body.toString('ascii', 0, NUMBER_DIGITS), key.toString()] });
  }
}

if (process.env.HANDLER === 'batch') {
  synod.consumeBatch(topic, apply, { concurrency });
} else {
  synod.consume(topic, (message, tx) => apply([message], tx), { concurrency });
}
await synod.startWorkers();
console.log('ready');
await text(process.stdin);
process.exit();
