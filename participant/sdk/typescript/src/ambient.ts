/**
 * The asynchronous context. Code joins a scope only through a value that it is given, because queues and event emitters
 * run one request's code in another's context. The context serves only to detect mistakes.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import { UsageError } from './errors.ts';
import { withoutLocalTransactions } from './local-transactions.ts';
import type { ScopeState } from './scope.ts';

export type Ambient =
  | { kind: 'scope'; scope: ScopeState }
  /** Work that commits alone, and that the scope has started. */
  | { kind: 'outside'; scope: ScopeState }
  /** A request that carries a transaction, and has passed the middleware. */
  | { kind: 'request'; route: string; hasJoined: boolean };

// A pool that one copy of this module guards would not see the scopes of another, and would commit their writes alone.
const loaded = Symbol.for('synod-sdk');
if (loaded in globalThis) {
  throw new UsageError(
    'synod-sdk was loaded twice, and its copies cannot guard each other; install one version, keep it out of bundles ' +
      "(in Next.js, with `serverExternalPackages: ['synod-sdk']`), and do not reload it with `jest.resetModules`",
  );
}
Object.defineProperty(globalThis, loaded, { value: true });

/** For the message of an error that may have hit another request's code. */
export const queueRemedy =
  'If this code is unrelated to the transaction, a shared queue or an event emitter has started it in the ' +
  "transaction's asynchronous context; wrap each job in `AsyncResource.bind` when you add it, or run it in `outside`";

export const ambient = new AsyncLocalStorage<Ambient | undefined>();

/**
 * Runs work that is meant to commit alone, even if the surrounding transaction aborts. It may use registered pools
 * directly, and begin transactions of its own. A timer, or a queue's job, that starts in a transaction needs it too.
 *
 * It uses another connection, so it does not see the transaction's writes, and must not wait for its row locks.
 */
export async function outside<T>(work: () => T | PromiseLike<T>): Promise<T> {
  const scope = surroundingScope();
  // Some promises, such as Prisma's and Drizzle's, start only when they are awaited.
  return await ambient.run(scope && { kind: 'outside', scope }, () =>
    withoutLocalTransactions(async () => await work()),
  );
}

/** For integrations: calls into a driver, so that its sockets, timers and queued callbacks inherit no scope. */
export function withoutScope<T>(call: () => T): T {
  return ambient.run(undefined, call);
}

/** Returns a callback that runs in the calling code's scope, or in none. Other asynchronous contexts are not affected. */
export function keepingScope<Args extends unknown[], T>(
  callback: (...args: Args) => T,
): (...args: Args) => T {
  const context = ambient.getStore();
  return (...args) => ambient.run(context, callback, ...args);
}

/** Returns the scope in which the calling code started, whether or not it runs `outside`. */
export function surroundingScope(): ScopeState | undefined {
  const context = ambient.getStore();
  return context?.kind === 'request' ? undefined : context?.scope;
}

/**
 * Returns an error unless the calling code may commit on its own. `action` says what it has done, and `remedy` how to
 * make that part of the scope.
 */
export function findMisuse(action: string, remedy: string): UsageError | undefined {
  const context = ambient.getStore();
  if (context?.kind === 'request' && !context.hasJoined) {
    return new UsageError(
      `${action} while handling ${context.route}, which carries a transaction but has not joined it; ` +
        'make its route join, and run the work of other middleware in `outside`',
    );
  }
  if (context?.kind !== 'scope') return undefined;
  if (context.scope.hasEnded) {
    return new UsageError(
      `${action} by code that has outlived its transaction; await that code in the transaction and ${remedy}, ` +
        `or run it in \`outside\` to commit it alone. ${queueRemedy}`,
    );
  }
  return new UsageError(
    `${action} inside a transaction or handler, and would commit on its own; ${remedy}, ` +
      `or run it in \`outside\` to commit it alone. ${queueRemedy}; see ` +
      'https://synod.example/blob/main/coordinator/docs/develop/typescript/mistakes.md#using-the-pool-without-enlisting-it',
  );
}

/** Throws unless the calling code may use a connection that is not enlisted. The scope then fails too. */
export function checkUnenlisted(action: string): void {
  const misuse = findMisuse(action, 'use the handle that `txn.enlist` returns');
  if (!misuse) return;
  surroundingScope()?.fail(misuse);
  throw misuse;
}
