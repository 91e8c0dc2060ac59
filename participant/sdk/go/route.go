package synod

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"strconv"
	"strings"
	"time"

	"synod.example/synod/internal/standin"
)

// Mode is how a route takes part in its caller's transaction. Every mode rejects an invalid or expired transaction.
type Mode int

// The modes of a route.
const (
	// Required joins, and rejects a request without a transaction.
	Required Mode = iota
	// Optional joins if the request carries a transaction, and otherwise begins its own. It cannot detect a caller that has
	// lost its transaction.
	Optional
	// ReadOnly serves callers with and without a transaction. The route cannot write, and its locks end with its response.
	// It fails with [ErrOverlap] if it could miss the transaction's writes to its database.
	ReadOnly
	// ReadOnlyStale is like ReadOnly, but accepts data without the transaction's own writes.
	ReadOnlyStale
)

func (m Mode) isReadOnly() bool { return m == ReadOnly || m == ReadOnlyStale }

// Routes has the mode of each route that joins. A server's integration defines the form of the names.
type Routes map[string]Mode

// Route describes the route of a request, for [Client.Serve].
type Route struct {
	// Name identifies it in error messages, as in "POST /stock/{sku}". It must not be a request's own path.
	Name string
	Mode Mode
}

// addTo adds the route's fields to the request that opens a scope.
func (r Route) addTo(opening request) request {
	opening["route"] = r.Name
	if r.Mode == Optional {
		opening["mode"] = "optional"
	} else if r.Mode.isReadOnly() {
		opening["mode"] = "read_only"
		opening["stale_reads"] = r.Mode == ReadOnlyStale
	}
	return opening
}

// SetRollbackOnly rolls back the work of the context's transaction when it returns. A route still sends its own response,
// even one with a 2xx status, and votes to abort. [Client.Transact] returns [ErrAborted].
func SetRollbackOnly(ctx context.Context) error {
	return updateTransaction(ctx, func(s *scope) { s.isRollbackOnly = true })
}

// IsRollbackOnly reports whether [SetRollbackOnly] has marked the context's scope.
func IsRollbackOnly(ctx context.Context) bool {
	s := scopeOf(ctx)
	if s == nil {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isRollbackOnly
}

// Serve runs work as part of its caller's transaction, or in one of its own if there is none and the route's [Mode] allows
// that. The integration of a server framework uses it for the routes that join, and [NotJoined] for all others. method is
// the HTTP method, and header returns the values of one of the request's headers.
//
// work must hide [ContextHeader] from the handler, and return an error unless the handler has explicitly succeeded. Send
// no response before Serve returns, and then add the votes as [VotesHeader], also after an error. Without an error, send
// the handler's response, which may be a refusal after [SetRollbackOnly]. See [OverridesResponse] for the
// errors that must replace any response.
//
// If the handler's status is 502, 503 or 504, work returns [StatusError]. Send that response only if the [HTTPStatus] of
// the result is not 500, as it is after a step.
func (c *Client) Serve(
	ctx context.Context, method string, route Route, header func(name string) []string, work func(ctx context.Context) error,
) (votes string, err error) {
	if InScope(ctx) {
		return "", Reject(ctx, "this request has joined its transaction already; remove the second middleware")
	}
	if err := checkNoLocalTransaction(); err != nil {
		return "", err
	}
	s, err := c.openRoute(ctx, method, route, header)
	if err != nil {
		return "", err
	}
	ending, err := s.run(work)
	votes = ending.Headers[VotesHeader]
	// A caller would take a 2xx response without votes for that of a service which has committed on its own.
	canSendRefusal := votes != "" || s.kind == initiatorScope
	if s.hasRefused && canSendRefusal && !OverridesResponse(err) {
		return votes, nil
	}
	if s.ranStep.Load() {
		err = afterStep(err)
	}
	return votes, err
}

func (c *Client) openRoute(ctx context.Context, method string, route Route, header func(string) []string) (*scope, error) {
	headers := map[string]string{}
	for _, name := range []string{ContextHeader, "traceparent", "tracestate"} {
		if values := header(name); len(values) > 0 {
			// Repeated values are joined, as a proxy would, so that the agent sees them.
			headers[name] = strings.Join(values, ",")
		}
	}
	maps.Copy(headers, c.traceHeaders(ctx))
	_, hasContext := headers[ContextHeader]
	if !hasContext && route.Mode.isReadOnly() && !standin.IsOn() {
		ch, opening := c.openLazily(route.addTo(request{"op": "begin", "headers": headers}))
		s := c.newScope(ctx, initiatorScope, ch, opening)
		s.isReadOnly = true
		return s, nil
	}
	if !hasContext && (route.Mode != Required || standin.IsOn()) {
		txn := &initiator{client: c, route: route, standsForCaller: route.Mode == Required, startedAt: time.Now()}
		return txn.begin(ctx, headers)
	}

	ch, opening, err := c.open(ctx, route.addTo(request{"op": "join", "method": method, "headers": headers}), agentTimeout)
	if err != nil {
		return nil, err
	}
	s := c.newScope(ctx, calleeScope, ch, opening)
	s.isReadOnly = route.Mode.isReadOnly()
	return s, nil
}

// OverridesResponse reports whether an error of [Client.Serve] must replace any response: an overlap, a deadlock, or a wait
// for another branch of the same transaction. The handler has then seen only a symptom, and may have taken it for a reason
// to refuse the request.
func OverridesResponse(err error) bool {
	var own *Error
	return errors.As(err, &own) && (own.Kind == ErrOverlap || own.Reason == "deadlock" || own.Reason == "sibling")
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
// responds with it instead of running the handler. route must not contain the request's own path, which may have personal
// data. remedy says how to make the route join.
func NotJoined(route, remedy string) error {
	err := misuse("the request carries a transaction, but " + route + " does not join it; " + remedy +
		", or make the call outside the transaction" +
		"; see https://synod.example/blob/main/coordinator/docs/develop/go/mistakes.md#not-listing-a-route")
	err.Status = http.StatusBadRequest
	return err
}
