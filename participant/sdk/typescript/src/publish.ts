/** Publishing is one SQL statement, so it needs no agent and works in any local transaction. */

import { checkUnenlisted, surroundingScope } from './ambient.ts';
import { type Engine, sqliteMessage } from './database.ts';
import { UsageError } from './errors.ts';
import { enlistedHandles } from './scope.ts';
import { isMock, standIn } from './stand-in.ts';

export interface PublishOptions {
  /** Messages with the same topic and key are delivered in the order of their commits. */
  key?: string;
  headers?: Record<string, string>;
  deliverAt?: Date;
  /** The PostgreSQL schema of Synod's tables, if it is not `synod`. */
  schema?: string;
}

/** Returns the statement that publishes on `handle`. Inside a scope, it throws unless that is an enlisted handle. */
export function publishStatement(
  engine: Engine,
  handle: object,
  topic: string,
  body: unknown,
  options: PublishOptions,
) {
  if (!enlistedHandles.has(handle) && !isMock(handle))
    checkUnenlisted('a message was published on a connection that is not enlisted');
  const message = encodeMessage(topic, body, options);
  const replacement = standIn()?.record(message, enlistedHandles.get(handle));
  if (replacement) return { sql: replacement, values: [] };
  if (engine === 'sqlite') throw new UsageError(sqliteMessage);
  const due = options.deliverAt?.toISOString() ?? null;
  const values = [topic, message.body, options.key ?? null, JSON.stringify(message.headers)];
  if (engine === 'mysql') {
    return { sql: 'CALL synod_publish(?, ?, ?, ?, ?)', values: [...values, due?.slice(0, -1) ?? null] };
  }
  const schema = `"${(options.schema ?? 'synod').replaceAll('"', '""')}"`;
  const sql = `SELECT ${schema}.publish($1::text, $2::bytea, $3::text, $4::text::jsonb, $5::text::timestamptz)::text`;
  return { sql, values: [...values, due] };
}

export function encodeMessage(topic: string, body: unknown, options: PublishOptions) {
  const isRaw = typeof body === 'string' || body instanceof Uint8Array;
  const type: Record<string, string> = isRaw ? {} : { 'content-type': 'application/json' };
  const headers = { ...surroundingScope()?.agent.traceHeaders(), ...type, ...options.headers };
  return {
    topic,
    key: Buffer.from(String(options.key ?? '')),
    body: Buffer.from(isRaw ? body : JSON.stringify(body)),
    headers,
  };
}
