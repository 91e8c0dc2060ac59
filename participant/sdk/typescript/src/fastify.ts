/** The integration for Fastify. */

import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify';
import { carriesTransaction, serveHttp } from './http.ts';
import {
  concealError,
  contextHeader,
  findSynodError,
  inheritStatus,
  type JoinOptions,
  type Synod,
  type Transaction,
  UsageError,
  unjoinedError,
} from './index.ts';

/** Marks a route's `config`. */
const joins = Symbol('joins');
const joiningHandlers = new WeakSet<object>();
const transactions = new WeakMap<FastifyRequest, Transaction>();
/** The errors whose messages must not reach these requests. */
const internalErrors = new WeakMap<FastifyRequest, Error>();

/**
 * Makes the application respond with 400 to a request that carries a transaction, unless its route joins. Call it with the
 * root instance, before the routes are added.
 */
export function install(app: Pick<FastifyInstance, 'addHook' | 'version'>): void {
  if (!app.version.startsWith('5.')) {
    throw new UsageError(`Fastify ${app.version} is not supported; use Fastify 5`);
  }
  app.addHook('onRoute', (route) => {
    if (joiningHandlers.has(route.handler)) route.config = { ...route.config, [joins]: true };
  });
  app.addHook('onRequest', async ({ headers, method, routeOptions, is404 }) => {
    if (headers[contextHeader] === undefined || joins in routeOptions.config) return;
    const route = is404 ? 'an unknown route' : `${method} ${routeOptions.url}`;
    throw unjoinedError(route, 'wrap its handler in `join`, after `install`');
  });
  app.addHook('onError', async (request, _reply, error) => {
    // An error that was sent, or that the serializer has thrown, must abort even if the error handler responds with 200.
    transactions.get(request)?.fail(error);
    transactions.get(request)?.setRollbackOnly();
    if (findSynodError(error) && !carriesTransaction(request.raw)) internalErrors.set(request, error);
    inheritStatus(error);
  });
  // The hook above cannot replace the error, whose message Fastify's default error handler sends.
  app.addHook('onSend', (request, _reply, payload, done) => {
    const error = internalErrors.get(request);
    const field = error && `"message":${JSON.stringify(error.message)}`;
    if (!field || typeof payload !== 'string' || !payload.includes(field)) return done(null, payload);
    done(null, payload.replace(field, `"message":"${concealError(error).message}"`));
  });
}

/**
 * Returns a handler that is part of its caller's transaction, as are its serializer and its `onSend` hooks. An error, or any
 * status but 2xx, rolls it back. By default, it rejects other requests with 400. Do not expose it to the public.
 */
export function join<Request extends FastifyRequest, Reply extends FastifyReply>(
  synod: Synod,
  handler: (this: FastifyInstance, request: Request, reply: Reply, txn: Transaction) => unknown,
  options: JoinOptions = {},
): (request: Request, reply: Reply) => Promise<void> {
  const joining = async (request: Request, reply: Reply) => {
    if (!(joins in request.routeOptions.config)) {
      throw new UsageError(
        "a route joins, but the other routes are unprotected; call `install` of 'synod-sdk/fastify' before adding them",
      );
    }
    const respond = (txn: Transaction) => {
      transactions.set(request, txn);
      // A handler that returns the reply would wait for the response, which is held until it has returned.
      Reflect.set(reply, 'then', undefined);
      const sending = sendResult(reply, () => handler.call(request.server, request, reply, txn));
      return sending.finally(() => Reflect.deleteProperty(reply, 'then'));
    };
    const route = `${request.method} ${request.routeOptions.url}`;
    await serveHttp(synod, request.raw, reply.raw, respond, { ...options, route });
  };
  joiningHandlers.add(joining);
  return joining;
}

/** Sends what a handler returns, as Fastify does, except that silence is no success. */
async function sendResult(reply: FastifyReply, handler: () => unknown): Promise<void> {
  let hasSent = false;
  const send = reply.send.bind(reply);
  reply.send = (payload) => {
    hasSent = true;
    return send(payload);
  };

  const returned = handler();
  const payload = await returned;
  const sendsLater = returned === undefined || payload === reply;
  if (hasSent || reply.sent || sendsLater) return;
  if (payload === undefined && reply.statusCode === 200) {
    throw new UsageError('a handler that joins has not responded; return a payload, or call `reply.send`');
  }
  reply.send(payload);
}
