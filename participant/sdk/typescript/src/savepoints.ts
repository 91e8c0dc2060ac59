/**
 * A savepoint covers one database, but the application expects its rollback to undo the whole block. So each savepoint
 * records the other work of its block, and the agent fails the scope if any of that would commit after the rollback.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import type { BranchState } from './branch.ts';
import type { ScopeState } from './scope.ts';

/** The field `undone` of the request `end`. */
export interface Undone {
  calls: string[];
  steps: string[];
  databases: string[];
}

/** The innermost savepoint whose block the calling code is part of. */
const innermost = new AsyncLocalStorage<Savepoint | undefined>();

export class Savepoint {
  readonly scope: ScopeState;
  readonly branch: BranchState;
  readonly name: string;
  /** This savepoint and those of its scope that enclose it, outermost first. */
  readonly chain: readonly Savepoint[];
  state: 'open' | 'committed' | 'rolled back' = 'open';
  /** Whether other code has sent a statement since, which a rollback would undo too. */
  isShared = false;
  // These three hold the work of its own block, without that of nested savepoints.
  readonly calls: string[] = [];
  readonly steps: string[] = [];
  readonly writtenBranches = new Set<BranchState>();

  constructor(scope: ScopeState, branch: BranchState, name: string) {
    this.scope = scope;
    this.branch = branch;
    this.name = name;
    this.chain = [...ownSavepoints(scope), this];
  }

  /** Runs the savepoint's block. */
  enter<T>(work: () => T | PromiseLike<T>): Promise<T> {
    return innermost.run(this, async () => await work());
  }
}

export function innermostSavepoint(): Savepoint | undefined {
  return innermost.getStore();
}

/** Returns the scope's savepoints whose blocks the calling code is part of, outermost first. */
export function ownSavepoints(scope: ScopeState): readonly Savepoint[] {
  const savepoint = innermost.getStore();
  return savepoint?.scope === scope ? savepoint.chain : [];
}

/** Runs work that belongs to the whole scope, whichever block has caused it. */
export function withoutSavepoints<T>(work: () => T): T {
  return innermost.run(undefined, work);
}

/** Returns a hook that does nothing if one of the calling code's savepoints has rolled back by then. */
export function unlessRolledBack(scope: ScopeState, hook: () => unknown): () => unknown {
  const savepoints = ownSavepoints(scope);
  return () => (savepoints.some(hasRolledBack) ? undefined : hook());
}

/** Returns the work that the rollbacks of these savepoints were meant to undo and could not, if there is any. */
export function findUndone(savepoints: Iterable<Savepoint>): Undone | undefined {
  const calls: string[] = [];
  const steps: string[] = [];
  const databases = new Set<string>();
  for (const savepoint of savepoints) {
    const rolledBack = savepoint.chain.filter(hasRolledBack);
    if (rolledBack.length === 0) continue;
    calls.push(...savepoint.calls);
    steps.push(...savepoint.steps);
    for (const written of savepoint.writtenBranches) {
      if (!rolledBack.some(({ branch }) => branch === written)) databases.add(written.database);
    }
  }
  const count = calls.length + steps.length + databases.size;
  return count > 0 ? { calls, steps, databases: [...databases] } : undefined;
}

function hasRolledBack({ state }: Savepoint): boolean {
  return state === 'rolled back';
}
