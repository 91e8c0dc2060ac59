package synod

// A read-only route that is called without a transaction has nothing to coordinate until it makes a call. "Read-only routes
// without a caller" in participant/sdk/protocol.md specifies how it runs without the agent.

import (
	"cmp"
	"context"
	"net/http"
	"time"
	"uuid"
)

// The agent's defaults.
const (
	defaultDeadline    = 30 * time.Second
	defaultLockTimeout = 5 * time.Second
)

// lazyChannel replies to the requests of such a route itself, and opens its scope at the agent only when one needs that.
// The agent never learns of the scope's branches. The scope sends one request at a time.
type lazyChannel struct {
	client *Client
	// The request that opens the scope at the agent.
	begin         request
	gtid          string
	deadline      time.Time
	lockTimeoutMS int64
	branchCount   int
	// Nil until the agent has the scope.
	opened *channel
}

// openLazily returns a channel and a reply in place of those for `begin`.
func (c *Client) openLazily(begin request) (*lazyChannel, reply) {
	ch := &lazyChannel{
		client:        c,
		begin:         begin,
		gtid:          uuid.NewV7().String(),
		deadline:      time.Now().Add(defaultDeadline),
		lockTimeoutMS: cmp.Or(c.lockTimeoutMS.Load(), defaultLockTimeout.Milliseconds()),
	}
	return ch, reply{GTID: ch.gtid, TimeoutMS: defaultDeadline.Milliseconds(), LockTimeoutMS: ch.lockTimeoutMS}
}

// openedChannel returns the scope's connection to the agent, or nil if it has needed none.
func (s *scope) openedChannel() *channel {
	if lazy, isLazy := s.channel.(*lazyChannel); isLazy {
		return lazy.opened
	}
	return s.channel.(*channel)
}

func (ch *lazyChannel) request(ctx context.Context, req request, wait time.Duration) (reply, error) {
	if req["op"] == "branch" {
		return ch.replyToBranch(req), nil
	}
	if req["op"] == "end" && ch.hasExpired() {
		// The agent has none of the branches, so it would let the scope end after its deadline.
		ch.Close()
		ch.opened = nil
	}
	if ch.opened == nil {
		if r, err := ch.replyOrOpen(ctx, req); ch.opened == nil {
			return r, err
		}
	}
	delete(req, "branches")
	delete(req, "undone")
	return ch.opened.request(ctx, req, wait)
}

func (ch *lazyChannel) Close() error {
	if ch.opened == nil {
		return nil
	}
	return ch.opened.Close()
}

func (ch *lazyChannel) replyToBranch(req request) reply {
	ch.branchCount++
	scripts := readOnlyScripts(req["engine"].(Engine), readOnlyBranch{
		gtid:          ch.gtid,
		number:        ch.branchCount,
		timeoutMS:     ch.remainingMS(),
		lockTimeoutMS: ch.lockTimeoutMS,
	})
	scripts.Database, _ = req["database"].(string)
	return reply{branchScripts: scripts}
}

// replyOrOpen opens the scope at the agent if that should get the request. Otherwise it returns the request's result.
func (ch *lazyChannel) replyOrOpen(ctx context.Context, req request) (reply, error) {
	switch {
	case req["op"] == "independent" && ch.begin["key"] == nil:
		ch.begin["key"] = req["key"]
		return reply{}, nil
	case req["op"] == "pool_wait":
		// Without an agent, the lock timeout ends a deadlock.
		_ = ch.open(ctx, 0)
		return reply{DelayMS: new(reportRecheckDelay.Milliseconds())}, nil
	case req["op"] == "end":
		failure := req["error"].(*appError)
		if failure != nil && failure.Code != "" && !isLockTimeout(failure.Code) && !ch.hasExpired() {
			// Only the agent can tell whether any other error of a database is temporary.
			_ = ch.open(ctx, 0)
		}
		r := ch.replyToEnd(failure)
		return r, r.err()
	}
	return reply{}, ch.open(ctx, beginTimeout)
}

func (ch *lazyChannel) replyToEnd(failure *appError) reply {
	hasExpired := ch.hasExpired()
	r := reply{RanStep: new(false)}
	switch {
	case hasExpired && (failure == nil || failure.EnlistTimeoutMS == 0):
		r.Error, r.Status, r.Message, r.Reason = "failed", errDeadline.Status, errDeadline.Message, errDeadline.Reason
	case failure == nil:
		r.Visible = true
	case failure.Overloaded:
		r.Error, r.Status, r.Message, r.Reason = "retry", http.StatusServiceUnavailable, failure.Message, "overload"
	case failure.Retryable || isLockTimeout(failure.Code) || failure.EnlistTimeoutMS > 0 && (hasExpired || failure.Code != ""):
		r.Error, r.Status, r.Message = "retry", http.StatusServiceUnavailable, failure.Message
	default:
		r.Error, r.Status, r.Message = "failed", http.StatusInternalServerError, failure.Message
	}
	return r
}

func isLockTimeout(code string) bool { return code == "55P03" || code == "1205" }

// open sends `begin`, and repeats it for up to patience while no agent can serve it.
func (ch *lazyChannel) open(ctx context.Context, patience time.Duration) error {
	newRequest := func() request {
		ch.begin["gtid"] = ch.gtid
		ch.begin["deadline_ms"] = ch.remainingMS()
		return ch.begin
	}
	opened, _, err := ch.client.openWithBackoff(ctx, newRequest, agentTimeout, time.Now().Add(patience))
	ch.opened = opened
	return err
}

func (ch *lazyChannel) hasExpired() bool { return !time.Now().Before(ch.deadline) }

// remainingMS rounds up, so that a server's timeout follows the deadline.
func (ch *lazyChannel) remainingMS() int64 { return max(time.Until(ch.deadline).Milliseconds(), 0) + 1 }
