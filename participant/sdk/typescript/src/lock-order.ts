/**
 * A lock protects only the reads that follow it, and `Promise.all` can start both at once. So a lock waits for the
 * enlistments in progress, whose snapshots the agent then checks, and the scope's other work waits for the lock.
 */

export class LockOrder {
  readonly #enlistments: Promise<unknown>[] = [];
  #pendingCount = 0;
  /** In the order of the calls, which the statements of a connection must keep. */
  readonly #waiting: (() => void)[] = [];

  async lock<T>(request: () => Promise<T>): Promise<T> {
    this.#pendingCount++;
    try {
      await Promise.allSettled(this.#enlistments);
      return await request();
    } finally {
      if (--this.#pendingCount === 0) for (const start of this.#waiting.splice(0)) start();
    }
  }

  enlist<T>(begin: () => Promise<T>): Promise<T> {
    return this.afterLocks(() => {
      const enlistment = begin();
      this.#enlistments.push(enlistment);
      return enlistment;
    });
  }

  /** Calls `start` once no lock is pending, and so usually at once. It must not throw. */
  afterLocks<T>(start: () => Promise<T>): Promise<T> {
    if (this.#pendingCount === 0) return start();
    return new Promise((resolve) => this.#waiting.push(() => resolve(start())));
  }
}
