/** The integration for handlers that take a `Request` and return a `Response`, such as those of Next.js. */

import {
  concealError,
  contextHeader,
  deferAfterCallbacks,
  findSynodError,
  type JoinOptions,
  joinMatcher,
  type MiddlewareOptions,
  nextRoute,
  problemDetail,
  type Synod,
  SynodError,
  type Transaction,
  UsageError,
  unjoinedError,
} from './index.ts';

type Responding = Response | Promise<Response>;

/** The patterns that the middleware has found in its list. */
const patterns = new WeakMap<Request, string | undefined>();

/**
 * Returns the check that precedes all routes; in Next.js, export it from `proxy.ts`. The check returns a response with 400
 * for a request that carries a transaction, unless its route is listed.
 */
export function middleware(options: MiddlewareOptions = {}): (request: Request) => Response | undefined {
  const findPattern = joinMatcher(options);
  return (request) => {
    const route = `${request.method} ${new URL(request.url).pathname}`;
    const pattern = findPattern(route);
    patterns.set(request, pattern);
    const isUnjoined = request.headers.has(contextHeader) && !pattern;
    return isUnjoined ? problemResponse(unjoinedError(route)) : undefined;
  };
}

/**
 * Returns a handler that is part of its caller's transaction. Any status but 2xx rolls it back, as does an error, for
 * which it responds with 500. By default, it rejects other requests with 400. Do not expose it to the public.
 *
 * In Next.js, a callback that it passes to `after` runs only if the transaction commits.
 */
export function join<Req extends Request, Rest extends unknown[]>(
  synod: Synod,
  handler: (request: Req, txn: Transaction, ...rest: Rest) => Responding,
  options: JoinOptions = {},
): (request: Req, ...rest: Rest) => Promise<Response> {
  return async (request, ...rest) => {
    const isPublic = !request.headers.has(contextHeader);
    // The framework's own response to an error would lack the vote.
    const onError = (error: unknown, headers: Record<string, string>) => {
      if (isPublic)
        return problemResponse(
          concealError(error, (logged) => synod.onError(logged)),
          headers,
        );
      synod.onError(error);
      return problemResponse(findSynodError(error) ?? new SynodError('the handler failed'), headers);
    };
    deferAfterCallbacks();
    const route = `${request.method} ${nextRoute() ?? (handler.name || '(unlisted route)')}`;
    return serveRequest(synod, request, (txn) => handler(request, txn, ...rest), onError, {
      ...options,
      route,
    });
  };
}

/**
 * Returns a handler that responds to Synod's errors with their status, and with a reference that is logged with the error.
 * Next.js has no hook that could do so for all routes. A callback that one of the handler's transactions passes to `after`
 * runs only if that transaction commits.
 */
export function withErrorStatus<Args extends unknown[]>(
  handler: (...args: Args) => Responding,
): (...args: Args) => Promise<Response> {
  return async (...args) => {
    try {
      deferAfterCallbacks();
      return await handler(...args);
    } catch (error) {
      if (findSynodError(error)) return problemResponse(concealError(error));
      throw error;
    }
  };
}

/**
 * For a framework's integration: runs `handler` in its caller's transaction, reads its whole response, and votes. `onError`
 * gets the handler's error, and the headers that the response to it must have.
 */
export async function serveRequest(
  synod: Synod,
  request: Request,
  handler: (txn: Transaction) => Responding,
  onError: (error: unknown, headers: Record<string, string>) => Response,
  options: JoinOptions & { route?: string } = {},
): Promise<Response> {
  const call = {
    ...options,
    route: patterns.get(request) ?? options.route,
    method: request.method,
    headers: Object.fromEntries(request.headers),
    signal: request.signal,
  };
  request.headers.delete(contextHeader);
  let held!: Response;
  const result = await synod.serve(call, async (txn) => {
    const response = await handler(txn);
    if (!response) throw new UsageError('a handler that joins must return a Response');
    // The code that produces a streamed body can still write, or fail.
    const body = response.body && (await response.arrayBuffer());
    const { status, statusText } = response;
    held = new Response(body, { status, statusText, headers: new Headers(response.headers) });
    return status;
  });
  switch (result.action) {
    case 'respond':
      for (const [name, value] of Object.entries(result.headers)) held.headers.set(name, value);
      return held;
    case 'reject':
      return problemResponse(result.error, result.headers);
    case 'throw':
      return onError(result.error, result.headers);
  }
}

/** Returns a response with the error's status and message. */
export function problemResponse(error: SynodError, headers: Record<string, string> = {}): Response {
  return new Response(problemDetail(error), {
    status: error.status,
    headers: { ...headers, 'content-type': 'application/problem+json' },
  });
}
