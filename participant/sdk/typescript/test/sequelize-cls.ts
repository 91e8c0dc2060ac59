import { AsyncLocalStorage } from 'node:async_hooks';
import type { TestContext } from 'node:test';
import { Sequelize } from 'sequelize';

/** Lets Sequelize know its current transaction, until the test ends. */
export function useCls(t: TestContext): void {
  const storage = new AsyncLocalStorage<Map<string, unknown>>();
  Sequelize.useCLS({
    run: (work: () => unknown) => storage.run(new Map(), work),
    bind: AsyncLocalStorage.bind,
    get: (name: string) => storage.getStore()?.get(name),
    set: (name: string, value: unknown) => storage.getStore()?.set(name, value),
  });
  t.after(() => Reflect.deleteProperty(Sequelize, '_cls'));
}
