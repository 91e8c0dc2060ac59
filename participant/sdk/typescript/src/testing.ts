/** Runs a real cluster and agent for an application's tests. */

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { createInterface } from 'node:readline';
import { SynodError, UsageError } from './index.ts';

export interface DevAgent extends AsyncDisposable {
  readonly address: string;
  /** Finishes all branches, and stops the cluster. */
  stop(): Promise<void>;
}

/**
 * Runs `synod dev` on free ports, and sets `SYNOD_AGENT`. Each database is a URL, or NAME=URL. Without one, it also
 * runs a temporary PostgreSQL server, and sets `DATABASE_URL` until it stops; that variable must be unset. The binary is
 * `SYNOD_BINARY`, or `synod` in the path.
 */
export async function startDevAgent(...databases: string[]): Promise<DevAgent> {
  const isTemporary = databases.length === 0;
  if (isTemporary && process.env.DATABASE_URL !== undefined) {
    throw new UsageError(
      'DATABASE_URL is set, so code that has already read it would use that database instead of the temporary one; ' +
        'unset it, or name the database for the tests',
    );
  }
  const databaseArgs = isTemporary ? ['--postgres'] : databases.map((url) => `--database=${url}`);
  const args = ['dev', '--ports=0,0,0', '--listen=127.0.0.1:0', ...databaseArgs];
  const child = spawn(process.env.SYNOD_BINARY ?? 'synod', args, { stdio: ['ignore', 'pipe', 'inherit'] });
  await once(child, 'spawn').catch((error) => {
    throw new SynodError(`cannot run \`synod dev\`; install it, or set SYNOD_BINARY to its path (${error})`);
  });
  const exited = once(child, 'exit');
  const kill = () => child.kill();
  process.once('exit', kill);
  for await (const line of createInterface(child.stdout)) {
    const databaseUrl = /^export DATABASE_URL=(.*)/.exec(line)?.[1];
    if (databaseUrl) process.env.DATABASE_URL = databaseUrl;
    const address = /^export SYNOD_AGENT=(.*)/.exec(line)?.[1];
    if (!address) continue;
    child.stdout.resume();
    process.env.SYNOD_AGENT = address;
    const stop = async () => {
      process.off('exit', kill);
      if (isTemporary) delete process.env.DATABASE_URL;
      kill();
      await exited;
    };
    return { address, stop, [Symbol.asyncDispose]: stop };
  }
  throw new SynodError('`synod dev` exited; its error is on stderr');
}
