/** Runs a callee's after-commit hooks in the background, once its branches have committed. */

import { setTimeout as sleep } from 'node:timers/promises';
import { type Agent, pollTimeoutMs, reconnectDelayMs, timeoutMs } from './agent.ts';
import { RetryableError, SynodError } from './errors.ts';
import type { Ending, ScopeState } from './scope.ts';

/** Each waiting call has a connection to the agent. The protocol prescribes this limit. */
const maxWaitingCalls = 256;

/** Orchestrators commonly kill a process 30 s after asking it to stop. */
const shutdownTimeoutMs = 10_000;

/** The calls of this process that have hooks, from before their prepare until those hooks have run. */
const waitingCalls = new Set<ScopeState>();

/** Counts a call against the limit, or throws. `settleHooks` must follow. */
export function admitHooks(scope: ScopeState): void {
  if (waitingCalls.size >= maxWaitingCalls) {
    throw new RetryableError(
      `${maxWaitingCalls} calls are already waiting to run their after-commit hooks; try again later`,
    );
  }
  waitingCalls.add(scope);
}

/** Runs or drops a callee's hooks. `vote` is the reply to `end`, if that has succeeded. */
export async function settleHooks(scope: ScopeState, vote: Ending | undefined): Promise<void> {
  try {
    if (!vote || !waitingCalls.has(scope)) return;
    const outcome = scope.isReadOnly ? 'committed' : await awaitCommit(scope, vote);
    if (outcome === 'committed') {
      const failureCount = await scope.runHooks('commit');
      for (let number = 0; number < failureCount; number++)
        await countFailure(scope.agent, { expired: false });
    } else if (outcome === undefined) {
      scope.agent.onError(
        new SynodError(`the after-commit hooks of ${scope.gtid} expired before its outcome was known`),
      );
      await countFailure(scope.agent, { expired: true });
    }
  } finally {
    waitingCalls.delete(scope);
  }
}

/** Waits for the hooks of one client. Those that outlast the timeout expire, so that the process can exit. */
export async function waitForHooks(agent: Agent): Promise<void> {
  const endsAt = performance.now() + shutdownTimeoutMs;
  for (const scope of [...waitingCalls].filter((waiting) => waiting.agent === agent)) {
    while (waitingCalls.has(scope) && performance.now() < endsAt) await sleep(10);
    waitingCalls.delete(scope);
  }
}

async function awaitCommit(
  scope: ScopeState,
  { ticket, timeout_ms = 0 }: Ending,
): Promise<string | undefined> {
  if (!ticket) return 'aborted';
  const expiresAt = performance.now() + timeout_ms;
  while (waitingCalls.has(scope) && performance.now() < expiresAt) {
    try {
      const request = { op: 'await_commit', ticket };
      const [channel, { outcome }] = await scope.agent.open<{ outcome?: string }>(request, pollTimeoutMs);
      scope.agent.release(channel);
      if (outcome) return outcome;
    } catch {
      await sleep(reconnectDelayMs);
    }
  }
  return undefined;
}

async function countFailure(agent: Agent, { expired }: { expired: boolean }): Promise<void> {
  try {
    const [channel] = await agent.open({ op: 'hook_failed', expired }, timeoutMs);
    agent.release(channel);
  } catch {
    // The failure has been logged, and only the agent's metric misses it.
  }
}
