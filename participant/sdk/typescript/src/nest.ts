/** The integration for NestJS, on Express or Fastify. */

import type { IncomingMessage, RequestListener, Server } from 'node:http';
import {
  applyDecorators,
  type CallHandler,
  type CanActivate,
  createParamDecorator,
  Dependencies,
  type DynamicModule,
  type ExecutionContext,
  HttpException,
  Logger,
  type NestInterceptor,
  SetMetadata,
  UseInterceptors,
} from '@nestjs/common';
import {
  APP_GUARD,
  APP_INTERCEPTOR,
  DiscoveryModule,
  DiscoveryService,
  HttpAdapterHost,
  MetadataScanner,
  Reflector,
} from '@nestjs/core';
import { catchError, lastValueFrom, Observable } from 'rxjs';
import { bindBodyEvents, carriesTransaction, sendProblem, serveHttp } from './http.ts';
import {
  concealError,
  contextHeader,
  expectJoin,
  findSynodError,
  inheritStatus,
  type JoinOptions,
  Synod,
  SynodError,
  type SynodOptions,
  type Transaction,
  UsageError,
  unjoinedError,
  type Workers,
  withoutScope,
} from './index.ts';

if (!('createDecorator' in Reflector)) {
  throw new UsageError('this version of NestJS is not supported; use NestJS 10.2 or later');
}

const joinMetadata = 'synod:join';
/** Nest's private key for a route's path. If it changes, every use of `@Join()` fails at startup. */
const pathMetadata = 'path';

const logger = new Logger('Synod');
const reflector = new Reflector();
const transactions = new WeakMap<IncomingMessage, Transaction>();

/**
 * Provides `Synod` to all modules, rejects a transaction on each route without `@Join()`, and turns Synod's errors into an
 * `HttpException`. It runs the consumers and steps that are defined in constructors or in `onModuleInit`.
 */
export class SynodModule {
  readonly #synod: Synod;
  readonly #discovery: DiscoveryService;
  readonly #host: HttpAdapterHost;
  #workers: Workers | undefined;

  static forRoot(options: SynodOptions = {}): DynamicModule {
    return {
      module: SynodModule,
      global: true,
      imports: [DiscoveryModule],
      providers: [
        {
          provide: Synod,
          useFactory: () => new Synod({ onError: (error) => logger.error(error), ...options }),
        },
        { provide: APP_GUARD, useClass: UnjoinedGuard },
        { provide: APP_INTERCEPTOR, useClass: ErrorInterceptor },
      ],
      exports: [Synod],
    };
  }

  constructor(synod: Synod, discovery: DiscoveryService, host: HttpAdapterHost) {
    this.#synod = synod;
    this.#discovery = discovery;
    this.#host = host;
  }

  /**
   * A handler that is mounted with `app.use` responds before any guard runs, and looks like any other middleware. So
   * registered pools reject a request with a transaction until it has passed all of those, which precede this call.
   */
  configure(): void {
    const { httpAdapter } = this.#host;
    expectJoins(httpAdapter.getHttpServer());
    httpAdapter.use((request: IncomingMessage, _response: unknown, next: () => void) => {
      if (request.headers[contextHeader] === undefined) return next();
      withoutScope(() => {
        bindBodyEvents(request);
        next();
      });
    });
  }

  onModuleInit(): void {
    for (const { metatype } of [...this.#discovery.getControllers(), ...this.#discovery.getProviders()]) {
      if (metatype?.prototype) checkPlacement(metatype.prototype);
    }
  }

  async onApplicationBootstrap(): Promise<void> {
    this.#workers = await this.#synod.startWorkers();
  }

  /** The modules for databases close their pools in the next phase. */
  async beforeApplicationShutdown(): Promise<void> {
    await this.#workers?.stop();
    await this.#synod.close();
  }

  /** The server has finished its last requests since the previous phase, and those may have left hooks too. */
  async onApplicationShutdown(): Promise<void> {
    await this.#synod.close();
  }
}
Dependencies(Synod, DiscoveryService, HttpAdapterHost)(SynodModule);

/**
 * Makes a controller's route part of its caller's transaction, from its pipes to its response. An exception, or any status
 * but 2xx, rolls it back. By default, it rejects other requests with 400. Do not expose it to the public.
 */
export function Join(options: JoinOptions = {}): MethodDecorator {
  return applyDecorators(SetMetadata(joinMetadata, options), UseInterceptors(JoinInterceptor));
}

/** Passes the `Transaction` to a route with `@Join()`. */
export const Txn: () => ParameterDecorator = createParamDecorator(
  (_data: unknown, context: ExecutionContext) => {
    const txn = transactionOf(context);
    if (!txn) throw new UsageError(`${routeName(context)} has a parameter with @Txn(), so it needs @Join()`);
    return txn;
  },
);

class UnjoinedGuard implements CanActivate {
  canActivate(context: ExecutionContext): boolean {
    const hasTransaction = requestOf(context)?.headers?.[contextHeader] !== undefined;
    if (!hasTransaction || reflector.get(joinMetadata, context.getHandler())) return true;
    throw toHttpException(unjoinedError(routeName(context), 'add @Join() to it'));
  }
}

/** An application's own exception filter usually knows the status only of an `HttpException`. */
class ErrorInterceptor implements NestInterceptor {
  intercept(context: ExecutionContext, next: CallHandler): Observable<unknown> {
    if (context.getType() !== 'http') return next.handle();
    return next.handle().pipe(
      catchError((error) => {
        // Another interceptor's error must abort even if a filter responds with 200.
        transactionOf(context)?.fail(error);
        transactionOf(context)?.setRollbackOnly();
        const isPublic = !carriesTransaction(requestOf(context) as IncomingMessage);
        const isInternal = (findSynodError(error)?.status ?? 400) !== 400;
        if (isPublic && isInternal) throw toPublicError(error);
        // A wrapper keeps its class, by which the application's filters select it.
        if (!(error instanceof SynodError)) throw inheritStatus(error);
        // Nest does not log an `HttpException`.
        if (error.status >= 500) logger.error(error.message, error.stack);
        throw toHttpException(error);
      }),
    );
  }
}

class JoinInterceptor implements NestInterceptor {
  readonly #synod: Synod;

