package synod

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"path"
	"reflect"
	"runtime"
	"strconv"
	"time"
)

const (
	// How long `begin` and `retry` are repeated while no agent can serve them.
	beginTimeout   = 10 * time.Second
	resolveTimeout = 30 * time.Second
)

// Options configures a transaction. All fields are optional.
type Options struct {
	// Labels let an operator find the transaction, with `synod txn list --label order=17`.
	Labels map[string]string
	// Deadline limits each attempt. The agent's default is 30 s. With more than 300 s, the transaction cannot begin.
	Deadline time.Duration
	// Timeout limits all attempts together, as does the context's deadline. The agent's default is 60 s, or Deadline if
	// that is longer.
	Timeout time.Duration
	// MaxAttempts is how often the work may run after conflicts and outages. It defaults to 1.
	//
	// An abort restores the database, but not the program's memory. Allow more attempts only if the work loads everything
	// that it changes, and consumes nothing from outside, such as a request's body or a channel.
	MaxAttempts int
	// SkipVisibilityWait makes the commit return without waiting until the writes are readable. That is faster, but the
	// next read may miss them.
	SkipVisibilityWait bool
}

// Outcome is what is known about a transaction.
type Outcome int

// The outcomes of a transaction.
const (
	// Pending means that the transaction has not ended, as when a nested Transact returns.
	Pending Outcome = iota
	// Committed means that all of the transaction's work takes effect.
	Committed
	// Aborted means that none of it does.
	Aborted
	// InDoubt means that the transaction may have committed. Call [Client.Resolve] before repeating the work.
	InDoubt
)

func (o Outcome) String() string {
	return [...]string{"pending", "committed", "aborted", "in doubt"}[o]
}

// Result describes how a transaction has ended. It is valid with an error too.
type Result struct {
	// Outcome is that of the last attempt. All earlier attempts have aborted.
	Outcome Outcome
	// GTID is the id of the last attempt, or empty if none could begin.
	GTID string
	// Visible is false if some writes, in any service, may not be readable yet. They are durable in either case.
	Visible bool
}

// Transact runs work once in a global transaction, and commits if work returns nil.
//
// Cancelling ctx aborts the transaction. If the commit has begun by then, Transact still waits for the outcome. The result
// has that [Outcome], also with an error. Do not infer it from ctx.Err, or from the error of an errgroup around Transact.
// The error of work is returned as it is, or wrapped in an [Error] if Synod knows more. If work panics, Transact aborts the
// transaction before the panic continues.
//
// If ctx has a transaction already, work becomes part of it, and its outcome is [Pending]. The outer
// transaction aborts if work fails, or is still running when the outer work returns. Use [Outside] for an independent one.
func (c *Client) Transact(ctx context.Context, work func(ctx context.Context) error) (Result, error) {
	return c.TransactWith(ctx, Options{}, work)
}

// TransactWith is [Client.Transact] with options. Inside another transaction, that one's options apply instead.
func (c *Client) TransactWith(ctx context.Context, options Options, work func(ctx context.Context) error) (Result, error) {
	if err := checkCarrier(ctx); err != nil {
		return Result{Outcome: Aborted}, err
	}
	if bindingOf(ctx).scope != nil {
		return Result{GTID: GTID(ctx)}, joinOuter(ctx, work)
	}
	if err := checkBeginning(ctx); err != nil {
		return Result{Outcome: Aborted}, err
	}
	if deadline, ok := ctx.Deadline(); ok {
		if remaining := time.Until(deadline); options.Timeout == 0 || remaining < options.Timeout {
			options.Timeout = remaining
		}
	}
	txn := &initiator{client: c, route: Route{Name: nameOf(work)}, options: options, startedAt: time.Now()}
	result, err := txn.run(ctx, work)
	if result.Outcome == Aborted && errors.Is(err, ErrInDoubt) {
		// This is the cause of a cancellation before or between the attempts, as in an errgroup.
		err = abortedByDoubt(err)
	}
	if txn.ranStep {
		err = afterStep(err)
	}
	return result, err
}

// Resolve returns whether a transaction that was in doubt has committed. If it is undecided, it aborts. Resolve tries for
// up to 30 s, and then returns [ErrInDoubt].
func (c *Client) Resolve(ctx context.Context, gtid string) (committed bool, err error) {
	newRequest := func() request { return request{"op": "resolve", "gtid": gtid} }
	ch, r, err := c.openWithBackoff(ctx, newRequest, endGrace, time.Now().Add(resolveTimeout))
	if err != nil {
		// The cause is not wrapped, because it would match ErrAborted.
		message := fmt.Sprintf("%s may have committed: %v", gtid, err)
		return false, &Error{Kind: ErrInDoubt, Status: http.StatusInternalServerError, GTID: gtid, Message: message}
	}
	c.release(ch)
	return r.Outcome == "committed", nil
}

// Lock waits for a lock, and returns its fencing token. The transaction commits only while it holds the lock. Only the
// initiator can take one. Take it before the first statement: above READ COMMITTED, it fails if a branch may already have a
// snapshot.
func Lock(ctx context.Context, name string) (token uint64, err error) {
	s, err := transactionOf(ctx)
	if err != nil {
		return 0, err
	}
	r, err := s.sendLock(cancelWith(ctx, s.ctx), name)
	if err != nil {
		return 0, err
	}
	s.hasLock.Store(true)
	return strconv.ParseUint(r.Token, 10, 64)
}

