package synod

import (
	"context"
	"fmt"
	"sync"
	"time"
)

// Each call that waits to run its hooks holds a connection to the agent.
const maxWaitingCalls = 256

// AfterCommit runs hook at most once, if this service's part of the context's transaction commits. Hooks run in order, and
// are lost if the process dies. An error or a panic is logged, and counted in the agent's metrics.
//
// An initiator runs its hooks before [Client.Transact] returns. A callee responds first, and runs them in the background;
// see [Client.WaitForHooks]. A hook's context is [Outside] the transaction, and has none of the request's values.
//
// The rollback of a local transaction on an enlisted handle drops the hooks that its goroutine has added since it began.
func AfterCommit(ctx context.Context, hook func(ctx context.Context) error) error {
	return updateTransaction(ctx, func(s *scope) {
		s.afterCommit = append(s.afterCommit, commitHook{run: hook, effect: s.record(&effect{kind: hookEffect})})
	})
}

type commitHook struct {
	run    func(context.Context) error
	effect *effect
}

// WaitForHooks waits until no call has hooks of [AfterCommit] left to run, or returns an error when ctx ends. Call it
// after the server has shut down, and before the process exits.
func (c *Client) WaitForHooks(ctx context.Context) error {
	c.hookSlots.mu.Lock()
	count, drained := c.hookSlots.count, c.hookSlots.drained
	c.hookSlots.mu.Unlock()
	if count == 0 {
		return nil
	}
	select {
	case <-drained:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("synod: some after-commit hooks have not run: %w", context.Cause(ctx))
	}
}

// reserveHookSlot fails a callee that is about to prepare, if it has hooks and cannot wait for its outcome.
func (s *scope) reserveHookSlot() error {
	if s.kind != calleeScope || s.isReadOnly || len(s.afterCommit) == 0 {
		return nil
	}
	if s.holdsHookSlot = s.client.hookSlots.tryAcquire(); !s.holdsHookSlot {
		return retryable(fmt.Sprintf("%d calls are waiting to run their after-commit hooks, which is the limit; "+
			"check for slow hooks and for callers that are slow to commit", maxWaitingCalls))
	}
	return nil
}

// dispatchCommitHooks runs the hooks of a scope that has ended, or starts to wait for its outcome.
func (s *scope) dispatchCommitHooks(ending reply) {
	hasVoted := s.outcome == Pending
	switch {
	case s.holdsHookSlot && hasVoted:
		go func() {
			defer s.client.hookSlots.release()
			if s.awaitCommit(ending) {
				s.runCommitHooks()
			}
		}()
	case s.holdsHookSlot:
		s.client.hookSlots.release()
	case s.outcome == Committed, s.isReadOnly && hasVoted:
		s.runCommitHooks()
	}
}

// awaitCommit takes the reply to a callee's `end`, and reports whether its branches are known to have committed.
func (s *scope) awaitCommit(ending reply) bool {
	c := s.client
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(ending.TimeoutMS)*time.Millisecond)
	defer cancel()
	for ctx.Err() == nil {
		ch, r, err := c.open(ctx, request{"op": "await_commit", "ticket": ending.Ticket}, pollTimeout)
		if err != nil {
			sleep(ctx, reconnectDelay)
			continue
		}
		c.release(ch)
		if r.Outcome != "" {
			return r.Outcome == "committed"
		}
	}
	c.config.Logger.Error("after-commit hooks expired before the outcome was known", "gtid", s.gtid)
	c.countFailedHook(true)
	return false
}

func (s *scope) runCommitHooks() {
	for _, hook := range s.afterCommit {
		// Not the request's context, which a framework may have reused by now.
		ctx := withBinding(context.Background(), binding{isOutside: true, suspended: s.origin.suspended})
		if err := protect(func() error { return hook.run(ctx) }); err != nil {
			s.client.config.Logger.Error("an after-commit hook failed", "gtid", s.gtid, "error", err)
			s.client.countFailedHook(false)
		}
	}
}

func (c *Client) countFailedHook(hasExpired bool) {
	ch, _, err := c.open(context.Background(), request{"op": "hook_failed", "expired": hasExpired}, agentTimeout)
	if err == nil {
		c.release(ch)
	}
}

// hookSlots counts the calls whose hooks are waiting or running.
type hookSlots struct {
	mu    sync.Mutex
	count int
	// Closed when the count returns to zero.
	drained chan struct{}
}

func (h *hookSlots) tryAcquire() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.count == maxWaitingCalls {
		return false
	}
	if h.count == 0 {
		h.drained = make(chan struct{})
	}
	h.count++
	return true
}

func (h *hookSlots) release() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.count--
	if h.count == 0 {
		close(h.drained)
	}
}
