/** The interface for server frameworks. */

import { type Agent, timeoutMs } from './agent.ts';
import { ambient } from './ambient.ts';
import {
  afterStep,
  type Failure,
  fromReply,
  isRepeatedByProxies,
  RetryableError,
  SynodError,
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

/** Returns the error with which a middleware rejects a request that has the `contextHeader` if its route does not join. */
export function unjoinedError(route: string): SynodError {
  const error = new UsageError(
    `${route} does not join transactions, but this request carries one; make the route join and list it in ` +
      "Synod's middleware, or call it outside the transaction",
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
    const status = await handler(new Transaction(scope));
    if (status >= 200 && status < 300) return undefined;
    if (!scope.hasEnded) errorStatus = status;
    const asksForRetry = status === 502 || status === 503;
    throw asksForRetry ? new RetryableError(`status ${status}`) : new SynodError(`status ${status}`);
  };
  const failure = await scope.run(work, signal).catch((error: unknown) => ({ error }));
  const reply = await scope
    .end(failure)
    .catch((lost) => Promise.reject(scope.ranStep ? afterStep(lost) : lost));
  const headers = reply.headers ?? {};
  if (!reply.error) return { action: 'respond', headers };

  const rejection = { action: 'reject', error: fromReply(reply as Failure), headers } as const;
  // Frameworks respond with the `status` of an error.
  const status = errorStatus ?? Number(Object(failure?.error).status);
  if (scope.ranStep && isRepeatedByProxies(status)) return rejection;
  if (errorStatus !== undefined && !(failure?.error instanceof UsageError))
    return { action: 'respond', headers };
  // The caller must learn of a conflict, an outage or the deadline, which the agent has recognized.
  const agentKnowsMore = reply.error === 'retry' || reply.reason !== undefined;
  return failure && !agentKnowsMore ? { action: 'throw', error: failure.error, headers } : rejection;
}
