package synod

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// A rollback waits for a running statement. After this long, the agent terminates the connection instead.
	rollbackWait = 500 * time.Millisecond
	// How long a cancelled caller waits for the agent's rollback. Closing the channel aborts too.
	cancelWait = 2 * time.Second
)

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
	// The binding of the context from which the scope was opened.
	origin   binding
	deadline time.Time
	// Whether a step may have run. Until the reply to `end` says otherwise, each call counts as one.
	ranStep atomic.Bool
	// Why a branch could not begin, if that was the first failure.
	enlistFailure atomic.Pointer[appError]

	// The work's context. The cause of its cancellation is the scope's first failure.
	ctx    context.Context
	cancel context.CancelCauseFunc
	// Cancelled only if the deadline passes before the scope has ended.
	expiry     context.Context
	stopTimers func()

	mu       sync.Mutex
	isEnding bool
	// The number of nested transactions and statements in progress.
	runningCount int
	pools        []*Pool
	beforeEnd    []func() error
	afterAbort   []func()

	requesting sync.Mutex
	channel    *channel

	enlisting sync.Mutex
	branches  []*enlistment
}

func (c *Client) newScope(ctx context.Context, kind scopeKind, ch *channel, opening reply) *scope {
	timeout := time.Duration(opening.TimeoutMS) * time.Millisecond
	s := &scope{
		client:   c,
		kind:     kind,
		gtid:     opening.GTID,
		origin:   bindingOf(ctx),
		deadline: time.Now().Add(timeout),
		channel:  ch,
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

// run runs the application's work and ends the scope, also after a panic. It returns the reply to `end`.
func (s *scope) run(work func(context.Context) error) (ending reply, err error) {
	err = errPanic
	defer func() {
		failure := s.finishBranches(err)
		ending, err = s.end(failure)
		// A consumer or barrier without a failure has committed already, whatever the agent replies.
		agentHasAborted := s.gtid != "" && err != nil && !errors.Is(err, ErrInDoubt)
		hooks := s.takeAbortHooks()
		if failure != nil || agentHasAborted {
			for _, hook := range hooks {
				hook()
			}
		}
	}()
	return ending, s.perform(work)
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
		detach := carrier.attach(s.ctx)
		defer detach()
	}
	if err := work(s.ctx); err != nil {
		return err
	}
	s.mu.Lock()
	hooks := s.beforeEnd
	s.mu.Unlock()
	for _, hook := range hooks {
		if err := hook(); err != nil {
			return err
		}
	}
	return nil
}

// finishBranches takes the work's result. It runs each branch's `end` script, or rolls all back and returns why.
func (s *scope) finishBranches(err error) error {
	defer s.stopTimers()
	err = s.stopWork(err)
	s.enlisting.Lock()
	defer s.enlisting.Unlock()
	if err != nil {
		return rollBack(err, s.branches...)
	}
	needsBranch := s.kind == consumerScope || s.kind == barrierScope
	if needsBranch && len(s.branches) == 0 {
		return misuse("the handler returned without enlisting its database; " +
			"enlist it even if there is nothing to write, because that records that the handler has run")
	}
	// Wait for all of them, because the agent must not roll back while a prepare is running.
	results := make(chan error, len(s.branches))
	for _, branch := range s.branches {
		go func() { results <- branch.finish() }()
	}
	for range s.branches {
		err = cmp.Or(err, <-results)
	}
	return err
}

// stopWork makes the scope reject further work. It takes the work's result, and returns the scope's failure, if any.
func (s *scope) stopWork(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isEnding = true
	switch cause := context.Cause(s.ctx); {
	case cause == nil && err == nil && s.runningCount > 0:
		err = errStillRunning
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

// stallWait is how long after the deadline a driver that observes its context has returned.
const stallWait = 100 * time.Millisecond

// reportStall gives a message back to the agent unless stop is called before the deadline. A driver may ignore its context
// while it waits for a silent server, and the agent would count that as a timeout of the handler.
func (s *scope) reportStall() (stop func()) {
	timeout := time.Until(s.deadline)
	stall := &appError{Message: "no connection was ready", EnlistTimeoutMS: max(timeout.Milliseconds(), 1)}
	timer := time.AfterFunc(timeout+stallWait, func() {
		s.requesting.Lock()
		defer s.requesting.Unlock()
		if !s.hasEnded() {
			_, _ = s.channel.request(context.Background(), request{"op": "end", "error": stall}, agentTimeout)
			// The worker subscribes again once the handler has returned.
			s.channel.Close()
		}
	})
	return func() {
		timer.Stop()
		if !time.Now().Before(s.deadline) {
			s.enlistFailure.Store(stall)
		}
	}
}

// end reports the result to the agent, and returns its reply with the error for the application.
func (s *scope) end(failure error) (reply, error) {
	wait := max(time.Until(s.deadline), 0) + endGrace
	if errors.Is(failure, context.Canceled) || errors.Is(failure, context.DeadlineExceeded) {
		wait = cancelWait
	} else if failure != nil {
		wait = 2 * agentTimeout
	}
	described := cmp.Or(s.enlistFailure.Load(), s.describe(failure))
	// The application's context must not interrupt this request, or the outcome would be unknown.
	s.requesting.Lock()
	r, err := s.channel.request(context.Background(), request{"op": "end", "error": described}, wait)
	s.requesting.Unlock()
	if r.RanStep != nil {
		s.ranStep.Store(*r.RanStep)
	}
	belongsToWorker := s.kind == consumerScope || s.kind == stepScope
	if !belongsToWorker && !isLost(err) {
		s.client.release(s.channel)
	}

	var reported *Error
	switch {
	case !errors.As(err, &reported):
		// A barrier succeeds despite a failure if a concurrent duplicate has done the work.
		return r, err
	case failure != nil:
		return r, s.explain(failure, reported)
	case s.kind == initiatorScope && (reported.isLost || reported.Kind == ErrInDoubt):
		if committed, err := s.client.Resolve(context.Background(), s.gtid); committed || err != nil {
			return r, err
		}
		return r, retryable(s.gtid + " aborted, because its commit got no response")
	}
	return r, reported
}

// explain returns the application's own failure, wrapped in the agent's error if that adds information.
func (s *scope) explain(failure error, reported *Error) error {
	if errors.Is(failure, ErrInDoubt) {
		// The failure is not wrapped, because the caller would take the other transaction's outcome for this one's.
		message := "aborted, because an independent transaction is in doubt: " + failure.Error()
		return &Error{Kind: ErrAborted, Status: http.StatusInternalServerError, Message: message}
	}
	isFinal := errors.Is(failure, ErrUsage) || errors.Is(failure, ErrPermanent)
	mayRetry := reported.Kind == ErrRetryable && !isFinal
	if reported.isLost {
		mayRetry = s.describe(failure).Retryable
	}
	if !mayRetry && reported.Reason == "" {
		return failure
	}
	reported.cause = failure
	return reported
}

// request sends a request in the open scope. If ctx interrupts it, the scope cannot commit.
func (s *scope) request(ctx context.Context, req request) (reply, error) {
	s.requesting.Lock()
	defer s.requesting.Unlock()
	if err := cmp.Or(s.checkOpen(), context.Cause(ctx)); err != nil {
		return reply{}, err
	}
	r, err := s.channel.request(ctx, req, time.Until(s.deadline)+agentTimeout)
	if err != nil && r.Error == "" {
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
