/** The servers that `run.ts` has started, and a proxy for their agents. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { type AddressInfo, connect, createServer, type Socket } from 'node:net';
import { createInterface } from 'node:readline';
import { type TestContext, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import mysql2 from 'mysql2/promise';
import pg from 'pg';
import { type CallResult, type IncomingCall, outside, Synod, type Transaction, votesHeader } from 'synod-sdk';

export interface TestDatabase {
  url: string;
  /** The address of its agent. */
  agent: string;
  /** A client of that agent. */
  synod: Synod;
  /** For `register`. */
  options: { database?: string };
  /** Defines a test that needs this database, and reports it as skipped if there is none. */
  test(name: string, run: (t: TestContext) => unknown): void;
  /** Waits until the agent has committed or rolled back every prepared branch. */
  waitForPhaseTwo(): Promise<void>;
}

const { DATABASE_URL = '', MYSQL_URL, TEST_POSTGRES_AGENT, TEST_MYSQL_AGENT = '' } = process.env;
assert.ok(
  TEST_POSTGRES_AGENT,
  'run the tests with `npm test`, or one file with `npm test test/NAME.test.ts`',
);

/** Makes a test that hangs fail. */
const timeout = 180_000;

export const postgres: TestDatabase = {
  url: DATABASE_URL,
  agent: TEST_POSTGRES_AGENT,
  synod: new Synod({ address: TEST_POSTGRES_AGENT }),
  options: {},
  test: (name, run) => void test(name, { timeout }, async (t) => void (await run(t))),
  async waitForPhaseTwo() {
    const pool = new pg.Pool({ connectionString: postgres.url });
    while ((await pool.query('SELECT FROM pg_prepared_xacts')).rowCount) await sleep(20);
    await pool.end();
  },
};

const skip = !MYSQL_URL && 'set MYSQL_URL to test with MySQL or MariaDB';

export const mysqlOrMariadb: TestDatabase = {
  // A pool connects only when a test uses it.
  url: MYSQL_URL || 'mysql://unused.invalid/',
  agent: TEST_MYSQL_AGENT,
  synod: new Synod({ address: TEST_MYSQL_AGENT }),
  options: { database: 'shop' },
  test: (name, run) => void test(name, { timeout, skip }, async (t) => void (await run(t))),
  async waitForPhaseTwo() {
    const pool = mysql2.createPool(mysqlOrMariadb.url);
    while ((await pool.query<[]>('XA RECOVER'))[0].length > 0) await sleep(20);
    await pool.end();
  },
};

export interface Queryable {
  query(sql: string): Promise<unknown>;
}

/** Creates the table `numbers`, or empties it. */
export async function resetNumbers(db: Queryable): Promise<void> {
  await db.query('CREATE TABLE IF NOT EXISTS numbers (n INT PRIMARY KEY)');
  await db.query('DELETE FROM numbers');
}

/** Runs `work` as a callee of `txn`, without a server. */
export function callInProcess(
  txn: Transaction,
  synod: Synod,
  work: (txn: Transaction) => unknown,
  options: Partial<IncomingCall> = {},
): Promise<CallResult> {
  const handler = async (own: Transaction) => {
    await work(own);
    return 200;
  };
  return txn.call('POST', 'http://callee/', async ({ headers }) => {
    const response = await outside(() => synod.serve({ ...options, method: 'POST', headers }, handler));
    const status = response.action === 'respond' ? 200 : (Object(response.error).status ?? 500);
    return { response, status, votes: response.headers[votesHeader] };
  });
}

export async function waitUntil(condition: () => unknown): Promise<void> {
  const endsAt = performance.now() + 60_000;
  while (!(await condition())) {
    assert.ok(performance.now() < endsAt, `timed out waiting for ${condition}`);
    await sleep(20);
  }
}

/** May change or delay a request or a reply. If it throws, the proxy disconnects instead of passing that on. */
type Interceptor = (message: Record<string, unknown>) => unknown;

/** Relays a client's connections to an agent. Each interceptor applies once, to the next request with its `op`. */
export async function startProxy(t: TestContext, agent: string) {
  const { hostname, port, username } = new URL(agent);
  const ops: string[] = [];
  const onRequest = new Map<string, Interceptor>();
  const onReply = new Map<string, Interceptor>();

  const forward = async (interceptors: Map<string, Interceptor>, op: string, line: string, to: Socket) => {
    const message = JSON.parse(line);
    const intercept = interceptors.get(op);
    interceptors.delete(op);
    await intercept?.(message);
    to.write(`${JSON.stringify(message)}\n`);
  };
  const server = createServer((application) => {
    const upstream = connect(Number(port), hostname);
    const disconnect = () => {
      application.destroy();
      upstream.destroy();
    };
    const lines = (socket: Socket) =>
      createInterface(socket.on('error', disconnect)).on('error', disconnect).on('close', disconnect);
    let op = '';
    lines(application).on('line', (line) => {
      op = JSON.parse(line).op;
      ops.push(op);
      forward(onRequest, op, line, upstream).catch(disconnect);
    });
    lines(upstream).on('line', (line) => forward(onReply, op, line, application).catch(disconnect));
  }).listen(0, '127.0.0.1');
  await once(server, 'listening');
  const address = `tcp://${username}@127.0.0.1:${(server.address() as AddressInfo).port}`;
  const synod = new Synod({ address });
  t.after(async () => {
    await synod.close();
    server.close();
  });
  return { synod, address, ops, onRequest, onReply };
}
