package synod

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// A rollback waits for a running statement. After this long, the agent terminates the connection instead.
const rollbackWait = 500 * time.Millisecond

type scopeKind int

const (
	initiatorScope scopeKind = iota
	calleeScope
	consumerScope
	barrierScope
	// A step's confirm or cancel.
	stepScope
)

// scope is one attempt of a transaction, one incoming call, or one run of a handler.
type scope struct {
	client *Client
	kind   scopeKind
	// Only an initiator and a callee have one.
	gtid string
	// Set on a read-only route, whose database rejects writes.
	isReadOnly bool
	// Set if the channel is a worker's, which keeps it after the scope.
	isJob bool
	// The binding of the context from which the scope was opened.
	origin   binding
	openedAt time.Time
	deadline time.Time
	// Limits the wait for a connection. It is 0 for a consumer, which waits until its deadline.
	lockTimeout time.Duration
	// The scripts that came with the opening reply, by database.
	offers map[string]*branchScripts
	// Whether a step may have run. Until the reply to `end` says otherwise, each call counts as one.
	ranStep atomic.Bool
	// Whether [Lock] has succeeded.
	hasLock atomic.Bool
	// Why a branch could not begin, if that was the first failure.
	enlistFailure atomic.Pointer[appError]
	// The error to report if a job's deadline passes now, because it is waiting for a connection.
	stall atomic.Pointer[appError]

	// The latest error of a statement. The work may quote it without wrapping it.
	statementError atomic.Pointer[error]
	savepoints     savepointLog

	// The work's context. The cause of its cancellation is the scope's first failure.
	ctx    context.Context
	cancel context.CancelCauseFunc
	// Cancelled only if the deadline passes before the scope has ended.
	expiry     context.Context
	stopTimers func()

	mu       sync.Mutex
	isEnding bool
	// The number of nested transactions and statements in progress.
	runningCount   int
	pools          []*Pool
	beforeEnd      []func() error
	afterAbort     []func()
	afterCommit    []commitHook
	isRollbackOnly bool

	// Set when the scope has ended.
	outcome Outcome
	// The work has succeeded, and has rolled back only because of [SetRollbackOnly].
	hasRefused    bool
	holdsHookSlot bool

	requesting sync.Mutex
	channel    scopeChannel
	// The reply to `end` has arrived.
	isChannelReusable bool
	// The offers expire with the first call.
	hasCalled bool
	// The databases on which the agent is known to reject a branch.
	rejected []string

	// Held while a branch begins, and during the wait for [Lock], so that no branch takes a snapshot before the grant. It
	// precedes the lock requesting.
	enlisting sync.Mutex
	branches  []*enlistment
	// By database. It includes a branch that could not begin. A change also needs the lock requesting.
	reports map[string]*branchReport
}

func (c *Client) newScope(ctx context.Context, kind scopeKind, ch scopeChannel, opening reply) *scope {
	timeout := time.Duration(opening.TimeoutMS) * time.Millisecond
	now := time.Now()
	s := &scope{
		client:      c,
		kind:        kind,
		gtid:        opening.GTID,
		origin:      bindingOf(ctx),
		openedAt:    now,
		deadline:    now.Add(timeout),
		lockTimeout: time.Duration(opening.LockTimeoutMS) * time.Millisecond,
		offers:      opening.Branches,
		rejected:    opening.Rejected,
		reports:     map[string]*branchReport{},
		channel:     ch,
	}
	ctx, stopDeadline := context.WithDeadlineCause(withBinding(ctx, binding{scope: s}), s.deadline, errDeadline)
	s.ctx, s.cancel = context.WithCancelCause(ctx)

	expiry, expire := context.WithCancelCause(context.Background())
	timer := time.AfterFunc(timeout, func() {
		<-s.ctx.Done()
		expire(errDeadline)
	})
	s.expiry = expiry
	s.stopTimers = func() {
		timer.Stop()
		stopDeadline()
	}
	return s
}

// run runs the application's work and ends the scope, also after a panic. It returns the agent's last reply.
func (s *scope) run(work func(context.Context) error) (ending reply, err error) {
	err = errPanic
	defer func() {
		ending, err = s.conclude(err)
		s.runAbortHooks()
		s.dispatchCommitHooks(ending)
	}()
	return ending, s.perform(work)
}

// runAbortHooks runs the functions of [AfterAbort] if the scope has aborted.
func (s *scope) runAbortHooks() {
	hooks := s.takeAbortHooks()
	if s.outcome == Aborted {
		for _, hook := range hooks {
			hook()
		}
	}
}

// takeAbortHooks removes the functions of [AfterAbort], and returns them, latest first.
func (s *scope) takeAbortHooks() []func() {
	s.mu.Lock()
	defer s.mu.Unlock()
	hooks := s.afterAbort
	s.afterAbort = nil
	slices.Reverse(hooks)
	return hooks
}