// initiator holds what the agent needs to know about a transaction's previous attempts.
type initiator struct {
	client    *Client
	options   Options
	route     Route
	startedAt time.Time
	attempts  int
	// The gtid of the latest attempt.
	previous string
	ranStep  bool
	// Whether an overloaded pool has rejected the latest attempt, in any service.
	wasOverloaded bool
	// Set in the test mode, for a route that requires a caller's transaction.
	standsForCaller bool
}

func (txn *initiator) run(ctx context.Context, work func(context.Context) error) (Result, error) {
	result := Result{Outcome: Aborted}
	for {
		s, err := txn.begin(ctx, txn.client.traceHeaders(ctx))
		if err != nil {
			return result, err
		}
		ending, err := s.run(work)
		result = Result{Outcome: s.outcome, GTID: s.gtid, Visible: ending.Visible}
		if result.Outcome != Aborted {
			return result, err
		}
		txn.attempts++
		txn.previous = s.gtid
		txn.ranStep = txn.ranStep || s.ranStep.Load()
		txn.wasOverloaded = ending.Reason == "overload"

		delay, mayRetry := txn.askForRetry(ctx, err)
		if !mayRetry {
			return result, err
		}
		txn.client.config.Logger.DebugContext(ctx, "retrying a transaction", "gtid", s.gtid, "error", err)
		if !sleep(ctx, delay) {
			return result, errors.Join(err, context.Cause(ctx))
		}
	}
}

func (txn *initiator) begin(ctx context.Context, traceHeaders map[string]string) (*scope, error) {
	req := txn.route.addTo(request{"op": "begin", "headers": traceHeaders})
	if txn.standsForCaller {
		req["mode"] = "required"
	}
	if txn.options.SkipVisibilityWait {
		req["skip_visibility_wait"] = true
	}
	if txn.options.Labels != nil {
		req["labels"] = txn.options.Labels
	}
	if txn.options.Deadline != 0 {
		req["deadline_ms"] = max(txn.options.Deadline.Milliseconds(), 1)
	}
	if txn.attempts > 0 {
		req["retries"] = txn.attempts
		req["previous"] = txn.previous
	}
	ch, opening, err := txn.send(ctx, req)
	if err != nil {
		return nil, err
	}
	return txn.client.newScope(ctx, initiatorScope, ch, opening), nil
}

// askForRetry returns the agent's decision on whether the work runs again after this failure.
func (txn *initiator) askForRetry(ctx context.Context, failure error) (delay time.Duration, mayRetry bool) {
	if txn.options.MaxAttempts <= 1 || !hasKind(failure, ErrRetryable) {
		return 0, false
	}
	ch, r, err := txn.send(ctx, request{
		"op":           "retry",
		"attempts":     txn.attempts,
		"max_attempts": min(txn.options.MaxAttempts, math.MaxInt32),
		"ran_step":     txn.ranStep,
		"overloaded":   txn.wasOverloaded,
	})
	if err != nil {
		return 0, false
	}
	txn.client.release(ch)
	if r.DelayMS == nil {
		return 0, false
	}
	return time.Duration(*r.DelayMS) * time.Millisecond, true
}

// send adds the timeout and the elapsed time to a request, and repeats it while no agent can serve it.
func (txn *initiator) send(ctx context.Context, req request) (*channel, reply, error) {
	limit := beginTimeout
	if timeout := txn.options.Timeout; timeout != 0 {
		req["timeout_ms"] = max(timeout.Milliseconds(), 1)
		limit = min(limit, timeout-time.Since(txn.startedAt))
	}
	newRequest := func() request {
		req["elapsed_ms"] = time.Since(txn.startedAt).Milliseconds()
		return req
	}
	return txn.client.openWithBackoff(ctx, newRequest, agentTimeout, time.Now().Add(limit))
}

// checkBeginning returns an error if the calling goroutine must not begin a scope with ctx, which has none.
func checkBeginning(ctx context.Context) error {
	if outer := scopeOnStack(); outer != nil && !bindingOf(ctx).isOutside {
		return outer.fail(misuse("a transaction or barrier began inside a scope without that scope's context, so it would " +
			"commit on its own; pass the scope's context, or the context from synod.Outside if that is intended"))
	}
	return checkNoLocalTransaction()
}

// joinOuter runs work in the context's transaction. Its part cannot be undone alone, so its failure aborts everything.
func joinOuter(ctx context.Context, work func(context.Context) error) error {
	s, err := transactionOf(ctx)
	if err != nil {
		return err
	}
	if err := s.enter(); err != nil {
		return err
	}
	defer s.leave()
	err = errPanic
	defer func() { s.fail(err) }()
	if scopeOnStack() != s {
		s.savepoints.noteGoroutine()
	}
	err = runMarked(s, func() error { return work(cancelWith(ctx, s.ctx)) })
	return err
}

// nameOf returns a name for error messages, such as "orders.place.func1".
func nameOf(work func(context.Context) error) string {
	return path.Base(runtime.FuncForPC(reflect.ValueOf(work).Pointer()).Name())
}
