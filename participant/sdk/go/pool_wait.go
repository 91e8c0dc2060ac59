package synod

// A scope's wait for a connection: first for a slot, and then for the driver's own pool.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"time"
)

const (
	// The time that a driver has for a login, even if the wait for a slot has used up the lock timeout.
	minCheckoutTimeout = time.Second
	// How soon a waiter checks again if it had nothing to report, or could not report it.
	reportRecheckDelay = 250 * time.Millisecond
)

// acquireSlot waits until the scope may take a connection.
func (p *Pool) acquireSlot(ctx context.Context, s *scope) error {
	waiter := p.slots.enqueue(s, p.limit(), time.Now())
	if waiter == nil {
		return overloaded(p.describe() + " is overloaded, so the transaction was rejected instead of queued; " +
			"retry later, reduce the load, or enlarge the pool")
	}
	if waiter.isGranted() {
		return nil
	}
	err := p.awaitSlot(ctx, waiter)
	if err != nil {
		p.slots.withdraw(waiter, p.limit(), time.Now())
	}
	return err
}

func (p *Pool) releaseSlot(s *scope) { p.slots.release(s, p.limit(), time.Now()) }

func (p *Pool) awaitSlot(ctx context.Context, waiter *slotRequest) error {
	s := waiter.scope
	var timedOut, mayReportAgain <-chan time.Time
	if s.lockTimeout > 0 && s.lockTimeout < s.remaining() {
		timer := time.NewTimer(s.lockTimeout)
		defer timer.Stop()
		timedOut = timer.C
	}
	var stalled <-chan struct{}
	if s.gtid != "" {
		stalled = p.slots.stalled()
	}
	for !waiter.isGranted() {
		select {
		case <-waiter.granted:
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-timedOut:
			return retryable(fmt.Sprintf("%s had no free connection within the lock timeout of %v; "+
				"enlarge the pool, shorten its transactions, or raise the agent's lock_timeout_ms", p.describe(), s.lockTimeout))
		case <-stalled:
			delay, err := p.reportWait(waiter)
			if err != nil {
				return err
			}
			stalled, mayReportAgain = nil, time.After(delay)
		case <-mayReportAgain:
			stalled = p.slots.stalled()
		}
	}
	return nil
}

// reportWait sends `pool_wait` if the waiter could be part of a deadlock. It returns the delay until the next report.
func (p *Pool) reportWait(waiter *slotRequest) (time.Duration, error) {
	s := waiter.scope
	// Another goroutine's request may take long, as one for a lock does.
	if !s.requesting.TryLock() {
		return reportRecheckDelay, nil
	}
	defer s.requesting.Unlock()
	if !s.mayBlockOthers() {
		return reportRecheckDelay, nil
	}
	holders := p.slots.youngestHolders()
	if len(holders) == 0 || waiter.isGranted() {
		return reportRecheckDelay, nil
	}
	// An interruption would close the channel, which the scope still needs.
	req := withDatabase(p.Database, request{"op": "pool_wait", "holders": holders})
	r, err := s.channel.request(context.Background(), req, agentTimeout)
	if own := (*Error)(nil); s.kind == calleeScope && errors.As(err, &own) && own.Reason == "deadlock" {
		p.slots.reserveForCallees(time.Now())
		time.AfterFunc(reservationTime, func() { p.slots.grantFreeSlots(p.limit(), time.Now()) })
	}
	if err != nil || r.DelayMS == nil {
		return reportRecheckDelay, err
	}
	return time.Duration(*r.DelayMS) * time.Millisecond, nil
}

// mayBlockOthers reports whether the scope's transaction may hold a lock or a slot. The caller holds the lock requesting.
func (s *scope) mayBlockOthers() bool {
	return s.kind == calleeScope || len(s.reports) > 0 || s.hasCalled || s.ranStep.Load() || s.hasLock.Load()
}

// checkOut takes a connection from the driver's pool, which code outside any scope can exhaust. slotWait is how much of
// the lock timeout has passed.
func (p *Pool) checkOut(ctx context.Context, e *enlistment, slotWait time.Duration) (Branch, error) {
	guard := &Guard{enlistment: e}
	timeout := max(e.scope.lockTimeout-slotWait, minCheckoutTimeout)
	if e.scope.lockTimeout == 0 || timeout >= e.scope.remaining() {
		return p.Connect(ctx, guard)
	}
	giveUpAt := time.Now().Add(timeout)
	limited, cancel := context.WithDeadline(ctx, giveUpAt)
	defer cancel()
	branch, err := p.Connect(limited, guard)
	// A socket's deadline can expire before the context's timer has fired.
	if err != nil && ctx.Err() == nil && !time.Now().Before(giveUpAt) {
		// The driver's error is not wrapped, because the application would take it for its own deadline.
		return nil, retryable(fmt.Sprintf("%s provided no connection within the lock timeout of %v; check that the database is "+
			"reachable, and that other code does not exhaust the pool: %v", p.describe(), e.scope.lockTimeout, err))
	}
	return branch, err
}

func (p *Pool) limit() int { return cmp.Or(p.MaxConns(), math.MaxInt) }

func (p *Pool) describe() string {
	if p.Database == "" {
		return "the pool"
	}
	return "the pool of the database `" + p.Database + "`"
}
