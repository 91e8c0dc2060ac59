// Package synod makes a service take part in atomic transactions across the databases of several services, with TCC and
// saga steps, and messages that are applied exactly once. The protocol runs in `synod agent`.
//
// [Client.Transact] begins a transaction and [Client.Join] joins the caller's. Both put it in the context, where the
// packages synodpgx and synodsql enlist connections, and [Transport] passes it on. A connection that is not enlisted
// writes outside the transaction.
package synod

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const resolveTimeout = 30 * time.Second

// Config configures a [Client]. All fields are optional.
type Config struct {
	// Agent is a comma-separated list of unix:///PATH, tcp://TOKEN@HOST:PORT or tls://HOST:PORT. It defaults to the
	// variable SYNOD_AGENT, and then to unix:///run/synod/agent.sock.
	Agent string
	// TLS holds the client certificate and the CA for a tls:// address.
	TLS *tls.Config
	// Logger gets retries, and the errors of workers. It defaults to [slog.Default].
	Logger *slog.Logger
	// InjectTrace adds the W3C trace context to headers, for example with OpenTelemetry's propagator.
	InjectTrace func(ctx context.Context, headers map[string]string)
}

// Client is a service's connection to its agent. One per process is enough, and it is safe for concurrent use.
type Client struct {
	config Config
	idle   chan *channel
	// Selects the address to try first.
	failureCount atomic.Uint64

	mu            sync.Mutex
	subscriptions []subscription
	hasWorkers    bool
}

// New returns a client, which connects when it is used.
func New(config Config) *Client {
	config.Agent = cmp.Or(config.Agent, os.Getenv("SYNOD_AGENT"), "unix:///run/synod/agent.sock")
	config.Logger = cmp.Or(config.Logger, slog.Default())
	return &Client{config: config, idle: make(chan *channel, maxIdleChannels)}
}

// Close closes the idle connections to the agent.
func (c *Client) Close() {
	for {
		select {
		case ch := <-c.idle:
			ch.Close()
		default:
			return
		}
	}
}

// Options configures a transaction. All fields are optional.
type Options struct {
	// Labels let an operator find the transaction, with `synod txn list --label order=17`.
	Labels map[string]string
	// Deadline limits each attempt. It defaults to 30 s.
	Deadline time.Duration
	// MaxAttempts defaults to 20, and to 3 once a step has run. No attempt begins later than 60 s after the first.
	MaxAttempts int
}

// Transact runs work in a global transaction, and commits it if work returns nil. After a conflict or an outage, work runs
// again. Inside another transaction, it becomes part of that one, and its error aborts both.
//
// Cancelling ctx aborts the transaction, unless its commit has begun. Any error but [ErrInDoubt] means that the
// transaction has no effect. The error of work is returned as it is, or wrapped in an [Error] if Synod knows more.
func (c *Client) Transact(ctx context.Context, work func(ctx context.Context) error) error {
	return c.TransactWith(ctx, Options{}, work)
}

// TransactWith is [Client.Transact] with options.
func (c *Client) TransactWith(ctx context.Context, options Options, work func(ctx context.Context) error) error {
	if scopeOf(ctx) != nil {
		return joinOuter(ctx, work)
	}
	beganAt, ranStep := time.Now(), false
	begin := request{"op": "begin", "headers": c.traceHeaders(ctx)}
	if options.Labels != nil {
		begin["labels"] = options.Labels
	}
	for retries := 0; ; retries++ {
		deadline := cmp.Or(options.Deadline, 30*time.Second)
		if limit, ok := ctx.Deadline(); ok {
			deadline = min(deadline, time.Until(limit))
		}
		begin["deadline_ms"] = max(deadline.Milliseconds(), 1)
		ch, opening, err := c.open(ctx, begin, agentTimeout)
		if err == nil {
			s := c.newScope(ctx, ch, opening)
			var ending reply
			ending, err = s.run(work)
			ranStep = ranStep || ending.RanStep || s.ranStep.Load()
			begin["previous"] = s.gtid
		}
		// The limits of the Rust library. Each attempt repeats a try, and the previous one's cancel needs time.
		maxAttempts, delay := 20, rand.N(min(20*time.Millisecond<<min(retries, 6), time.Second))
		if ranStep {
			maxAttempts, delay = 3, delay+time.Second
		}
		if own, ok := err.(*Error); !ok || own.Kind != ErrRetryable ||
			retries+1 >= cmp.Or(options.MaxAttempts, maxAttempts) || time.Since(beganAt)+delay > time.Minute {
			return err
		}
		c.config.Logger.DebugContext(ctx, "retrying a transaction", "gtid", opening.GTID, "error", err)
		if !sleep(ctx, delay) {
			return errors.Join(err, context.Cause(ctx))
		}
		begin["retries"], begin["elapsed_ms"] = retries+1, time.Since(beganAt).Milliseconds()
	}
}

// joinOuter fails the outer transaction if work fails, because its part cannot be undone alone.
func joinOuter(ctx context.Context, work func(context.Context) error) error {
	s, err := transactionOf(ctx)
	if err != nil {
		return err
	}
	err = errPanic
	defer func() {
		if err != nil {
			s.cancel(err)
		}
	}()
	err = work(ctx)
	return err
}

// Resolve returns whether a transaction that was in doubt has committed. If it is undecided, it aborts. Resolve tries for
// up to 30 s, and then returns [ErrInDoubt].
func (c *Client) Resolve(ctx context.Context, gtid string) (committed bool, err error) {
	for endsAt := time.Now().Add(resolveTimeout); ; {
		ch, r, err := c.open(ctx, request{"op": "resolve", "gtid": gtid}, endGrace)
		if err == nil {
			c.release(ch)
			return r.Outcome == "committed", nil
		}
		if time.Now().After(endsAt) || !sleep(ctx, 100*time.Millisecond) {
			// The cause is not wrapped, because it would match ErrAborted.
			message := fmt.Sprintf("%s may have committed: %v", gtid, err)
			return false, &Error{Kind: ErrInDoubt, Status: http.StatusInternalServerError, GTID: gtid, Message: message}
		}
	}
}

// GTID returns the id of the context's global transaction, which is the same in all services, or "" without one.
func GTID(ctx context.Context) string {
	if s := scopeOf(ctx); s != nil {
		return s.gtid
	}
	return ""
}

// Lock waits for a lock, and returns its fencing token. The transaction commits only while it holds the lock. Only the
// initiator can take one.
func Lock(ctx context.Context, name string) (token uint64, err error) {
	s, err := transactionOf(ctx)
	if err != nil {
		return 0, err
	}
	r, err := s.request(ctx, request{"op": "lock", "name": name})
	if err != nil {
		return 0, err
	}
	return strconv.ParseUint(r.Token, 10, 64)
}

// Fail aborts the context's transaction, unless err is nil. A handler that joins calls it with a database's error, so that
// the initiator retries after a deadlock.
func Fail(ctx context.Context, err error) {
	if s := scopeOf(ctx); s != nil && err != nil {
		s.cancel(err)
	}
}

// Detach returns a context without the transaction. It is still cancelled when that ends, so wrap it in
// [context.WithoutCancel] for work that continues.
func Detach(ctx context.Context) context.Context {
	return context.WithValue(ctx, scopeKey{}, nil)
}

func (c *Client) traceHeaders(ctx context.Context) map[string]string {
	headers := map[string]string{}
	if c.config.InjectTrace != nil {
		c.config.InjectTrace(ctx, headers)
	}
	return headers
}

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}
