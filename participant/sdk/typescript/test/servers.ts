/** The same service on each server framework. None has an error handler. */

import { once } from 'node:events';
import {
  createServer,
  type IncomingMessage,
  type RequestListener,
  type Server,
  type ServerResponse,
} from 'node:http';
import { json } from 'node:stream/consumers';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { contextHeader, type JoinOptions, Synod, type Transaction } from 'synod-sdk';
import * as http from 'synod-sdk/http';

export interface Service {
  /** Returns the client for the next request. */
  synod(): Synod;
  /** Handles the routes that join. Returns the status, or 0 for no response. */
  callee(txn: Transaction, body: unknown): Promise<number>;
  /** Handles every other route. */
  respond(path: string, body: unknown): Promise<object>;
}

export const servers: Record<string, (service: Service, port: number) => Promise<Server>> = {
  http: withHttp,
  express: withExpress,
  fastify: withFastify,
  hono: withHono,
  web: withWeb,
  'nest-express': (service, port) => withNest(service, port, 'express'),
  'nest-fastify': (service, port) => withNest(service, port, 'fastify'),
};

const host = '127.0.0.1';
const joiningRoutes = Object.entries<JoinOptions>({
  '/join': {},
  '/optional/join': { mode: 'optional' },
  '/read/join': { mode: 'read_only' },
  '/stale/join': { mode: 'read_only', staleReads: true },
});
const joins = joiningRoutes.map(([path]) => `POST ${path}`);

async function listen(listener: RequestListener, port: number): Promise<Server> {
  const server = createServer(listener).listen(port, host);
  await once(server, 'listening');
  return server;
}

/** Makes `synod` join through the service's current client. */
function following(service: Service, synod = new Synod()): Synod {
  synod.serve = (call, handler) => service.synod().serve(call, handler);
  return synod;
}

function checkHidden(context: unknown): void {
  if (context) throw new Error('the handler sees the context');
}

function nodeHandlers(service: Service) {
  const callee = async (request: IncomingMessage, response: ServerResponse, txn: Transaction) => {
    checkHidden(request.headers[contextHeader]);
    const status = await service.callee(txn, await json(request));
    if (status !== 0) response.writeHead(status).end();
  };
  return {
    callees: new Map(
      joiningRoutes.map(([path, options]) => [path, http.join(following(service), callee, options)]),
    ),
    async other(request: IncomingMessage, response: ServerResponse) {
      response.end(JSON.stringify(await service.respond(request.url ?? '', await json(request))));
    },
  };
}

function withHttp(service: Service, port: number): Promise<Server> {
  const { callees, other } = nodeHandlers(service);
  const admit = http.middleware({ joins });
  const route: RequestListener = (request, response) => {
    const callee = callees.get(request.url ?? '');
    if (callee) callee(request, response);
    else other(request, response).catch((error) => http.sendProblem(response, error));
  };
  return listen((request, response) => admit(request, response, () => route(request, response)), port);
}

async function withExpress(service: Service, port: number): Promise<Server> {
  const { default: express } = await import('express');
  const { callees, other } = nodeHandlers(service);
  const app = express().use(http.middleware({ joins }));
  for (const [path, callee] of callees) app.post(path, callee);
  return listen(app.use(other), port);
}

async function withFastify(service: Service, port: number): Promise<Server> {
  const { fastify } = await import('fastify');
  const { install, join } = await import('synod-sdk/fastify');
  const app = fastify();
  install(app);
  // With an asynchronous hook, `send` returns before the response has ended.
  app.addHook('onSend', async (_request, _reply, payload) => payload);
  const callee = async (request: FastifyRequest, reply: FastifyReply, txn: Transaction) => {
    checkHidden(request.headers[contextHeader]);
    const status = await service.callee(txn, request.body);
    if (status !== 0) return reply.code(status).send();
  };
  for (const [path, options] of joiningRoutes) app.post(path, join(following(service), callee, options));
  app.post('/*', (request) => service.respond(request.url, request.body));
  await app.listen({ host, port });
  return app.server;
}

