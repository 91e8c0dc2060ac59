/**
 * Finds the local transaction that a helper or a library has begun for the calling code, as in `await begin()`.
 *
 * An asynchronous context does not pass from a function to its caller after an `await`. So when the helper asks for its
 * connection, it leaves an *expectation* in the context that the two still share. That also reaches whatever the caller's
 * own callers start next, such as another item of a batch. So it counts only in a function that has received the transaction.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import {
  awaitingFrames,
  type CallStack,
  captureStack,
  currentStack,
  haveCommonFunction,
} from './call-stacks.ts';
import type { LocalTransaction } from './local-transactions.ts';

export interface Expectation {
  /** Replaces the driver's name in an error message. */
  readonly library?: string;
  /** The first that has begun in its context. */
  transaction?: LocalTransaction;
  /** Returns the functions that have received the transaction. */
  owners?(): CallStack;
}

/** Enough for the frames of a library and a few helpers. */
export const ownerSearchDepth = 12;

/** The latest first. */
const expectations = new AsyncLocalStorage<readonly Expectation[] | undefined>();

/** For a `Driver` on pg or mysql2: call this when the application asks a pool for the promise of a connection. */
export function expectTransaction(): void {
  addExpectation();
}

export function addExpectation(library?: string): Expectation {
  const expectation = { library };
  // One that is not open yet is that of code which runs beside the caller.
  const open = expectations.getStore()?.filter(({ transaction }) => transaction?.isOpen()) ?? [];
  expectations.enterWith([expectation, ...open]);
  return expectation;
}

/** Records a transaction that the calling code is beginning. */
export function meetExpectation(transaction: LocalTransaction): void {
  const expectation = expectations.getStore()?.[0];
  if (!expectation) return;
  const { library } = expectation;
  expectation.transaction ??= library ? { ...transaction, library } : transaction;
}

/** Records that the calling code is returning this transaction's connection to the functions that await it. */
export function handOver(transaction: LocalTransaction): void {
  const expectation = expectations.getStore()?.[0];
  if (expectation?.transaction === transaction) expectation.owners ??= captureAwaiters();
}

export function captureAwaiters(): () => CallStack {
  const stack = captureStack(ownerSearchDepth);
  return () => awaitingFrames(stack());
}

/** Returns an open transaction that was begun for the calling code. */
export function findExpectedTransaction(): LocalTransaction | undefined {
  const isOwn = ({ transaction, owners }: Expectation) =>
    transaction?.isOpen() && owners && haveCommonFunction(owners(), currentStack());
  return expectations.getStore()?.find(isOwn)?.transaction;
}

export function withoutExpectations<T>(work: () => T): T {
  return expectations.run([], work);
}
