/** The integration for `node:http`, and so for Express. */

import { AsyncResource } from 'node:async_hooks';
import { type IncomingMessage, type ServerResponse, STATUS_CODES } from 'node:http';
import {
  AbortedError,
  concealError,
  contextHeader,
  expectJoin,
  findSynodError,
  inheritStatus,
  type JoinOptions,
  joinMatcher,
  type MiddlewareOptions,
  problemDetail,
  type Synod,
  SynodError,
  type Transaction,
  UsageError,
  unjoinedError,
} from './index.ts';

/** The requests that have passed the middleware, with their patterns in its list. */
const admitted = new WeakMap<IncomingMessage, string | undefined>();

/** The requests whose `contextHeader` has been removed. */
const hiddenTransactions = new WeakSet<IncomingMessage>();

/**
 * Returns the middleware for the whole application. Install it before the routes. It responds with 400 to a request that
 * carries a transaction, unless its route is listed.
 */
export function middleware(options: MiddlewareOptions = {}) {
  const findPattern = joinMatcher(options);
  return (
    request: IncomingMessage & { originalUrl?: string },
    response: ServerResponse,
    next: () => void,
  ): void => {
    addErrorHandler(Object(request).app);
    const route = `${request.method} ${pathOf(request)}`;
    const pattern = findPattern(route);
    admitted.set(request, pattern);
    if (request.headers[contextHeader] === undefined) {
      next();
    } else if (pattern) {
      expectJoin(route, () => {
        bindBodyEvents(request);
        next();
      });
    } else {
      sendProblem(response, unjoinedError(route));
    }
  };
}

function pathOf(request: IncomingMessage & { originalUrl?: string }): string | undefined {
  return (request.originalUrl ?? request.url ?? '').split('?')[0];
}

/** Express records a route's pattern relative to its router, and only the request's own path up to that router. */
function routeOf(request: IncomingMessage, handlerName: string): string {
  const path = Object(request).route?.path;
  const name = typeof path === 'string' ? path : handlerName || '(unlisted route)';
  return admitted.get(request) ?? `${request.method} ${name}`;
}

/** For a framework's integration: whether the request has come with a transaction, even if `serveHttp` has hidden that. */
export function carriesTransaction(request: IncomingMessage): boolean {
  return request.headers[contextHeader] !== undefined || hiddenTransactions.has(request);
}

const appsWithErrorHandler = new WeakSet<object>();

/** In Express, an error handler must follow the routes, so it is added with the first request. */
function addErrorHandler(app: { use?(handler: unknown): unknown } | undefined): void {
  if (!app?.use || appsWithErrorHandler.has(app)) return;
  appsWithErrorHandler.add(app);
  app.use((error: unknown, request: IncomingMessage, _response: unknown, next: (error: unknown) => void) => {
    const isInternal = findSynodError(error) && !carriesTransaction(request);
    next(isInternal ? concealError(error) : inheritStatus(error));
  });
}

/**
 * Returns a handler that is part of its caller's transaction. Any status but 2xx rolls it back. The response is held
 * until the handler has returned and voted, so the handler must not wait for it to be sent.
 *
 * By default, it rejects other requests with 400. Do not expose it to the public.
 */
export function join<Req extends IncomingMessage, Res extends ServerResponse>(
  synod: Synod,
  handler: (request: Req, response: Res, txn: Transaction) => unknown,
  options: JoinOptions = {},
): (request: Req, response: Res, next?: (error?: unknown) => void) => void {
  const respond = async (request: Req, response: Res) => {
    if (!admitted.has(request)) {
      throw new UsageError(
        "a route joins, but the other routes are unprotected; install `middleware` of 'synod-sdk/http' before them",
      );
    }
    const route = routeOf(request, handler.name);
    await serveHttp(synod, request, response, (txn) => handler(request, response, txn), {
      ...options,
      route,
    });
  };
  return (request, response, next) => {
    respond(request, response).catch((error) => {
      if (next) return next(error || new SynodError('the handler failed'));
      synod.onError(error);
      sendProblem(response, error);
    });
  };
}

/**
 * For the integration of a framework on `node:http`: runs `handler` in its caller's transaction, until it has returned
 * and the response has ended. Then votes, and sends that response, or the error that it resolves to.
 *
 * Rejects with the handler's error if the framework should report it. Nothing has been sent then.
 */
