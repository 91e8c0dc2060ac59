/**
 * The agent's verdict on a scope, and what follows from it for the application's own error or response.
 * `participant/sdk/vectors/endings.json` has the cases, which are the same in every language.
 */

import { AbortedError, type Failure, fromReply, InDoubtError, isRepeatedByProxies } from './errors.ts';

/** With these, the work has seen only a symptom, and may have taken it for a reason to refuse the request. */
const overridingReasons = ['overlap', 'deadlock', 'sibling'];

export function knowsCause(reply: Partial<Failure>): boolean {
  return reply.error === 'retry' || reply.reason !== undefined;
}

/** Keeps the application's own error, unless the agent knows more about it. */
export function chooseError(reply: Partial<Failure>, error: unknown): unknown {
  // The caller would take the other transaction's outcome for this one's, and a retry could repeat that transaction.
  if (error instanceof InDoubtError && reply.reason !== 'overlap') {
    return new AbortedError(`aborted, because an independent transaction is in doubt: ${error.message}`, {
      cause: error,
    });
  }
  return knowsCause(reply) ? fromReply(reply as Failure, error) : error;
}

/** Returns whether the agent's error takes the place of a response with which a handler has reported one of its own. */
export function replacesResponse(reply: Partial<Failure> & { ran_step?: boolean }, status: number): boolean {
  if (overridingReasons.includes(reply.reason ?? '')) return true;
  // Frameworks respond with 500 to any error that they do not know.
  if (status === 500) return knowsCause(reply);
  return reply.ran_step === true && isRepeatedByProxies(status);
}
