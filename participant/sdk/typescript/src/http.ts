/** The integration for `node:http`, and so for Express. */

import { AsyncResource } from 'node:async_hooks';
import { type IncomingMessage, type ServerResponse, STATUS_CODES } from 'node:http';
import {
  AbortedError,
  contextHeader,
  expectJoin,
  type Synod,
  SynodError,
  type Transaction,
  UsageError,
  unjoinedError,
} from './index.ts';

export interface MiddlewareOptions {
  /** The routes that join, such as `POST /reservations/:item`, with their whole paths. `:name` matches one segment. */
  joins?: readonly string[];
}

/** The requests that have passed the middleware. */
const admitted = new WeakSet<IncomingMessage>();

/**
 * Returns the middleware for the whole application. Install it before the routes. It responds with 400 to a request that
 * carries a transaction, unless its route is listed.
 */
export function middleware({ joins = [] }: MiddlewareOptions = {}) {
  const matchers = joins.map(routeMatcher);
  return (
    request: IncomingMessage & { originalUrl?: string },
    response: ServerResponse,
    next: () => void,
  ): void => {
    admitted.add(request);
    const [path] = (request.originalUrl ?? request.url ?? '').split('?');
    const route = `${request.method} ${path}`;
    if (request.headers[contextHeader] === undefined) {
      next();
    } else if (matchers.some((matches) => matches(route))) {
      expectJoin(route, () => {
        bindBodyEvents(request);
        next();
      });
    } else {
      sendProblem(response, unjoinedError(route));
    }
  };
}

/**
 * Returns a handler that is part of its caller's transaction. Any status but 2xx rolls it back. The response is held
 * until the handler has returned and voted, so the handler must not wait for it to be sent.
 *
 * It rejects other requests with 400. Do not expose it to the public.
 */
export function join<Req extends IncomingMessage, Res extends ServerResponse>(
  synod: Synod,
  handler: (request: Req, response: Res, txn: Transaction) => unknown,
): (request: Req, response: Res, next?: (error?: unknown) => void) => void {
  return (request, response, next) => {
    respond(synod, request, response, (txn) => handler(request, response, txn)).catch((error) => {
      if (next) return next(error || new SynodError('the handler failed'));
      synod.onError(error);
      sendProblem(response, error instanceof SynodError ? error : new SynodError('the handler failed'));
    });
  };
}

/** Rejects with the handler's error if the framework should report it. Nothing has been sent then. */
async function respond(
  synod: Synod,
  request: IncomingMessage,
  response: ServerResponse,
  handler: (txn: Transaction) => unknown,
): Promise<void> {
  if (!admitted.has(request)) {
    throw new UsageError(
      "a route joins, but the other routes are unprotected; install `middleware` of 'synod-sdk/http' before them",
    );
  }
  const caller = new AbortController();
  response.once('close', () => {
    if (!response.writableFinished) caller.abort(new AbortedError('the caller disconnected'));
  });
  const call = { method: request.method ?? '', headers: { ...request.headers }, signal: caller.signal };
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
      return held.send();
    case 'reject':
      sendProblem(response, result.error);
      // A handler that was aborted may still respond.
      return replaceMethods(response, [...sending, ...changingHeaders], () => response);
    case 'throw':
      response.statusCode = 500;
      throw result.error;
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

const originalEmit = new WeakMap<IncomingMessage, IncomingMessage['emit']>();

/** Runs the listeners for a request's body in the current context. In the socket's, pools would not be guarded. */
function bindBodyEvents(request: IncomingMessage): void {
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

/** Responds with a problem detail (RFC 9457). */
function sendProblem(response: ServerResponse, { status, message }: SynodError): void {
  for (const name of response.getHeaderNames()) {
    if (/^(content-|etag$)/.test(name)) response.removeHeader(name);
  }
  response.writeHead(status, STATUS_CODES[status], { 'content-type': 'application/problem+json' });
  response.end(JSON.stringify({ title: STATUS_CODES[status], status, detail: message }));
}