  constructor(synod: Synod) {
    this.#synod = synod;
  }

  intercept(context: ExecutionContext, next: CallHandler): Observable<unknown> {
    const request = requestOf(context) as IncomingMessage;
    const reply = context.switchToHttp().getResponse();
    const response = reply.raw ?? reply;
    const options = {
      ...reflector.get<JoinOptions>(joinMetadata, context.getHandler()),
      route: patternOf(context),
    };

    return new Observable((subscriber) => {
      if (reply.raw) {
        // A route that returns Fastify's reply would wait for the response, which is held until it has returned.
        Reflect.set(reply, 'then', undefined);
        // Nest then returns the reply itself, and Fastify would send that as a payload.
        subscriber.add(() => Reflect.deleteProperty(reply, 'then'));
      }
      const handler = async (txn: Transaction) => {
        transactions.set(request, txn);
        subscriber.next(await lastValueFrom(next.handle(), { defaultValue: undefined }));
        subscriber.complete();
      };
      const onError = (error: unknown) => {
        if (!subscriber.closed) return subscriber.error(error);
        // Nest has finished with this request, but its response was withheld.
        this.#synod.onError(error);
        sendProblem(response, error);
      };
      // A rejection has been sent already, but the other interceptors are still waiting for a result.
      serveHttp(this.#synod, request, response, handler, options).then(
        (rejection) => rejection && subscriber.error(rejection),
        onError,
      );
    });
  }
}
Dependencies(Synod)(JoinInterceptor);

/** Applies `expectJoin` before all middleware, to each request that carries a transaction. */
function expectJoins(server: Server): void {
  for (const listener of server.listeners('request') as RequestListener[]) {
    server.off('request', listener).on('request', (request, response) => {
      if (request.headers[contextHeader] === undefined) return listener.call(server, request, response);
      const [path] = (request.url ?? '').split('?');
      expectJoin(`${request.method} ${path}`, () => {
        bindBodyEvents(request);
        listener.call(server, request, response);
      });
    });
  }
}

function checkPlacement(prototype: object): void {
  for (const name of new MetadataScanner().getAllMethodNames(prototype)) {
    const method = Reflect.get(prototype, name);
    if (reflector.get(joinMetadata, method) && reflector.get(pathMetadata, method) === undefined) {
      throw new UsageError(
        `@Join() has no effect on ${prototype.constructor.name}.${name}; move it to the controller's route, and pass \`txn\` on`,
      );
    }
  }
}

function requestOf(context: ExecutionContext): IncomingMessage | undefined {
  const type = context.getType<string>();
  // A resolver's third argument is the GraphQL context.
  if (type === 'graphql') return context.getArgByIndex(2)?.req;
  if (type !== 'http') return undefined;
  const request = context.switchToHttp().getRequest();
  return request.raw ?? request;
}

function transactionOf(context: ExecutionContext): Transaction | undefined {
  const request = requestOf(context);
  return request && transactions.get(request);
}

function routeName(context: ExecutionContext): string {
  return `${context.getClass().name}.${context.getHandler().name}`;
}

function patternOf(context: ExecutionContext): string {
  const { method, route, routeOptions } = context.switchToHttp().getRequest();
  const path = routeOptions?.url ?? route?.path;
  return typeof path === 'string' ? `${method} ${path}` : routeName(context);
}

/** Converts one of Synod's errors, or its wrapper, for a request without a transaction. */
function toPublicError(error: Error): unknown {
  if (error instanceof SynodError) return toHttpException(error, concealError(error).message);
  inheritStatus(error);
  // Nest sends the message of any error that has a status, and a library's wrapper may quote its cause.
  if (Object(error).statusCode) Reflect.set(error, 'message', concealError(error).message);
  return error;
}

function toHttpException(cause: SynodError, message = cause.message): HttpException {
  return new HttpException({ statusCode: cause.status, message, error: cause.name }, cause.status, { cause });
}
