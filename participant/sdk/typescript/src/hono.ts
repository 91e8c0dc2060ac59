/** The integration for Hono, on Node.js. */

import type { Context, MiddlewareHandler } from 'hono';
import {
  concealError,
  contextHeader,
  expectJoin,
  findSynodError,
  type JoinOptions,
  type MiddlewareOptions,
  type Synod,
  type Transaction,
  UsageError,
} from './index.ts';
import * as web from './web.ts';

/** The requests that have passed the middleware. */
const admitted = new WeakSet<Context>();

/**
 * Returns the middleware for the whole application. Install it before the routes. It responds with 400 to a request that
 * carries a transaction, unless its route is listed, and gives Synod's errors their status in place of 500.
 */
export function middleware(options: MiddlewareOptions = {}): MiddlewareHandler {
  const check = web.middleware(options);
  return async (context, next) => {
    const { raw, method, path } = context.req;
    const rejection = check(raw);
    if (rejection) return rejection;
    admitted.add(context);
    const carriesTransaction = raw.headers.has(contextHeader);
    await (carriesTransaction ? expectJoin(`${method} ${path}`, next) : next());
    const error = findSynodError(context.error);
    if (error && context.res.status === 500 && error.status !== 500) {
      // Hono copies the previous response's headers.
      for (const name of ['content-length', 'content-encoding']) context.header(name, undefined);
      context.res = web.problemResponse(carriesTransaction ? error : concealError(context.error));
    }
    return undefined;
  };
}

/**
 * Returns a handler that is part of its caller's transaction. An error, or any status but 2xx, rolls it back. By default,
 * it rejects other requests with 400. Do not expose it to the public.
 */
export function join<C extends Context>(
  synod: Synod,
  handler: (context: C, txn: Transaction) => Response | Promise<Response>,
  options: JoinOptions = {},
): (context: C) => Promise<Response> {
  return async (context) => {
    if (!admitted.has(context)) {
      throw new UsageError(
        "a route joins, but the other routes are unprotected; install `middleware` of 'synod-sdk/hono' before them",
      );
    }
    const rethrow = (error: unknown, headers: Record<string, string>) => {
      for (const [name, value] of Object.entries(headers)) context.res.headers.set(name, value);
      throw error;
    };
    // Hono would ignore the returned response if the handler has set this property.
    context.res = await web.serveRequest(synod, context.req.raw, (txn) => handler(context, txn), rethrow, {
      ...options,
      route: `${context.req.method} ${handler.name || '(unlisted route)'}`,
    });
    return context.res;
  };
}