// perform runs the work, and then the functions of [BeforeEnd].
func (s *scope) perform(work func(context.Context) error) error {
	if carrier := s.origin.carrier; carrier != nil {
		if !carrier.open.CompareAndSwap(nil, s) {
			return errCarrierInUse
		}
		defer carrier.open.Store(nil)
		if carrier.attach != nil {
			detach := carrier.attach(s.ctx)
			defer detach()
		}
	}
	marked := s
	if s.kind == stepScope {
		// A confirm or cancel commits on its own.
		marked = nil
	}
	if err := runMarked(marked, func() error { return work(s.ctx) }); err != nil {
		return err
	}
	for hook := s.takeEndHook(); hook != nil; hook = s.takeEndHook() {
		if err := hook(); err != nil {
			return err
		}
	}
	return nil
}

// takeEndHook removes and returns the oldest function of [BeforeEnd], if any. One that enlists a pool may add another.
func (s *scope) takeEndHook() (hook func() error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.beforeEnd) > 0 {
		hook, s.beforeEnd = s.beforeEnd[0], s.beforeEnd[1:]
	}
	return hook
}

// stopWork makes the scope reject further work. It takes the work's result, and returns the scope's failure, if any.
func (s *scope) stopWork(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isEnding = true
	s.afterCommit = slices.DeleteFunc(s.afterCommit, func(hook commitHook) bool { return s.savepoints.isAbandoned(hook.effect) })
	switch cause := context.Cause(s.ctx); {
	case cause == nil && err == nil && s.runningCount > 0:
		err = errStillRunning
	case cause == nil && err == nil && s.isRollbackOnly:
		err = errRollbackOnly
		s.hasRefused = true
	case err == nil, cause == errDeadline && errors.Is(err, context.DeadlineExceeded):
		err = cause
	case cause != nil && !errors.Is(err, cause):
		// The work's error is often only the consequence of the earlier failure.
		err = fmt.Errorf("%w: %w", cause, err)
	}
	if err != nil {
		s.cancel(err)
	}
	return err
}

// recordStall records until stop is called that a job is waiting for its database. A driver may ignore its context while it
// waits for a silent server, and that outage must not count as a timeout of the handler.
func (s *scope) recordStall() (stop func()) {
	stall := &appError{Message: "no connection was ready", EnlistTimeoutMS: max(s.remaining().Milliseconds(), 1)}
	s.stall.Store(stall)
	return func() {
		s.stall.Store(nil)
		if s.remaining() == 0 {
			s.enlistFailure.Store(stall)
		}
	}
}

// failToEnlist records why a branch could not begin, unless the scope has failed before. timeout is the time that it had.
func (s *scope) failToEnlist(ctx context.Context, err error, timeout time.Duration) {
	if cause := context.Cause(s.ctx); cause != nil && cause != errDeadline {
		return
	}
	described := s.describe(err)
	described.EnlistTimeoutMS = max(timeout.Milliseconds(), 1)
	// Without a server's own error, no host has responded or matched target_session_attrs.
	isUnreachable := described.Code == "" && !errors.As(err, new(*Error)) && ctx.Err() == nil
	described.Retryable = described.Retryable || isUnreachable
	s.enlistFailure.CompareAndSwap(nil, described)
}

func (s *scope) remaining() time.Duration { return max(time.Until(s.deadline), 0) }

// request sends a request in the open scope. If ctx interrupts it, the scope cannot commit.
func (s *scope) request(ctx context.Context, req request) (reply, error) {
	s.requesting.Lock()
	defer s.requesting.Unlock()
	return s.requestLocked(ctx, req)
}

// requestLocked is [scope.request] for a caller that holds the lock requesting.
func (s *scope) requestLocked(ctx context.Context, req request) (reply, error) {
	if err := cmp.Or(s.checkOpen(), context.Cause(ctx)); err != nil {
		return reply{}, err
	}
	r, err := s.channel.request(ctx, req, time.Until(s.deadline)+agentTimeout)
	isUnanswered := err != nil && r.Error == ""
	if isUnanswered || hasKind(err, ErrOverlap) {
		s.cancel(err)
	}
	return r, err
}

// fail aborts the scope, unless err is nil or the work has returned already. It returns err.
func (s *scope) fail(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil && !s.isEnding {
		s.cancel(err)
	}
	return err
}

func (s *scope) hasEnded() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isEnding
}

func (s *scope) checkOpen() error {
	if s.hasEnded() {
		return errEnded
	}
	return context.Cause(s.ctx)
}

// enter records work that prevents the commit until [scope.leave]. It fails unless the scope is open.
func (s *scope) enter() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isEnding {
		return errEnded
	}
	if err := context.Cause(s.ctx); err != nil {
		return err
	}
	s.runningCount++
	return nil
}

func (s *scope) leave() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.runningCount--
}

// usePool records that the work's errors may come from this pool's driver.
func (s *scope) usePool(pool *Pool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !slices.Contains(s.pools, pool) {
		s.pools = append(s.pools, pool)
	}
}

func (s *scope) usedPools() []*Pool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.pools
}

func withTimeout(timeout time.Duration, req request) request {
	if timeout != 0 {
		req["timeout_ms"] = max(timeout.Milliseconds(), 1)
	}
	return req
}

func withDatabase(name string, req request) request {
	if name != "" {
		req["database"] = name
	}
	return req
}
