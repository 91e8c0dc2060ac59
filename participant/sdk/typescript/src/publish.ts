/** Publishing is one SQL statement, so it needs no agent and works in any local transaction. */

import { storage } from './scope.ts';

export interface PublishOptions {
  /** Messages with the same topic and key are delivered in the order of their commits. */
  key?: string;
  headers?: Record<string, string>;
  deliverAt?: Date;
  /** The PostgreSQL schema of Synod's tables, if it is not `synod`. */
  schema?: string;
}

export function publishStatement(
  engine: 'postgres' | 'mysql',
  topic: string,
  body: unknown,
  options: PublishOptions,
) {
  const isRaw = typeof body === 'string' || body instanceof Uint8Array;
  const type = isRaw ? {} : { 'content-type': 'application/json' };
  const headers = JSON.stringify({
    ...storage.getStore()?.agent.traceHeaders(),
    ...type,
    ...options.headers,
  });
  const [bytes, due] = [
    Buffer.from(isRaw ? body : JSON.stringify(body)),
    options.deliverAt?.toISOString() ?? null,
  ];
  const values = [topic, bytes, options.key ?? null, headers];
  if (engine === 'mysql') {
    return { sql: 'CALL synod_publish(?, ?, ?, ?, ?)', values: [...values, due?.slice(0, -1) ?? null] };
  }
  const schema = `"${(options.schema ?? 'synod').replaceAll('"', '""')}"`;
  const sql = `SELECT ${schema}.publish($1::text, $2::bytea, $3::text, $4::text::jsonb, $5::text::timestamptz)::text`;
  return { sql, values: [...values, due] };
}
