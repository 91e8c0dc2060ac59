/** The queue for a pool's connections. "Pools" in `participant/sdk/protocol.md` specifies it. */

/** A pool that has waiters and grants no slot for this long is stalled, and may be part of a deadlock. */
const stallThresholdMs = 25;

/** How long a pool keeps a slot for callees after one of them was a deadlock's victim. */
const reservationTimeMs = 5_000;

/** The protocol's limit for `pool_wait`. */
const maxReportedHolders = 64;

/** How many more grants than waiters are remembered, so that the wait of a burst can be estimated. */
const spareGrantTimes = 1024;

/** A queue is flooded once it has admitted this many scopes without becoming empty, and has served at most half of them. */
const maxBurstSize = 200;

/** The fraction of its time limit for which a transaction may have to wait, during a burst and in a standing queue. */
const burstWaitDivisor = 4;
const standingWaitDivisor = 20;

/** What the queue needs to know about a scope. */
export interface SlotOwner {
  readonly kind: string;
  /** Empty for a handler. */
  readonly gtid: string;
  /** As a Unix time. */
  readonly beganAtMs: number;
  /** The scope whose `outside` work has begun this one. */
  readonly parent?: SlotOwner;
}

export interface SlotRequest {
  readonly owner: SlotOwner;
  /** The number of holders in whose `outside` work the scope has begun. */
  readonly depth: number;
  /** Hexadecimal digits that sort the oldest scope first. */
  readonly age: string;
  readonly arrival: number;
  isGranted: boolean;
  /** Called at the grant, and at a stall after `wakeAtStall`. */
  wake?: () => void;
}

/**
 * Grants slots, each of which is the right to one connection, to the oldest scope first. The last connection is left for `outside`.
 *
 * A holder may be waiting for a scope that it has begun there, so deeper scopes go first. One that is deeper than all holders also
 * gets the last connection, because no other might be released.
 */
export class SlotQueue {
  readonly #pool: { readonly maxConnections: number };
  readonly #now: () => number;
  /** With their depths. */
  readonly #holders = new Map<SlotOwner, number>();
  /** Sorted with `precedes`. */
  readonly #waiters: SlotRequest[] = [];
  #arrivalCount = 0;
  /** When the queue last became non-empty, followed by the time of each grant since then. */
  #progress: number[] = [];
  /** Whether the queue has outgrown a burst since it was last empty. */
  #isFlooded = false;
  /** The waiters that want to learn of a stall. They share one timer, so a queue that moves does not wake them. */
  readonly #watchers = new Set<SlotRequest>();
  #stallTimer: NodeJS.Timeout | undefined;
  #reservedUntil = -Infinity;

  constructor(pool: { readonly maxConnections: number }, now = () => performance.now()) {
    this.#pool = pool;
    this.#now = now;
  }

