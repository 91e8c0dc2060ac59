/** `npm test [FILE...]`: starts the servers that all test files share, and runs those files one after the other. */

import { spawn } from 'node:child_process';
import { randomBytes } from 'node:crypto';
import { once } from 'node:events';
import { resolve } from 'node:path';
import mysql from 'mysql2/promise';
import { RetryableError, Synod } from 'synod-sdk';
import { startDevAgent } from 'synod-sdk/testing';

const startupTimeoutMs = 120_000;
const cleanups: (() => Promise<unknown>)[] = [];

/** Returns the agent's address once it has reached its coordinator. */
async function startAgent(...databases: string[]): Promise<string> {
  const { address, stop } = await startDevAgent(...databases);
  cleanups.push(stop);
  const endsAt = performance.now() + startupTimeoutMs;
  for (;;) {
    try {
      await new Synod({ address }).transaction(() => {});
      return address;
    } catch (error) {
      if (!(error instanceof RetryableError) || performance.now() > endsAt) throw error;
    }
  }
}

async function createMysqlDatabase(serverUrl: string): Promise<string> {
  const name = `synod_test_${randomBytes(8).toString('hex')}`;
  const server = mysql.createPool(serverUrl);
  cleanups.push(() => server.end());
  await server.query(`CREATE DATABASE ${name}`);
  cleanups.push(() => server.query(`DROP DATABASE ${name}`));
  return Object.assign(new URL(serverUrl), { pathname: name }).href;
}

// Some tests queue dozens of transactions for a small pool, which can take longer than the default of 5 s.
process.env.SYNOD_LOCK_TIMEOUT_MS = '120000';

try {
  // Some tests run it in another directory.
  if (process.env.SYNOD_BINARY?.includes('/')) process.env.SYNOD_BINARY = resolve(process.env.SYNOD_BINARY);
  // The tests must never reach the contributor's own database.
  delete process.env.DATABASE_URL;
  if (process.env.MYSQL_URL) {
    process.env.MYSQL_URL = await createMysqlDatabase(process.env.MYSQL_URL);
    process.env.TEST_MYSQL_AGENT = await startAgent(`shop=${process.env.MYSQL_URL}`);
  }
  // This one is started last, so that `SYNOD_AGENT` names it.
  process.env.TEST_POSTGRES_AGENT = await startAgent();
  const files = process.argv.length > 2 ? process.argv.slice(2) : ['test/*.test.ts'];
  const args = ['--test', '--test-concurrency=1', '--test-reporter=spec', ...files];
  const [code] = await once(spawn(process.execPath, args, { stdio: 'inherit' }), 'exit');
  process.exitCode = code ?? 1;
} finally {
  for (const cleanup of cleanups.reverse()) await cleanup();
}
