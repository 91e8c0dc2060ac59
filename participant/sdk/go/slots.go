package synod

// The queue for a pool's connections. "Pools" in participant/sdk/protocol.md specifies it.

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// A pool that has waiters and grants no slot for this long is stalled, and may be part of a deadlock.
	stallThreshold = 25 * time.Millisecond
	// How long a pool keeps a slot for callees after one of them was a deadlock's victim.
	reservationTime = 5 * time.Second
	// The protocol's limit for `pool_wait`.
	maxReportedHolders = 64
	// How many more grants than waiters are remembered, so that the wait of a burst can be estimated.
	spareGrantTimes = 1024
	// A queue is flooded once it has admitted this many scopes without becoming empty, and has served at most half of them.
	maxBurstSize = 200
	// The fraction of its time limit for which a transaction may have to wait, during a burst and in a standing queue.
	burstWaitDivisor    = 4
	standingWaitDivisor = 20
)

// slotQueue grants slots, each of which is the right to one of a pool's connections. Its methods take the pool's current
// limit of connections, since that can change.
type slotQueue struct {
	mu      sync.Mutex
	holders map[*scope]bool
	waiters waiterList
	// The waiters that began in [Outside]. They are in waiters too.
	outsiders    waiterList
	arrivalCount uint64
	// When the queue last became non-empty, followed by the time of each grant since then.
	progress []time.Time
	// Whether the queue has outgrown a burst since it was last empty.
	isFlooded bool
	// Nil unless a waiter has asked for [slotQueue.stalled].
	stall chan struct{}
	// See [slotQueue.reserveForCallees].
	reservedUntil time.Time
}

// slotRequest is a scope that waits for a slot.
type slotRequest struct {
	scope *scope
	// Hexadecimal digits that sort the oldest scope first.
	age     string
	arrival uint64
	granted chan struct{}
}

func (r *slotRequest) isGranted() bool {
	select {
	case <-r.granted:
		return true
	default:
		return false
	}
}

// enqueue requests a slot. It returns nil if the pool is overloaded, so that the scope would probably wait too long.
func (q *slotQueue) enqueue(s *scope, limit int, now time.Time) *slotRequest {
	waiter := &slotRequest{scope: s, age: ageOf(s), granted: make(chan struct{})}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.holders == nil {
		q.holders = map[*scope]bool{}
	}
	// The limit may have been raised.
	q.grant(limit, now)
	if len(q.waiters) == 0 {
		q.progress = append(q.progress[:0], now)
		q.isFlooded = false
	}
	q.arrivalCount++
	waiter.arrival = q.arrivalCount
	if s.gtid != "" && q.isOverloadedFor(waiter, limit, now) {
		return nil
	}
	q.waiters.insert(waiter)
	if grantCount := len(q.progress) - 1; grantCount+len(q.waiters) >= maxBurstSize && len(q.waiters) >= grantCount {
		q.isFlooded = true
	}
	if s.origin.suspended != nil {
		q.outsiders.insert(waiter)
	}
	q.grant(limit, now)
	return waiter
}

// withdraw gives up a place in the queue, or the slot if that has been granted in the meantime.
func (q *slotQueue) withdraw(waiter *slotRequest, limit int, now time.Time) {
	q.mu.Lock()
	q.dequeue(waiter)
	q.mu.Unlock()
	q.release(waiter.scope, limit, now)
}

// release gives up the scope's slot, if it has one.
func (q *slotQueue) release(s *scope, limit int, now time.Time) {
	q.mu.Lock()
	defer q.mu.Unlock()
	delete(q.holders, s)
	q.grant(limit, now)
}

// reserveForCallees keeps initiators from holding all slots for reservationTime. If two services call each other, their
// queued initiators would otherwise fill both pools again after each victim.
func (q *slotQueue) reserveForCallees(now time.Time) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.reservedUntil = now.Add(reservationTime)
}

// grantFreeSlots is for the end of a reservation, at which no scope needs to arrive or leave.
func (q *slotQueue) grantFreeSlots(limit int, now time.Time) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.grant(limit, now)
}

// stalled returns a channel that is closed once the pool is stalled. All waiters share one timer, so a queue that moves
// wakes only those that get a slot.
func (q *slotQueue) stalled() <-chan struct{} {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.stall == nil {
		q.stall = make(chan struct{})
		time.AfterFunc(q.timeUntilStall(), q.checkStall)
	}
	return q.stall
}

// youngestHolders returns the field `holders` of `pool_wait`.
func (q *slotQueue) youngestHolders() (gtids []string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for holder := range q.holders {
		if holder.gtid != "" {
			gtids = append(gtids, holder.gtid)
		}
	}
	slices.Sort(gtids)
	return gtids[max(len(gtids)-maxReportedHolders, 0):]
}

func (q *slotQueue) checkStall() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if remaining := q.timeUntilStall(); remaining > 0 && len(q.waiters) > 0 {
		time.AfterFunc(remaining, q.checkStall)
		return
	}
	close(q.stall)
	q.stall = nil
}

func (q *slotQueue) timeUntilStall() time.Duration {
	return stallThreshold - time.Since(q.progress[len(q.progress)-1])
}