  /** Requests a slot. Returns nothing if the pool is overloaded, given how long the scope can wait. */
  enqueue(owner: SlotOwner, maxWaitMs: number): SlotRequest | undefined {
    const request = {
      owner,
      depth: this.#depthOf(owner),
      age: ageOf(owner),
      arrival: ++this.#arrivalCount,
      isGranted: false,
    };
    if (this.#waiters.length === 0) {
      this.#progress = [this.#now()];
      this.#isFlooded = false;
    }
    if (owner.gtid && this.#isOverloadedFor(request, maxWaitMs)) return undefined;
    insert(this.#waiters, request);
    const [grantCount, waiterCount] = [this.#progress.length - 1, this.#waiters.length];
    this.#isFlooded ||= grantCount + waiterCount >= maxBurstSize && waiterCount >= grantCount;
    this.#grant();
    return request;
  }

  /** Gives up a place in the queue, or the slot if that has been granted in the meantime. */
  withdraw(request: SlotRequest): void {
    this.#dequeue(request);
    this.release(request.owner);
  }

  /** Gives up the scope's slot, if it has one. */
  release(owner: SlotOwner): void {
    this.#holders.delete(owner);
    this.#grant();
  }

  /** Wakes a waiter once the pool is stalled. */
  wakeAtStall(request: SlotRequest): void {
    this.#watchers.add(request);
    if (!this.#stallTimer) this.#scheduleStallCheck();
  }

  /**
   * Keeps initiators from holding all slots for a few seconds. If two services call each other, their queued initiators would
   * otherwise fill both pools again after each victim.
   */
  reserveForCallees(): void {
    this.#reservedUntil = this.#now() + reservationTimeMs;
  }

  /** Returns the field `holders` of `pool_wait`. */
  youngestHolders(): string[] {
    const gtids = [...this.#holders.keys()].map(({ gtid }) => gtid).filter(Boolean);
    return gtids.sort().slice(-maxReportedHolders);
  }

  #scheduleStallCheck(): void {
    const delayMs = Math.max(stallThresholdMs - this.#msSinceGrant(0), 0);
    this.#stallTimer = setTimeout(() => this.#checkStall(), Math.ceil(delayMs));
  }

  #checkStall(): void {
    this.#stallTimer = undefined;
    // The pool may have stalled because of a reservation that has ended since.
    this.#grant();
    if (this.#msSinceGrant(0) >= stallThresholdMs) {
      for (const watcher of this.#watchers) watcher.wake?.();
      this.#watchers.clear();
    } else if (this.#watchers.size > 0) {
      this.#scheduleStallCheck();
    }
  }

  /** Returns the age of the grant that this many others have followed, or that of the queue if there were fewer. */
  #msSinceGrant(laterCount: number): number {
    const index = Math.max(this.#progress.length - 1 - laterCount, 0);
    return this.#now() - (this.#progress[index] as number);
  }

  /** Expects the waiters ahead of a new one to take as long as the same number of recent grants did. */
  #isOverloadedFor(request: SlotRequest, maxWaitMs: number): boolean {
    const aheadCount = this.#countAhead(request);
    const slotCount = this.#pool.maxConnections - 1;
    return aheadCount >= slotCount && this.#msSinceGrant(aheadCount) > this.#tolerableWaitMs(maxWaitMs);
  }

  /** Returns a shorter time once the queue is too large or too old for a burst, as in CoDel. */
  #tolerableWaitMs(maxWaitMs: number): number {
    const ageMs = this.#msSinceGrant(this.#progress.length - 1);
    const isStanding = this.#isFlooded || ageMs > maxWaitMs;
    return maxWaitMs / (isStanding ? standingWaitDivisor : burstWaitDivisor);
  }

  #countAhead(request: SlotRequest): number {
    const olderCount = countBefore(this.#waiters, request);
    if (yieldsToCallees(request) || this.#admitsInitiator()) return olderCount;
    return this.#waiters.slice(0, olderCount).filter((older) => !yieldsToCallees(older)).length;
  }

  #grant(): void {
    for (let next = this.#nextWaiter(); next; next = this.#nextWaiter()) {
      this.#dequeue(next);
      this.#holders.set(next.owner, next.depth);
      next.isGranted = true;
      next.wake?.();
      this.#progress.push(this.#now());
    }
    while (this.#progress.length > this.#waiters.length + spareGrantTimes) this.#progress.shift();
  }

  #nextWaiter(): SlotRequest | undefined {
    const freeCount = this.#pool.maxConnections - this.#holders.size;
    const admitsInitiator = this.#admitsInitiator();
    const first = this.#waiters.find((waiter) => admitsInitiator || !yieldsToCallees(waiter));
    if (!first || freeCount < 1) return undefined;
    const mayTakeLast = () => first.depth > 0 && this.#holders.values().every((depth) => depth < first.depth);
    return freeCount > 1 || mayTakeLast() ? first : undefined;
  }

  #admitsInitiator(): boolean {
    if (this.#now() >= this.#reservedUntil) return true;
    const initiatorCount = [...this.#holders.keys()].filter(({ kind }) => kind === 'initiator').length;
    const slotCount = this.#pool.maxConnections - 1;
    return initiatorCount === 0 || initiatorCount + 1 < slotCount;
  }

  #depthOf({ parent }: SlotOwner): number {
    return parent ? this.#depthOf(parent) + Number(this.#holders.has(parent)) : 0;
  }

  #dequeue(request: SlotRequest): void {
    remove(this.#waiters, request);
    this.#watchers.delete(request);
  }
}

/** Relies on a gtid being a UUIDv7, whose first 12 digits are the Unix time in milliseconds. */
function ageOf({ gtid, beganAtMs }: SlotOwner): string {
  return gtid.replaceAll('-', '') || beganAtMs.toString(16).padStart(12, '0');
}

/** Whether a reservation skips it. */
function yieldsToCallees({ owner, depth }: SlotRequest): boolean {
  return owner.kind === 'initiator' && depth === 0;
}

function precedes(one: SlotRequest, other: SlotRequest): boolean {
  if (one.depth !== other.depth) return one.depth > other.depth;
  return one.age === other.age ? one.arrival < other.arrival : one.age < other.age;
}

/** Returns the number of requests in a sorted list that precede this one, by binary search. */
function countBefore(sorted: SlotRequest[], request: SlotRequest): number {
  let low = 0;
  let high = sorted.length;
  while (low < high) {
    const middle = Math.floor((low + high) / 2);
    if (precedes(sorted[middle] as SlotRequest, request)) low = middle + 1;
    else high = middle;
  }
  return low;
}

function insert(sorted: SlotRequest[], request: SlotRequest): void {
  sorted.splice(countBefore(sorted, request), 0, request);
}

function remove(sorted: SlotRequest[], request: SlotRequest): void {
  const index = countBefore(sorted, request);
  if (sorted[index] === request) sorted.splice(index, 1);
}
