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
//
// The oldest scope goes first, and the last connection is left for [Outside]. A holder may be waiting for a scope that it
// has begun there, so deeper scopes go before all others. One that is deeper than all holders also gets the last
// connection, because no other might be released.
type slotQueue struct {
	mu sync.Mutex
	// With their depths.
	holders      map[*scope]int
	waiters      waiterList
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
	// The number of holders in whose [Outside] the scope has begun.
	depth int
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

// yieldsToCallees reports whether a reservation skips it.
func (r *slotRequest) yieldsToCallees() bool { return r.scope.kind == initiatorScope && r.depth == 0 }

// enqueue requests a slot. It returns nil if the pool is overloaded, so that the scope would probably wait too long.
func (q *slotQueue) enqueue(s *scope, limit int, now time.Time) *slotRequest {
	waiter := &slotRequest{scope: s, age: ageOf(s), granted: make(chan struct{})}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.holders == nil {
		q.holders = map[*scope]int{}
	}
	// The limit may have been raised.
	q.grant(limit, now)
	if len(q.waiters) == 0 {
		q.progress = append(q.progress[:0], now)
		q.isFlooded = false
	}
	q.arrivalCount++
	waiter.arrival = q.arrivalCount
	waiter.depth = q.depthOf(s)
	if s.gtid != "" && q.isOverloadedFor(waiter, limit, now) {
		return nil
	}
	q.waiters.insert(waiter)
	if grantCount := len(q.progress) - 1; grantCount+len(q.waiters) >= maxBurstSize && len(q.waiters) >= grantCount {
		q.isFlooded = true
	}
	q.grant(limit, now)
	return waiter
}

// withdraw gives up a place in the queue, or the slot if that has been granted in the meantime.
func (q *slotQueue) withdraw(waiter *slotRequest, limit int, now time.Time) {
	q.mu.Lock()
	q.waiters.remove(waiter)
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
	olderCount, _ := q.waiters.search(waiter)
	if waiter.yieldsToCallees() || q.admitsInitiator(limit, now) {
		return olderCount
	}
	aheadCount := 0
	for _, older := range q.waiters[:olderCount] {
		if !older.yieldsToCallees() {
			aheadCount++
		}
	}
	return aheadCount
}

func (q *slotQueue) grant(limit int, now time.Time) {
	for next := q.nextWaiter(limit, now); next != nil; next = q.nextWaiter(limit, now) {
		q.waiters.remove(next)
		q.holders[next.scope] = next.depth
		close(next.granted)
		q.progress = append(q.progress, now)
	}
	q.progress = q.progress[max(len(q.progress)-len(q.waiters)-spareGrantTimes, 0):]
}

// nextWaiter returns the waiter that gets a slot now, if any.
func (q *slotQueue) nextWaiter(limit int, now time.Time) *slotRequest {
	freeCount := limit - len(q.holders)
	admitsInitiator := q.admitsInitiator(limit, now)
	index := slices.IndexFunc(q.waiters, func(waiter *slotRequest) bool { return admitsInitiator || !waiter.yieldsToCallees() })
	if index < 0 || freeCount < 1 || freeCount == 1 && !q.mayTakeLast(q.waiters[index]) {
		return nil
	}
	return q.waiters[index]
}

func (q *slotQueue) mayTakeLast(waiter *slotRequest) bool {
	if waiter.depth == 0 {
		return false
	}
	for _, depth := range q.holders {
		if depth >= waiter.depth {
			return false
		}
	}
	return true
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

func (q *slotQueue) depthOf(s *scope) (depth int) {
	for ancestor := s.origin.suspended; ancestor != nil; ancestor = ancestor.origin.suspended {
		if _, isHolder := q.holders[ancestor]; isHolder {
			depth++
		}
	}
	return depth
}

// ageOf relies on a gtid being a UUIDv7, whose first 12 digits are the Unix time in milliseconds.
func ageOf(s *scope) string {
	if s.gtid == "" {
		return fmt.Sprintf("%012x", s.openedAt.UnixMilli())
	}
	return strings.ReplaceAll(s.gtid, "-", "")
}

// waiterList is sorted by descending depth, then by age, and then by arrival.
type waiterList []*slotRequest

func (l *waiterList) search(waiter *slotRequest) (index int, found bool) {
	return slices.BinarySearchFunc(*l, waiter, func(a, b *slotRequest) int {
		return cmp.Or(cmp.Compare(b.depth, a.depth), cmp.Compare(a.age, b.age), cmp.Compare(a.arrival, b.arrival))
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