// isOverloadedFor expects the waiters ahead of a new one to take as long as the same number of recent grants did.
func (q *slotQueue) isOverloadedFor(waiter *slotRequest, limit int, now time.Time) bool {
	aheadCount := q.countAhead(waiter, limit, now)
	slotCount := limit - 1
	expectedWait := now.Sub(q.progress[max(len(q.progress)-1-aheadCount, 0)])
	timeLimit := min(waiter.scope.lockTimeout, waiter.scope.deadline.Sub(now))
	return aheadCount >= slotCount && expectedWait > q.tolerableWait(timeLimit, now)
}

// tolerableWait is shorter once the queue is too large or too old for a burst, as in CoDel.
func (q *slotQueue) tolerableWait(timeLimit time.Duration, now time.Time) time.Duration {
	if isStanding := q.isFlooded || now.Sub(q.progress[0]) > timeLimit; isStanding {
		return timeLimit / standingWaitDivisor
	}
	return timeLimit / burstWaitDivisor
}

func (q *slotQueue) countAhead(waiter *slotRequest, limit int, now time.Time) int {
	olderOutsiderCount, _ := q.outsiders.search(waiter)
	if q.isChild(waiter.scope) {
		return q.countChildren(q.outsiders[:olderOutsiderCount])
	}
	olderCount, _ := q.waiters.search(waiter)
	aheadCount := olderCount + q.countChildren(q.outsiders[olderOutsiderCount:])
	if waiter.scope.kind != initiatorScope && !q.admitsInitiator(limit, now) {
		// A reservation lets it pass the initiators.
		for _, older := range q.waiters[:olderCount] {
			if older.scope.kind == initiatorScope && !q.isChild(older.scope) {
				aheadCount--
			}
		}
	}
	return aheadCount
}

func (q *slotQueue) countChildren(waiters waiterList) (count int) {
	for _, waiter := range waiters {
		if q.isChild(waiter.scope) {
			count++
		}
	}
	return count
}

func (q *slotQueue) grant(limit int, now time.Time) {
	for next := q.nextWaiter(limit, now); next != nil; next = q.nextWaiter(limit, now) {
		q.dequeue(next)
		q.holders[next.scope] = true
		close(next.granted)
		q.progress = append(q.progress, now)
	}
	q.progress = q.progress[max(len(q.progress)-len(q.waiters)-spareGrantTimes, 0):]
}

// nextWaiter returns the waiter that gets a slot now, if any. One connection is left for other work.
//
// A holder may be waiting for a transaction that it has begun with [Outside], so such a child goes first. It gets the last
// connection only if no other child holds a slot, because none might be released otherwise.
func (q *slotQueue) nextWaiter(limit int, now time.Time) *slotRequest {
	freeCount := limit - len(q.holders)
	if freeCount < 1 || len(q.waiters) == 0 {
		return nil
	}
	child := q.oldestChild()
	if freeCount > 1 {
		return cmp.Or(child, q.oldestAdmitted(limit, now))
	}
	for holder := range q.holders {
		if q.isChild(holder) {
			return nil
		}
	}
	return child
}

func (q *slotQueue) oldestAdmitted(limit int, now time.Time) *slotRequest {
	admitsInitiator := q.admitsInitiator(limit, now)
	for _, waiter := range q.waiters {
		if admitsInitiator || waiter.scope.kind != initiatorScope {
			return waiter
		}
	}
	return nil
}

func (q *slotQueue) admitsInitiator(limit int, now time.Time) bool {
	if !now.Before(q.reservedUntil) {
		return true
	}
	initiatorCount := 0
	for holder := range q.holders {
		if holder.kind == initiatorScope {
			initiatorCount++
		}
	}
	slotCount := limit - 1
	return initiatorCount == 0 || initiatorCount+1 < slotCount
}

func (q *slotQueue) oldestChild() *slotRequest {
	for _, waiter := range q.outsiders {
		if q.isChild(waiter.scope) {
			return waiter
		}
	}
	return nil
}

func (q *slotQueue) isChild(s *scope) bool { return q.holders[s.origin.suspended] }

func (q *slotQueue) dequeue(waiter *slotRequest) {
	q.waiters.remove(waiter)
	q.outsiders.remove(waiter)
}

// ageOf relies on a gtid being a UUIDv7, whose first 12 digits are the Unix time in milliseconds.
func ageOf(s *scope) string {
	if s.gtid == "" {
		return fmt.Sprintf("%012x", s.openedAt.UnixMilli())
	}
	return strings.ReplaceAll(s.gtid, "-", "")
}

// waiterList is sorted by age, and then by arrival.
type waiterList []*slotRequest

func (l *waiterList) search(waiter *slotRequest) (index int, found bool) {
	return slices.BinarySearchFunc(*l, waiter, func(a, b *slotRequest) int {
		return cmp.Or(cmp.Compare(a.age, b.age), cmp.Compare(a.arrival, b.arrival))
	})
}

func (l *waiterList) insert(waiter *slotRequest) {
	index, _ := l.search(waiter)
	*l = slices.Insert(*l, index, waiter)
}

func (l *waiterList) remove(waiter *slotRequest) {
	if index, found := l.search(waiter); found {
		*l = slices.Delete(*l, index, index+1)
	}
}
