/** The seam through which `startTestMode` replaces the agent. Nothing else fills it. */

import type { Agent, Channel } from './agent.ts';
import type { Branch, BranchConnection, RegisteredPool } from './database.ts';
import type { ScopeState } from './scope.ts';
import type { Message } from './workers.ts';

export interface StandIn {
  connect(agent: Agent): Channel;
  /** Returns a connection on which a local transaction has begun. That transaction ends with the scope's outcome. */
  checkOut(scope: ScopeState, pool: RegisteredPool, branch: Branch): Promise<BranchConnection<object>>;
  /** Records messages, and returns the statement to run in their place. `branch` is that of an enlisted handle. */
  record(messages: Pick<Message, 'topic' | 'key' | 'body' | 'headers'>[], branch: Branch | undefined): string;
  isRedirected(transaction: object): boolean;
  onStatement(connection: object, sql: string): void;
  /** Called before and after each statement of a branch's work. */
  onBranchActivity(branch: Branch): void;
  /** Returns the registration that passes a mock through, or nothing if `target` is no mock. */
  poolForMock(target: unknown): RegisteredPool | undefined;
}

/** The test modes that are on, innermost last. */
export const standIns: StandIn[] = [];

export function standIn(): StandIn | undefined {
  return standIns.at(-1);
}

/** For integrations: whether this is a mock in test mode, which must be passed through. */
export function isMock(target: unknown): boolean {
  return standIn()?.poolForMock(target) !== undefined;
}

/**
 * For integrations: whether a test has passed this to `TestMode.redirect`, and no transaction has been nested in it since.
 * A scope may then open inside it.
 */
export function isTestTransaction(transaction: object): boolean {
  return standIn()?.isRedirected(transaction) ?? false;
}

/** For integrations: reports each statement on a pool's connection, so that the test mode notices rollbacks. */
export function reportStatement(connection: object, sql: string): void {
  standIn()?.onStatement(connection, sql);
}
