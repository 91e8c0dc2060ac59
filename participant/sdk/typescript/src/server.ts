/** The interface for server frameworks. */

import { STATUS_CODES } from 'node:http';
import { type Agent, outageLimitMs, repeat, timeoutMs } from './agent.ts';
import { ambient, withoutScope } from './ambient.ts';
import { knowsCause, replacesResponse } from './ending.ts';
import {
  afterStep,
  type Failure,
  findSynodError,
  fromReply,
  RetryableError,
  SynodError,
  statusOf,
  UsageError,
} from './errors.ts';
import { settleHooks } from './hooks.ts';
import { commit } from './initiator.ts';
import { LazyChannel } from './lazy-channel.ts';
import { checkNoLocalTransaction } from './local-transactions.ts';
import { concealError } from './public-errors.ts';
import { type Ending, type Opening, ScopeState, type Thrown } from './scope.ts';
import { standIn } from './stand-in.ts';
import { type Progress, Transaction } from './transaction.ts';

/** The request header that carries a transaction. Hide it from a handler, which must not pass it on. */
export const contextHeader = 'synod-context-bin';

export interface JoinOptions {
  /**
   * - `'required'`, the default: a request without a transaction gets the status 400.
   * - `'optional'`: a request without a transaction runs in a new one, which commits before the response.
   * - `'read_only'`: serves both kinds of request, and cannot write. It fails with `OverlapError` if it could miss the
   *   transaction's writes.
   */
  readonly mode?: 'required' | 'optional' | 'read_only';
  /** With `'read_only'`: the route accepts data without this transaction's writes. */
  readonly staleReads?: boolean;
}

/** A request to a route that joins. */
export interface IncomingCall extends JoinOptions {
  readonly method: string;
  /** Names the route in timelines, such as `POST /stock/:sku`. It is a pattern or a name, and never the request's own path. */
  readonly route?: string;
  /** By their lowercase names. */
  readonly headers: Readonly<Record<string, string | string[] | undefined>>;
  /** Aborts if the caller disconnects. */
  readonly signal?: AbortSignal;
}

/** Runs the route, holds back its response, and returns that response's HTTP status. A callee succeeds only with 2xx. */
export type CallHandler = (txn: Transaction) => Promise<number>;

/** How to respond to a call. The response gets these `headers` in every case. */
export type CallResult = CallAction & { readonly headers: Readonly<Record<string, string>> };

type CallAction =
  /** Send the response that was held back. */
  | { readonly action: 'respond' }
  /** Report this error in its place, with the error's `status`. */
  | { readonly action: 'reject'; readonly error: SynodError }
  /** Pass the handler's error to the framework. */
  | { readonly action: 'throw'; readonly error: unknown };

/** For a middleware that cannot see which routes join. */
export interface MiddlewareOptions {
  /** The routes that join, such as `POST /reservations/:item`, with their whole paths. `:name` matches one segment. */
  joins?: readonly string[];
}

/** Returns a function that finds the listed pattern for a request, such as `POST /reservations/bolt`, if there is one. */
export function joinMatcher({ joins = [] }: MiddlewareOptions): (route: string) => string | undefined {
  const matchers = joins.map(routeMatcher);
  return (route) => joins[matchers.findIndex((matches) => matches(route))];
}

/** Returns the body of a response with the type `application/problem+json` (RFC 9457). */
export function problemDetail({ status, message }: SynodError): string {
  return JSON.stringify({ title: STATUS_CODES[status], status, detail: message });
}

/** Returns the error with which a middleware rejects a request that has the `contextHeader` if its route does not join. */
export function unjoinedError(
  route: string,
  remedy = "make the route join and list it in Synod's middleware",
): SynodError {
  const error = new UsageError(
    `${route} does not join transactions, but this request carries one; ${remedy}, or call it outside the transaction; see ` +
      'https://synod.example/blob/main/coordinator/docs/develop/typescript/mistakes.md#not-listing-a-route-that-joins',
  );
  error.status = 400;
  return error;
}

/** Continues with a request whose route is expected to join. Until `Synod.serve` is called, registered pools reject it. */
export function expectJoin<T>(route: string, next: () => T): T {
  return ambient.run({ kind: 'request', route, hasJoined: false }, next);
}

export async function serve(agent: Agent, call: IncomingCall, handler: CallHandler): Promise<CallResult> {
  const context = ambient.getStore();
  if (context?.kind === 'request') context.hasJoined = true;
  const progress: Progress = { gtid: '' };
  let scope: ScopeState | undefined;
  const isPublic = call.headers[contextHeader] === undefined;
  const reportable = (error: SynodError) => (isPublic ? concealError(error, agent.onError) : error);
  try {
    scope = await openScope(agent, call);
    progress.gtid = scope.gtid;
    const result = await runRoute(scope, progress, handler, call);
    return result.action === 'reject' ? { ...result, error: reportable(result.error) } : result;
  } catch (error) {
    if (!(error instanceof SynodError)) throw error;
    if (scope?.ranStep) afterStep(error);
    // The status 400 tells a caller that it has forgotten its transaction, and reveals nothing else.
    const lacksTransaction = !scope && error.status === 400;
    return { action: 'reject', error: lacksTransaction ? error : reportable(error), headers: {} };
  } finally {
    if (scope?.kind === 'initiator') progress.outcome ??= 'aborted';
  }
}

