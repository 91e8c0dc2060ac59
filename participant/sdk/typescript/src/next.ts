/**
 * What 'synod-sdk/web' needs from Next.js. Next.js has no public hook for `after`, and does not tell a handler its route, so
 * this reads the private store of the current request.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import { ambient, withoutScope } from './ambient.ts';
import { UsageError } from './errors.ts';
import { unlessRolledBack } from './savepoints.ts';

interface WorkStore {
  /** Such as `/reservations/[item]`. */
  route?: string;
  afterContext?: { after(task: unknown, ...rest: unknown[]): void };
}

const storageModule = 'next/dist/server/app-render/work-async-storage.external.js';

let storage: AsyncLocalStorage<WorkStore> | null | undefined;

const deferring = new WeakSet<object>();

/** Returns the pattern of the current route, if Next.js is serving it. */
export function nextRoute(): string | undefined {
  return currentStore()?.route;
}

/** Makes each callback that the current request passes to `after` inside a scope wait for that scope's commit. */
export function deferAfterCallbacks(): void {
  const store = currentStore();
  if (!store) return;
  const { afterContext } = store;
  if (typeof afterContext?.after !== 'function') {
    throw new UsageError(
      'Synod cannot defer the `after` callbacks of this version of Next.js; use Next.js 16',
    );
  }
  if (deferring.has(afterContext)) return;
  deferring.add(afterContext);

  const after = afterContext.after.bind(afterContext);
  afterContext.after = (task, ...rest) => {
    const context = ambient.getStore();
    // A promise is running already.
    if (context?.kind !== 'scope' || typeof task !== 'function') return after(task, ...rest);
    const { scope } = context;
    scope.checkOpen();
    const inRequest = AsyncLocalStorage.snapshot();
    const schedule = () => inRequest(() => withoutScope(() => after(task, ...rest)));
    scope.afterCommitHooks.push(unlessRolledBack(scope, schedule));
  };
}

function currentStore(): WorkStore | undefined {
  // Next.js defines this global before it loads the module, which must not be loaded earlier.
  if (!('AsyncLocalStorage' in globalThis)) return undefined;
  if (storage === undefined) storage = loadStorage();
  return storage?.getStore();
}

function loadStorage(): AsyncLocalStorage<WorkStore> | null {
  try {
    return require(require.resolve(storageModule, { paths: [process.cwd(), __dirname] })).workAsyncStorage;
  } catch (cause) {
    if (process.env.NEXT_RUNTIME === undefined) return null;
    throw new UsageError('Synod cannot find the request store of Next.js; use Next.js 16', { cause });
  }
}
