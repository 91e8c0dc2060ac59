/** Follows the libraries that move work to another asynchronous context, whether or not the application registers them. */

import { keepingScope } from './ambient.ts';
import { type CallStack, captureStack, currentStack } from './call-stacks.ts';
import { hasLocalTransactions } from './connections.ts';
import {
  addExpectation,
  captureAwaiters,
  type Expectation,
  ownerSearchDepth,
} from './expected-transactions.ts';
import {
  inLocalTransaction,
  keepingLocalTransactions,
  markLocalTransaction,
  registerTransactionCheck,
} from './local-transactions.ts';
import { loadIfInstalled, type Method, replaceMethod } from './patching.ts';

/** The frames that await the callback of Drizzle's and Prisma's transactions, and the one that leaves those. */
const transactionFrame = /\b((?:NodePg|MySql2)Session\.transaction|_transactionWithCallback|outside) \(/;

/** The tag names these libraries in an error message. */
const generatedClients = { [Symbol.toStringTag]: 'Drizzle database or Prisma client' };

let areGuarded = false;

export function guardInstalledLibraries(): void {
  if (areGuarded) return;
  areGuarded = true;
  registerTransactionCheck(generatedClients, isInTransactionCallback);
  // The dialect mysql2 extends mysql, but does not call its method, so it must come first.
  for (const dialect of ['postgres', 'mysql2', 'mysql']) {
    guardKnex(load(`knex/lib/dialects/${dialect}`)?.prototype);
  }
  // Its modules import each other, and load only in the order of its index.
  load('typeorm');
  guardTypeorm(load('typeorm/driver/postgres/PostgresQueryRunner')?.PostgresQueryRunner?.prototype);
  guardTypeorm(load('typeorm/driver/mysql/MysqlQueryRunner')?.MysqlQueryRunner?.prototype);
  guardSequelize(load('sequelize')?.prototype);
  guardQueue(load('p-queue')?.default?.prototype);
}

/** Every `save` begins a transaction, and a stack trace would slow it down. So this marks only the code that uses one. */
function guardTypeorm(runnerPrototype: object | undefined): void {
  const latest = new WeakMap<object, Expectation>();
  replaceMethod(runnerPrototype, 'startTransaction', (runner, begin, args) => {
    // `transaction` reads this property just before it calls its callback.
    if (!latest.has(runner)) onRead(runner, 'manager', () => markUser(latest.get(runner)));
    if (!Object(runner).isTransactionActive) latest.set(runner, addExpectation('TypeORM'));
    return begin.apply(runner, args);
  });
  replaceMethod(runnerPrototype, 'query', (runner, send, args) => {
    markUser(latest.get(runner));
    return send.apply(runner, args);
  });
}

function guardSequelize(prototype: object | undefined): void {
  replaceMethod(prototype, 'transaction', async (sequelize, begin, args) => {
    const expectation = addExpectation('Sequelize');
    const marked = args.map((one) =>
      typeof one === 'function' ? markCallback(expectation, one as Method) : one,
    );
    const result = await begin.apply(sequelize, marked);
    if (expectation.transaction?.isOpen()) expectation.owners = captureAwaiters();
    return result;
  });
}

function guardKnex(clientPrototype: object | undefined): void {
  replaceMethod(clientPrototype, 'transaction', (client, begin, [work, ...options]) => {
    // The outer transaction covers a savepoint.
    if (Object(client).transacting) return begin.call(client, work, ...options);
    const expectation = addExpectation('Knex');
    // For `await knex.transaction()`, the callback is a promise's `resolve`, and no later stack shows who awaits that.
    if (String(work) === 'function () { [native code] }' && !Object(work).name) {
      const stack = captureStack(ownerSearchDepth);
      expectation.owners = () => callerOfKnex(stack());
    }
    const marked = (trx: { context: object }) => {
      // Every query builder reads this property, in its caller's context.
      onRead(trx.context, 'client', () => markUser(expectation));
      return markCallback(expectation, work as Method)(trx);
    };
    return begin.call(client, marked, ...options);
  });
}

function markUser(expectation: Expectation | undefined): void {
  if (expectation?.transaction?.isOpen()) markLocalTransaction(expectation.transaction);
}

function markCallback(expectation: Expectation, work: Method): Method {
  return (...args) =>
    expectation.transaction
      ? inLocalTransaction(expectation.transaction, () => work(...args))
      : work(...args);
}

function callerOfKnex(stack: CallStack): CallStack {
  const outermost = stack.findLastIndex((frame) => frame.getFileName()?.endsWith('make-knex.js'));
  return stack.slice(outermost + 1, outermost + 2);
}

function onRead(target: object, name: string, notify: () => void): void {
  // The runner of a registered data source has an accessor that marks its users already.
  if (Object.getOwnPropertyDescriptor(target, name)?.get) return;
  let value: unknown = Reflect.get(target, name);
  Object.defineProperty(target, name, {
    get() {
      notify();
      return value;
    },
    set(replacement: unknown) {
      value = replacement;
    },
  });
}

/** p-queue starts a job in the context of the previous one, which may be another request's. */
function guardQueue(prototype: object | undefined): void {
  replaceMethod(prototype, 'add', (queue, add, [job, ...options]) =>
    add.call(queue, keepingScope(keepingLocalTransactions(job as Method)), ...options),
  );
}

/**
 * Drizzle and Prisma send each statement from a context of their own, and their classes are generated or bundled. But they
 * await a transaction's callback, and so appear in its stack trace.
 */
function isInTransactionCallback(): boolean {
  if (!hasLocalTransactions()) return false;
  const innermost = transactionFrame.exec(currentStack().join('\n'))?.[1];
  return innermost !== undefined && innermost !== 'outside';
}

/** A library that cannot be loaded, such as an ES module under Jest, is not one that the application uses in that way. */
function load(name: string): ReturnType<typeof loadIfInstalled> {
  try {
    return loadIfInstalled(name);
  } catch {
    return undefined;
  }
}
