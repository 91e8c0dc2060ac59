/** The interface for server frameworks. */

import { STATUS_CODES } from 'node:http';
import { type Agent, timeoutMs } from './agent.ts';
import { ambient } from './ambient.ts';
import {
  afterStep,
  type Failure,
  findSynodError,
  fromReply,
  isRepeatedByProxies,
  RetryableError,
  SynodError,
  statusOf,
  UsageError,
} from './errors.ts';
import { type Opening, ScopeState } from './scope.ts';
import { Transaction } from './transaction.ts';

/** The request header that carries a transaction. Hide it from a handler, which must not pass it on. */
export const contextHeader = 'synod-context-bin';

/** A request to a route that joins. */
export interface IncomingCall {
  readonly method: string;
  /** By their lowercase names. */
  readonly headers: Readonly<Record<string, string | string[] | undefined>>;
  /** Aborts if the caller disconnects. */
  readonly signal?: AbortSignal;
}

/** Runs the route, holds back its response, and returns that response's HTTP status. Only 2xx is a success. */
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

/** Returns a function that tells whether a route, such as `POST /reservations/bolt`, is listed. */
export function joinMatcher({ joins = [] }: MiddlewareOptions): (route: string) => boolean {
  const matchers = joins.map(routeMatcher);
  return (route) => matchers.some((matches) => matches(route));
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
    `${route} does not join transactions, but this request carries one; ${remedy}, or call it outside the transaction`,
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
  try {
    const { traceparent, tracestate, [contextHeader]: transaction } = call.headers;
    const headers = { traceparent, tracestate, [contextHeader]: transaction, ...agent.traceHeaders() };
    const [channel, opening] = await agent.open<Opening>(
      { op: 'join', method: call.method, headers },
      timeoutMs,
    );
    return await runAndVote(new ScopeState(agent, channel, 'callee', opening), handler, call.signal);
  } catch (error) {
    if (error instanceof SynodError) return { action: 'reject', error, headers: {} };
    throw error;
  }
}

async function runAndVote(
  scope: ScopeState,
  handler: CallHandler,
  signal?: AbortSignal,
): Promise<CallResult> {
  /** The status of the held response, if it reports an error. */
  let errorStatus: number | undefined;
  const work = async () => {
    const status = await handler(new Transaction(scope, { gtid: scope.gtid }));
    if (status >= 200 && status < 300) return undefined;
    if (!scope.hasEnded) errorStatus = status;
    throw new SynodError(`status ${status}`);
  };
  const failure = await scope.run(work, signal).catch((error: unknown) => ({ error }));
  const status = errorStatus ?? statusOf(failure?.error);
  const isMistake = failure?.error instanceof UsageError;
  // A handler chooses a status by responding, or by throwing its framework's error.
  const isOwnStatus = errorStatus !== undefined || !findSynodError(failure?.error);
  const asksForRetry = isOwnStatus && !isMistake && (status === 502 || status === 503);
  const reply = await scope
    .end(asksForRetry ? { error: new RetryableError(`status ${status}`) } : failure)
    .catch((lost) => Promise.reject(scope.ranStep ? afterStep(lost) : lost))
    .finally(() => failure && scope.runHooks('rollback'));
  const headers = reply.headers ?? {};
  if (!reply.error) return { action: 'respond', headers };

  const rejection = { action: 'reject', error: fromReply(reply as Failure), headers } as const;
  if (scope.ranStep && isRepeatedByProxies(status)) return rejection;
  if (errorStatus !== undefined && !isMistake) return { action: 'respond', headers };
  // The caller must learn of a conflict, an outage or the deadline, which the agent has recognized.
  const agentKnowsMore = reply.error === 'retry' || reply.reason !== undefined;
  return failure && !agentKnowsMore ? { action: 'throw', error: failure.error, headers } : rejection;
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
