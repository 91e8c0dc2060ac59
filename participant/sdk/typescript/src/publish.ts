/** Publishing is one SQL statement, so it needs no agent and works in any local transaction. */

import { checkUnenlisted, surroundingScope } from './ambient.ts';
import { type Engine, sqliteMessage } from './database.ts';
import { UsageError } from './errors.ts';
import { sendHint } from './hints.ts';
import { enlistedHandles } from './scope.ts';
import { isMock, standIn } from './stand-in.ts';

/**
 * The placeholder for a text in base64. Libraries for MySQL paste values into the SQL, and some escape them with backslashes
 * even under `NO_BACKSLASH_ESCAPES`. Base64 needs no escaping, and they write bytes in hexadecimal.
 */
const mysqlText = 'CONVERT(FROM_BASE64(?) USING utf8mb4)';

export interface PublishManyOptions {
  /** The PostgreSQL schema of Synod's tables, if it is not `synod`. */
  schema?: string;
}

export interface PublishOptions extends PublishManyOptions {
  /** Messages with the same topic and key are delivered in the order of their commits. */
  key?: string;
  headers?: Record<string, string>;
  deliverAt?: Date;
}

/** A message for `publishMany`. Its fields are the arguments of `publish`. */
export interface OutgoingMessage extends Omit<PublishOptions, 'schema'> {
  topic: string;
  body: unknown;
}

/**
 * Publishes any number of messages on `handle`, with one call of `execute` unless there are none, and then wakes the relay.
 * Inside a scope, it rejects unless that is an enlisted handle.
 */
export async function publishWith(
  engine: Engine,
  handle: object,
  messages: readonly OutgoingMessage[],
  options: PublishManyOptions,
  execute: (sql: string, values: (string | Buffer | null)[]) => unknown,
): Promise<void> {
  if (messages.length === 0) return;
  const { sql, values } = statementFor(engine, handle, messages, options);
  await execute(sql, values);
  if (standIn()) return;
  const topics = messages.filter(({ deliverAt }) => !deliverAt).map(({ topic }) => topic);
  sendHint(topics, enlistedHandles.get(handle)?.database);
}

/** Returns the statement that `publishWith` would run for one message. The relay finds that message at its next poll. */
export function publishStatement(
  engine: Engine,
  handle: object,
  topic: string,
  body: unknown,
  options: PublishOptions,
) {
  return statementFor(engine, handle, [{ ...options, topic, body }], options);
}

export function encodeMessage({ topic, body, key, headers }: OutgoingMessage) {
  const isRaw = typeof body === 'string' || body instanceof Uint8Array;
  const type: Record<string, string> = isRaw ? {} : { 'content-type': 'application/json' };
  return {
    topic,
    key: Buffer.from(String(key ?? '')),
    body: Buffer.from(isRaw ? body : JSON.stringify(body)),
    headers: { ...surroundingScope()?.agent.traceHeaders(), ...type, ...headers },
  };
}

function statementFor(
  engine: Engine,
  handle: object,
  messages: readonly OutgoingMessage[],
  { schema = 'synod' }: PublishManyOptions,
): { sql: string; values: (string | Buffer | null)[] } {
  if (!enlistedHandles.has(handle) && !isMock(handle))
    checkUnenlisted('a message was published on a connection that is not enlisted');
  const replacement = standIn()?.record(messages.map(encodeMessage), enlistedHandles.get(handle));
  if (replacement) return { sql: replacement, values: [] };
  if (engine === 'sqlite') throw new UsageError(sqliteMessage);
  const quotedSchema = `"${schema.replaceAll('"', '""')}"`;
  const [first, second] = messages;
  return first && !second
    ? singleStatement(engine, quotedSchema, first)
    : arrayStatement(engine, quotedSchema, messages);
}

function singleStatement(engine: Engine, schema: string, message: OutgoingMessage) {
  const { topic, body, headers } = encodeMessage(message);
  const due = message.deliverAt?.toISOString() ?? null;
  const key = message.key ?? null;
  if (engine === 'mysql') {
    const sql = `CALL synod_publish(${mysqlText}, ?, ${mysqlText}, ${mysqlText}, ?)`;
    const texts = [key === null ? null : toBase64(String(key)), toBase64(JSON.stringify(headers))];
    return { sql, values: [toBase64(topic), body, ...texts, due?.slice(0, -1) ?? null] };
  }
  const sql = `SELECT ${schema}.publish($1::text, $2::bytea, $3::text, $4::text::jsonb, $5::text::timestamptz)::text`;
  return { sql, values: [topic, body, key, JSON.stringify(headers), due] };
}

function arrayStatement(engine: Engine, schema: string, messages: readonly OutgoingMessage[]) {
  const elements = messages.map((message) => {
    const { topic, key, body, headers } = encodeMessage(message);
    return {
      topic,
      body: body.toString('base64'),
      key: key.toString() || undefined,
      headers: Object.keys(headers).length > 0 ? headers : undefined,
      deliver_at: message.deliverAt?.toISOString().replace('T', ' ').replace('Z', '000'),
    };
  });
  const json = JSON.stringify(elements);
  if (engine === 'mysql') return { sql: `CALL synod_publish_many(${mysqlText})`, values: [toBase64(json)] };
  return { sql: `SELECT ${schema}.publish_many($1::text::jsonb)`, values: [json] };
}

function toBase64(text: string): string {
  return Buffer.from(text).toString('base64');
}
