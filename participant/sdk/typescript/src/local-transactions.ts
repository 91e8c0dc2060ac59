/**
 * A scope must not begin inside a local transaction, whose rollback could not undo the scope's commit.
 *
 * Node.js has no tasks, so the code that uses a local transaction is marked in its asynchronous context. The mark also
 * reaches that code's synchronous callers. It is therefore set only once the code holds a connection: by then, an async
 * function that runs beside its caller has returned to that caller.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import { nameOf, UsageError } from './errors.ts';
import { findExpectedTransaction, withoutExpectations } from './expected-transactions.ts';
import type { Method } from './patching.ts';

/** A transaction that the application has begun with its database library. */
export interface LocalTransaction {
  /** Names its library in an error message. */
  readonly library: string;
  /** Returns false once it has ended, and for a test's enclosing transaction. */
  isOpen(): boolean;
}

const used = new AsyncLocalStorage<readonly LocalTransaction[] | undefined>();

/** For integrations: records that the calling code, and what follows its `await`s, uses this local transaction. */
export function markLocalTransaction(transaction: LocalTransaction): void {
  const known = used.getStore() ?? [];
  if (!known.includes(transaction)) used.enterWith([...known.filter((one) => one.isOpen()), transaction]);
}

/** For integrations: like `markLocalTransaction`, but only for `work`. */
export function inLocalTransaction<T>(transaction: LocalTransaction, work: () => T): T {
  return used.run([...(used.getStore() ?? []), transaction], work);
}

/** Runs work that is meant to be independent of the calling code's local transactions. */
export function withoutLocalTransactions<T>(work: () => T): T {
  // With the present value, `run` would not undo the marks that the work sets.
  return used.run([], () => withoutExpectations(work));
}

/** Returns a callback that uses the calling code's local transactions, and not those of the code that calls it. */
export function keepingLocalTransactions(callback: Method): Method {
  const transactions = used.getStore() ?? [];
  return (...args) => used.run([...transactions], () => withoutExpectations(() => callback(...args)));
}

/** The libraries that know their current transaction. An application with one per tenant must be able to drop them. */
const checkedLibraries = new Set<WeakRef<object>>();
const transactionChecks = new WeakMap<object, () => boolean>();

/**
 * For a library that knows whether the calling code is in one of its local transactions. No scope can then open there,
 * because its calls would stay committed after that transaction's rollback.
 */
export function registerTransactionCheck(library: object, isInTransaction: () => boolean): void {
  checkedLibraries.add(new WeakRef(library));
  transactionChecks.set(library, isInTransaction);
}

export function checkNoLocalTransaction(): void {
  const transaction = used.getStore()?.find((one) => one.isOpen()) ?? findExpectedTransaction();
  const library = transaction?.library ?? findCheckedLibrary();
  if (!library) return;
  throw new UsageError(
    `a Synod transaction or handler was started inside a local transaction of ${library}, whose rollback ` +
      'could not undo it; remove that local transaction, and enlist the database instead, or use `outside` if ' +
      'the two are independent; see ' +
      'https://synod.example/blob/main/coordinator/docs/develop/typescript/mistakes.md#beginning-a-transaction-inside-a-local-one',
  );
}

function findCheckedLibrary(): string | undefined {
  for (const reference of checkedLibraries) {
    const library = reference.deref();
    if (!library) checkedLibraries.delete(reference);
    else if (transactionChecks.get(library)?.()) return `a ${nameOf(library)}`;
  }
  return undefined;
}
