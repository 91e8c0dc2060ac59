package synod

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/http"
	"strconv"
	"sync"
)

// The headers of a transactional call. Values are in base64.
const (
	ContextHeader = "synod-context-bin"
	VotesHeader   = "synod-votes-bin"
)

// Response is the result of a call, after the whole body has arrived.
type Response struct {
	// Status is the HTTP status. Any but 2xx prevents the commit, and 503 means that a retry may succeed.
	Status int
	// Votes is the value of [VotesHeader].
	Votes string
}

// Call makes a call in the context's transaction. The integration of an HTTP or RPC client uses it whenever
// [InTransaction] is true. method is the HTTP method, and target names the callee in errors.
//
// send must add the headers to its request, follow no redirect, and read the whole body. Its error prevents the commit,
// and should wrap [ErrRetryable] after an outage.
func Call(
	ctx context.Context, method, target string, send func(ctx context.Context, headers map[string]string) (Response, error),
) error {
	s, err := transactionOf(ctx)
	if err != nil {
		return err
	}
	// The call's own context must not interrupt the agent, or the call could not be discarded.
	call, err := s.request(s.ctx, request{"op": "call", "method": method, "target": target})
	if err != nil {
		return err
	}
	for group := callGroupOf(ctx, s); group != nil; group = group.parent {
		group.add(call.Call)
	}
	s.ranStep.Store(true)
	response, err := send(cancelWith(ctx, s.ctx), call.Headers)
	result := request{"op": "result", "call": call.Call, "status": response.Status, "error": s.describe(err)}
	if response.Votes != "" {
		result["votes"] = response.Votes
	}
	_, rejection := s.request(s.ctx, result)
	return cmp.Or(err, rejection)
}

// Discardable returns a context for calls that the transaction can do without. discard drops the calls that have been made
// with it, whether they succeeded, failed or got no response. They then neither take effect nor prevent the commit.
func Discardable(ctx context.Context) (callCtx context.Context, discard func() error) {
	s, err := transactionOf(ctx)
	if err != nil {
		return ctx, func() error { return err }
	}
	group := &callGroup{parent: callGroupOf(ctx, s)}
	return context.WithValue(ctx, callGroupKey{s}, group), func() error {
		for _, id := range group.take() {
			if _, err := s.request(s.ctx, request{"op": "discard", "call": id}); err != nil {
				return s.fail(err)
			}
		}
		return nil
	}
}

// Serve runs work as part of its caller's transaction. The integration of a server framework uses it for the routes that
// join, and [NotJoined] for all others. method is the HTTP method, and header returns a header of the request.
//
// work must hide [ContextHeader] from the handler, and return an error unless the handler has explicitly succeeded. Send
// no response before Serve returns, and then add the votes as [VotesHeader], also after an error.
//
// If the handler's status is 502, 503 or 504, work returns [StatusError]. Send that response only if the [HTTPStatus] of
// the result is not 500, as it is after a step.
func (c *Client) Serve(
	ctx context.Context, method string, header func(name string) string, work func(ctx context.Context) error,
) (votes string, err error) {
	if InScope(ctx) {
		return "", Reject(ctx, "this request has joined its transaction already; remove the second middleware")
	}
	headers := map[string]string{}
	for _, name := range []string{ContextHeader, "traceparent", "tracestate"} {
		if value := header(name); value != "" {
			headers[name] = value
		}
	}
	maps.Copy(headers, c.traceHeaders(ctx))
	ch, opening, err := c.open(ctx, request{"op": "join", "method": method, "headers": headers}, agentTimeout)
	if err != nil {
		return "", err
	}
	s := c.newScope(ctx, calleeScope, ch, opening)
	ending, err := s.run(work)
	if s.ranStep.Load() {
		err = afterStep(err)
	}
	return ending.Headers[VotesHeader], err
}

// StatusError returns the error of a handler that has responded with this HTTP status, for [Client.Serve].
func StatusError(status int) error {
	message := "status " + strconv.Itoa(status)
	switch status {
	case http.StatusBadGateway, http.StatusServiceUnavailable:
		return retryable(message)
	case http.StatusGatewayTimeout:
		return &Error{Kind: ErrAborted, Status: status, Message: message}
	}
	return errors.New(message)
}

// NotJoined returns the error for a request that has [ContextHeader], on a route that does not join. A server's integration
// responds with it instead of running the handler. remedy says how to make the route join.
func NotJoined(route, remedy string) error {
	err := misuse("the request carries a transaction, but " + route + " does not join it; " + remedy +
		", or make the call outside the transaction")
	err.Status = http.StatusBadRequest
	return err
}

// callGroup holds the ids of the calls that were made with a context from [Discardable].
type callGroup struct {
	parent *callGroup
	mu     sync.Mutex
	ids    []string
}

// The key includes the scope, because an independent transaction inherits the values of the context.
type callGroupKey struct{ scope *scope }

func callGroupOf(ctx context.Context, s *scope) *callGroup {
	group, _ := ctx.Value(callGroupKey{s}).(*callGroup)
	return group
}

func (g *callGroup) add(id string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.ids = append(g.ids, id)
}

func (g *callGroup) take() []string {
	g.mu.Lock()
	defer g.mu.Unlock()
	ids := g.ids
	g.ids = nil
	return ids
}