export async function serveHttp(
  synod: Synod,
  request: IncomingMessage,
  response: ServerResponse,
  handler: (txn: Transaction) => unknown,
  options: JoinOptions & { route?: string } = {},
): Promise<SynodError | undefined> {
  const caller = new AbortController();
  response.once('close', () => {
    if (!response.writableFinished) caller.abort(new AbortedError('the caller disconnected'));
  });
  const call = {
    route: routeOf(request, handler.name),
    ...options,
    method: request.method ?? '',
    headers: { ...request.headers },
    signal: caller.signal,
  };
  if (carriesTransaction(request)) hiddenTransactions.add(request);
  delete request.headers[contextHeader];

  const held = new HeldResponse(response);
  const run = async (txn: Transaction) => {
    bindBodyEvents(request);
    await Promise.all([handler(txn), held.ended]);
    return held.status;
  };
  const result = await synod.serve(call, run).finally(() => held.release());

  for (const [name, value] of Object.entries(result.headers)) response.setHeader(name, value);
  switch (result.action) {
    case 'respond':
      held.send();
      return undefined;
    case 'reject':
      writeProblem(response, result.error);
      // A handler that was aborted may still respond.
      replaceMethods(response, [...sending, ...changingHeaders], () => response);
      return result.error;
    case 'throw':
      response.statusCode = 500;
      throw result.error;
  }
}

const originalEmit = new WeakMap<IncomingMessage, IncomingMessage['emit']>();

/** Runs the listeners for a request's body in the current context. In the socket's, pools would not be guarded. */
export function bindBodyEvents(request: IncomingMessage): void {
  const emit = originalEmit.get(request) ?? request.emit;
  originalEmit.set(request, emit);
  const bound = AsyncResource.bind(emit);
  request.emit = (event: string | symbol, ...args: unknown[]) => {
    const isBodyEvent = event === 'data' || event === 'end' || event === 'readable';
    return Reflect.apply(isBodyEvent ? bound : emit, request, [event, ...args]);
  };
}

const sending = ['writeHead', 'flushHeaders', 'write', 'end'] as const;
const changingHeaders = ['writeHead', 'setHeader', 'setHeaders', 'appendHeader', 'removeHeader'] as const;

/** Collects what a handler writes to its response. As usual, the first write fixes the status and the headers. */
class HeldResponse {
  /** 0 until the first write. */
  status = 0;
  readonly #response: ServerResponse;
  readonly #originalMethods: object;
  readonly #writes: (() => void)[] = [];
  readonly #ended = Promise.withResolvers<void>();

  constructor(response: ServerResponse) {
    this.#response = response;
    this.#originalMethods = Object.fromEntries(
      [...sending, ...changingHeaders].map((name) => [name, response[name]]),
    );
    for (const name of sending) replaceMethods(response, [name], (...args) => this.#defer(name, args));
  }

  get ended(): Promise<void> {
    return this.#ended.promise;
  }

  /** Restores the response, with nothing written. */
  release(): void {
    Object.assign(this.#response, this.#originalMethods);
    for (const name of ['headersSent', 'writableEnded']) Reflect.deleteProperty(this.#response, name);
  }

  /** Repeats the handler's writes, after `release`. */
  send(): void {
    this.#response.statusCode = this.status;
    for (const write of this.#writes) write();
  }

  #defer(name: (typeof sending)[number], args: unknown[]): ServerResponse | true {
    const response = this.#response;
    if (response.writableEnded) return response;
    this.status ||= name === 'writeHead' ? Number(args[0]) : response.statusCode;
    this.#writes.push(() => Reflect.apply(response[name], response, args));
    replaceMethods(response, changingHeaders, throwHeadersSent);
    Object.defineProperty(response, 'headersSent', { value: true, configurable: true });
    if (name === 'end') {
      Object.defineProperty(response, 'writableEnded', { value: true, configurable: true });
      this.#ended.resolve();
    }
    return name === 'write' ? true : response;
  }
}

function replaceMethods(
  response: ServerResponse,
  names: readonly string[],
  method: (...args: unknown[]) => unknown,
): void {
  for (const name of names) Object.assign(response, { [name]: method });
}

function throwHeadersSent(): never {
  const error = new Error('Cannot set headers after they are sent to the client');
  throw Object.assign(error, { code: 'ERR_HTTP_HEADERS_SENT' });
}

/**
 * Responds with the status of one of Synod's errors, also if it is wrapped, or with 500 for any other. Only a request with a
 * transaction gets the message of Synod's error. Any other request gets a reference, which is logged with the error.
 */
export function sendProblem(response: ServerResponse, error: unknown): void {
  const problem = carriesTransaction(response.req) ? findSynodError(error) : concealError(error);
  writeProblem(response, problem ?? new SynodError('the handler failed'));
}

function writeProblem(response: ServerResponse, problem: SynodError): void {
  const { status } = problem;
  for (const name of response.getHeaderNames()) {
    if (/^(content-|etag$)/.test(name)) response.removeHeader(name);
  }
  response.writeHead(status, STATUS_CODES[status], { 'content-type': 'application/problem+json' });
  response.end(problemDetail(problem));
}
