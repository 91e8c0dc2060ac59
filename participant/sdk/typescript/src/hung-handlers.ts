/**
 * Nothing can stop a handler that ignores its signal. At its timeout, its scope is rolled back and its worker continues
 * without it. The handler is then hung, and its message is not handled again in this process until it settles.
 */

import { HungHandlerError, RetryableError } from './errors.ts';
import type { ScopeState } from './scope.ts';

/** Each hung handler keeps whatever it is waiting for. The protocol prescribes this limit. */
export const maxHungHandlers = 32;

/** The handlers of one consumer or step that are running in this process. */
export class RunningHandlers {
  /** By the identity of a message, or the key of a confirm or cancel. */
  readonly #scopes = new Map<string, ScopeState>();
  /** Each promise resolves when its handler has settled. */
  readonly #completions = new Map<ScopeState, Promise<void>>();
  readonly #hung = new Set<ScopeState>();

  /** Runs a job's handler, or throws if a part of that job is running already. */
  async run(identities: string[], scope: ScopeState, handle: () => unknown): Promise<void> {
    for (const identity of identities) {
      const earlier = this.#scopes.get(identity);
      if (earlier) throw refusalAfter(earlier);
    }
    // The other messages of a hung batch must be able to run again alone.
    const recorded = identities.length === 1 ? identities : [];
    const completion = Promise.withResolvers<void>();
    for (const identity of recorded) this.#scopes.set(identity, scope);
    this.#completions.set(scope, completion.promise);
    try {
      await handle();
    } finally {
      for (const identity of recorded) this.#scopes.delete(identity);
      this.#completions.delete(scope);
      this.#hung.delete(scope);
      completion.resolve();
    }
  }

  /** Takes a scope that has ended. If its handler is hung beyond the limit, returns the promise of its completion. */
  leaveBehind(scope: ScopeState): Promise<void> | undefined {
    const completion = this.#completions.get(scope);
    if (!completion) return undefined;
    this.#hung.add(scope);
    return this.#hung.size > maxHungHandlers ? completion : undefined;
  }
}

function refusalAfter(earlier: ScopeState): Error {
  const message = 'the handler of an earlier attempt is still running in this process';
  // The loss of the earlier attempt's agent is not the message's fault.
  if (!earlier.hasEnded) return new RetryableError(message);
  return new HungHandlerError(
    `${message}, past its timeout; give its blocking calls a timeout, or pass them its \`signal\``,
  );
}