async function openScope(agent: Agent, call: IncomingCall): Promise<ScopeState> {
  const { method, route, mode = 'required', staleReads } = call;
  if (staleReads && mode !== 'read_only') {
    throw new UsageError(`\`staleReads\` needs the mode 'read_only', not '${mode}'`);
  }
  checkNoLocalTransaction();
  const { traceparent, tracestate, [contextHeader]: transaction } = call.headers;
  const headers = { traceparent, tracestate, [contextHeader]: transaction, ...agent.traceHeaders() };
  const fields = { headers, route, mode, stale_reads: staleReads };
  if (transaction === undefined && mode === 'read_only' && standIn() === undefined) {
    const lazy = new LazyChannel(agent, fields, call.signal);
    const scope = new ScopeState(agent, lazy, 'initiator', lazy.opening);
    scope.isReadOnly = true;
    return scope;
  }
  const begins = transaction === undefined && (mode !== 'required' || standIn() !== undefined);
  const [channel, opening] = begins
    ? await repeat(
        () => agent.open<Opening>({ op: 'begin', ...fields }, timeoutMs),
        outageLimitMs,
        call.signal,
      )
    : await agent.open<Opening>({ op: 'join', method, ...fields }, timeoutMs);
  const scope = new ScopeState(agent, channel, begins ? 'initiator' : 'callee', opening);
  scope.isReadOnly = mode === 'read_only';
  return scope;
}

/** Runs the handler, and then votes, or commits the transaction that the route has begun. */
async function runRoute(
  scope: ScopeState,
  progress: Progress,
  handler: CallHandler,
  { mode = 'required', signal }: IncomingCall,
): Promise<CallResult> {
  // In test mode, a route that requires a transaction begins one too.
  const hasCaller = scope.kind === 'callee' || mode === 'required';
  /** The status of the held response, if it reports an error or the handler is rollback-only. */
  let refusalStatus: number | undefined;
  const work = async () => {
    const status = await handler(new Transaction(scope, progress));
    // A browser takes the redirect after its POST for a success, but a transaction's caller does not.
    const isSuccess = status >= 200 && status < (hasCaller ? 300 : 400);
    const isRefusal = !isSuccess || scope.isRollbackOnly;
    if (isRefusal && !scope.hasEnded) refusalStatus = status;
    if (!isSuccess) throw new SynodError(`status ${status}`);
    return undefined;
  };
  const failure = await scope.run(work, signal).catch((error: unknown) => ({ error }));
  if (!failure && scope.kind === 'initiator') {
    await commitOwnTransaction(scope, progress);
    return { action: 'respond', headers: {} };
  }

  const status = refusalStatus ?? statusOf(failure?.error);
  const isMistake = failure?.error instanceof UsageError;
  // A handler chooses a status by responding, or by throwing its framework's error.
  const isOwnStatus = refusalStatus !== undefined || !findSynodError(failure?.error);
  const asksForRetry = isOwnStatus && !isMistake && (status === 502 || status === 503);
  const reply = await end(scope, asksForRetry ? { error: new RetryableError(`status ${status}`) } : failure);
  const headers = reply.headers ?? {};
  if (!reply.error) return { action: 'respond', headers };

  const rejection = {
    action: 'reject',
    error: fromReply(reply as Failure, failure?.error),
    headers,
  } as const;
  if (!failure || replacesResponse(reply, status)) return rejection;
  if (refusalStatus !== undefined && !isMistake) return { action: 'respond', headers };
  const isClientError = isOwnStatus && status < 500;
  return isClientError || !knowsCause(reply) ? { action: 'throw', error: failure.error, headers } : rejection;
}

async function commitOwnTransaction(scope: ScopeState, progress: Progress): Promise<void> {
  try {
    await commit(scope, progress);
  } catch (error) {
    if (progress.outcome === undefined) await scope.runHooks('rollback');
    throw error;
  }
  await withoutScope(() => scope.runHooks('commit'));
}

/** Sends `end`, and begins to wait for the outcome if the scope has hooks. */
async function end(scope: ScopeState, failure: Thrown | undefined): Promise<Ending & Partial<Failure>> {
  let vote: Ending | undefined;
  try {
    const reply = await scope.end(failure);
    if (!reply.error) vote = reply;
    return reply;
  } finally {
    void withoutScope(() => settleHooks(scope, vote));
    if (failure) await scope.runHooks('rollback');
  }
}

function routeMatcher(pattern: string): (route: string) => boolean {
  if (!/^[A-Z]+ \/[^\s*{}()?]*$/.test(pattern)) {
    throw new UsageError(`'${pattern}' is not a route like 'POST /reservations/:item'`);
  }
  const segments = (route: string) => route.replace(/\/$/, '').split('/');
  const expected = segments(pattern);
  return (route) => {
    const actual = segments(route);
    const isMatch = (segment: string, index: number) => segment.startsWith(':') || segment === actual[index];
    return actual.length === expected.length && expected.every(isMatch);
  };
}
