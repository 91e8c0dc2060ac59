/** Synod's errors name hosts, tables and other transactions. A request without a transaction may come from anybody. */

import { randomBytes } from 'node:crypto';
import { findSynodError, SynodError } from './errors.ts';

type Log = (error: unknown) => void;

/** A middleware has no client, so it uses the `onError` of the latest client that was given one. */
let defaultLog: Log = (error) => console.error('synod:', error);

const concealed = new WeakSet<SynodError>();

export function setDefaultLog(log: Log): void {
  defaultLog = log;
}

/**
 * For a server framework's integration: returns what to report to a request that has carried no transaction, given one of
 * Synod's errors or an error that wraps one. The result has the same status, and only a reference as its message. The
 * error is logged with that reference.
 */
export function concealError(error: unknown, log: Log = defaultLog): SynodError {
  const cause = findSynodError(error);
  if (cause && concealed.has(cause)) return cause;
  const message = `the request failed; reference ${randomBytes(8).toString('hex')}`;
  log(new SynodError(`${message}: ${error}`, { cause: error }));
  const result = Object.assign(new SynodError(message), { status: cause?.status ?? 500 });
  concealed.add(result);
  return result;
}