async function webCallee(service: Service, request: Request, txn: Transaction): Promise<Response> {
  checkHidden(request.headers.get(contextHeader));
  const status = await service.callee(txn, await request.json());
  return status === 0 ? (undefined as never) : new Response(null, { status });
}

async function withHono(service: Service, port: number): Promise<Server> {
  const { Hono } = await import('hono');
  const { getRequestListener } = await import('@hono/node-server');
  const { join, middleware } = await import('synod-sdk/hono');
  const app = new Hono().use(middleware({ joins }));
  for (const [path, options] of joiningRoutes) {
    app.post(
      path,
      join(following(service), (c, txn) => webCallee(service, c.req.raw, txn), options),
    );
  }
  app.post('*', async (c) => c.json(await service.respond(c.req.path, await c.req.json())));
  return listen(getRequestListener(app.fetch), port);
}

async function withWeb(service: Service, port: number): Promise<Server> {
  const { getRequestListener } = await import('@hono/node-server');
  const { join, middleware, withErrorStatus } = await import('synod-sdk/web');
  const check = middleware({ joins });
  const handler = (request: Request, txn: Transaction) => webCallee(service, request, txn);
  const callees = new Map(
    joiningRoutes.map(([path, options]) => [path, join(following(service), handler, options)]),
  );
  const route = withErrorStatus(async (request: Request) => {
    const { pathname } = new URL(request.url);
    const callee = callees.get(pathname);
    if (callee) return callee(request);
    return Response.json(await service.respond(pathname, await request.json()));
  });
  return listen(
    getRequestListener((request) => check(request) ?? route(request), { overrideGlobalObjects: false }),
    port,
  );
}

async function withNest(service: Service, port: number, platform: 'express' | 'fastify'): Promise<Server> {
  const { Controller, HttpCode, Module, Post, Req, Res } = await import('@nestjs/common');
  const { NestFactory } = await import('@nestjs/core');
  const { Join, SynodModule, Txn } = await import('synod-sdk/nest');
  type Request = IncomingMessage & { url: string; body: unknown };

  type Reply = { status(code: number): { send(): unknown } };

  class Routes {}
  class Application {}

  // Node.js does not support the syntax of decorators.
  const addMethod = (
    name: string,
    value: object,
    ofMethod: MethodDecorator[],
    ofParameters: ParameterDecorator[],
  ) => {
    Reflect.set(Routes.prototype, name, value);
    for (const [index, decorator] of ofParameters.entries()) decorator(Routes.prototype, name, index);
    for (const decorator of ofMethod) decorator(Routes.prototype, name, { value });
  };
  for (const [path, options] of joiningRoutes) {
    const callee = async (txn: Transaction, request: Request, response: Reply) => {
      checkHidden(request.headers[contextHeader]);
      const status = await service.callee(txn, request.body);
      if (status !== 0) return response.status(status).send();
    };
    addMethod(path, callee, [Post(path), Join(options)], [Txn(), Req(), Res()]);
  }
  const other = (request: Request) => service.respond(request.url, request.body);
  addMethod('other', other, [Post([':route', 'unmarked/join']), HttpCode(200)], [Req()]);
  Controller()(Routes);
  Module({ imports: [SynodModule.forRoot()], controllers: [Routes] })(Application);

  const adapter =
    platform === 'express'
      ? new (await import('@nestjs/platform-express')).ExpressAdapter()
      : new (await import('@nestjs/platform-fastify')).FastifyAdapter();
  const app = await NestFactory.create(Application, adapter, { logger: ['error'] });
  following(service, app.get(Synod));
  app.use('/mounted', (request: IncomingMessage, response: ServerResponse) => {
    nodeHandlers(service)
      .other(request, response)
      .catch((error) => http.sendProblem(response, error));
  });
  await app.listen(port, host);
  return app.getHttpServer();
}
