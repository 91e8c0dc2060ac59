/**
 * Two levels of testing for an application. `startTestMode` needs no agent, and keeps existing tests working.
 * `startDevAgent` runs a real cluster and agent, with which `vote` stands for a callee and `callRoute` for an initiator.
 */

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { createInterface } from 'node:readline';
import { AbortedError, contextHeader, outside, Synod, SynodError, UsageError, votesHeader } from './index.ts';
import { standIn } from './stand-in.ts';

export { startTestMode, type TestMode } from './test-mode.ts';

/** Those of `fetch`, or those of Node.js by their lowercase names. */
export type AnyHeaders = Headers | Readonly<Record<string, string | string[] | number | undefined>>;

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
  if (standIn()) {
    throw new UsageError('a test mode is on, so no client would use this agent; stop it first');
  }
  const isTemporary = databases.length === 0;
  if (isTemporary && process.env.DATABASE_URL !== undefined) {
    throw new UsageError(
      'DATABASE_URL is set, so code that has already read it would use that database instead of the temporary one; ' +
        'unset it, or name the database for the tests',
    );
  }
  const databaseArgs = isTemporary ? ['--postgres'] : databases.map((url) => `--database=${url}`);
  const args = ['dev', '--ports=0,0,0', '--listen=127.0.0.1:0', ...databaseArgs];
  const binary = process.env.SYNOD_BINARY?.trim() || 'synod';
  const child = spawn(binary, args, { stdio: ['ignore', 'pipe', 'inherit'] });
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

/**
 * Returns the headers with which a stub's 2xx response votes to commit, given the headers of the request. The result is
 * empty if the request carries no transaction, as in test mode.
 */
export async function vote(headers: AnyHeaders, method = 'POST'): Promise<Record<string, string>> {
  const transaction = headerOf(headers, contextHeader);
  if (transaction === undefined) return {};
  const call = { method, route: 'a stub', headers: { [contextHeader]: transaction } };
  const result = await withClient((synod) => synod.serve(call, async () => 200));
  if (result.action !== 'respond') throw result.error;
  return { ...result.headers };
}

/**
 * Stands for a service that calls a joining route. `send` must add the headers to one request, and read its response.
 * After a 2xx response, the transaction commits, or this throws `AbortedError`. After any other, it aborts without an error.
 */
export async function callRoute<
  Response extends { headers: AnyHeaders } & ({ status: number } | { statusCode: number }),
>(send: (headers: Record<string, string>) => PromiseLike<Response>, method = 'POST'): Promise<Response> {
  let refusal: Response | undefined;
  const exchange = async (headers: Record<string, string>) => {
    const response = await outside(() => send(headers));
    const status = 'status' in response ? response.status : response.statusCode;
    if (status < 200 || status >= 300) refusal = response;
    return { response, status, votes: headerOf(response.headers, votesHeader) };
  };
  try {
    const { value } = await withClient((synod) =>
      synod.transaction((txn) =>
        txn.call(method, 'the route under test', ({ headers }) => exchange({ ...headers })),
      ),
    );
    return value;
  } catch (error) {
    if (refusal && error instanceof AbortedError) return refusal;
    throw error;
  }
}

function withClient<T>(work: (synod: Synod) => Promise<T>): Promise<T> {
  const synod = new Synod();
  return outside(() => work(synod)).finally(() => synod.close());
}

function headerOf(headers: AnyHeaders, name: string): string | undefined {
  const value = typeof headers.get === 'function' ? headers.get(name) : Object(headers)[name];
  return value === undefined || value === null ? undefined : String(value);
}
