// Package synodhttp passes a Synod transaction through the clients and servers of net/http.
package synodhttp

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"net/http"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// Middleware returns the middleware for a whole application. joining lists the routes that become part of their caller's
// transaction, as patterns of [http.ServeMux], whichever router the application uses. It panics if a pattern is invalid.
//
// It responds with 400, before the handler runs, to a request that carries a transaction to any other route, and to a
// request without a transaction to a [synod.Required] route. Do not expose the routes that join to the public: the
// transaction context is not authenticated.
//
// A handler that joins must write a 2xx status or a body. Otherwise its work is rolled back; see also [synod.Fail]. Its
// response is held until the service has voted, so it cannot be streamed.
func Middleware(client *synod.Client, joining synod.Routes) func(http.Handler) http.Handler {
	routes := http.NewServeMux()
	for pattern, mode := range joining {
		routes.Handle(pattern, joinMarker{route: synod.Route{Name: pattern, Mode: mode}})
	}
	return func(next http.Handler) http.Handler {
		handle := func(w http.ResponseWriter, r *http.Request) error {
			next.ServeHTTP(w, r)
			return nil
		}
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			match, _ := routes.Handler(r)
			switch marker, joins := match.(joinMarker); {
			case joins:
				if err := Serve(client, marker.route, w, r, handle); err != nil {
					WriteError(w, err)
				}
			case r.Header.Get(synod.ContextHeader) != "":
				WriteError(w, synod.NotJoined("its route", "add its pattern to synodhttp.Middleware"))
			default:
				next.ServeHTTP(w, r)
			}
		})
	}
}

// callerMarker is in the headers of a response that goes to a transaction's caller. It has no value, so it is never sent.
// Unlike a writer's type, the headers remain visible through the wrappers of other middleware.
const callerMarker = "Synod-Caller"

// joinMarker distinguishes a match from the ServeMux's own handlers for redirects and errors. It is never called.
type joinMarker struct {
	http.Handler
	route synod.Route
}

// Serve is [synod.Client.Serve] for the integration of a framework that is built on net/http. It holds the response of
// handle, and sends it with the votes. If that response is missing or does not reflect the result, Serve sets only the
// header with the votes, and returns an error. The caller must then respond, for example with [WriteError]. Serve itself
// responds to an overlap or a deadlock, so that no error handler can turn that into a business refusal.
func Serve(
	client *synod.Client, route synod.Route, w http.ResponseWriter, r *http.Request,
	handle func(http.ResponseWriter, *http.Request) error,
) error {
	carriesTransaction := len(r.Header.Values(synod.ContextHeader)) > 0
	// In the test mode, a call carries no header.
	if carriesTransaction || route.Mode == synod.Required && standin.IsOn() {
		w.Header()[callerMarker] = nil
	}
	held := &heldResponse{header: w.Header().Clone(), minFailureStatus: http.StatusMultipleChoices}
	if !carriesTransaction && route.Mode != synod.Required {
		// A browser takes the redirect after its POST for a success, but a transaction's caller does not.
		held.minFailureStatus = http.StatusBadRequest
	}
	votes, err := client.Serve(r.Context(), r.Method, route, r.Header.Values, func(ctx context.Context) error {
		// A service to which the handler passed this header on would join too, and its vote would be lost.
		r := r.Clone(ctx)
		r.Header.Del(synod.ContextHeader)
		if err := handle(held, r); err != nil {
			return WithStatus(err, held.status)
		}
		return held.checkSuccess(ctx)
	})

	isOverridden := synod.OverridesResponse(err)
	isAccurate := !isOverridden && held.reflects(err)
	if isAccurate {
		clear(w.Header())
		maps.Copy(w.Header(), held.sentHeader)
	}
	w.Header().Del(synod.VotesHeader)
	if votes != "" {
		w.Header().Set(synod.VotesHeader, votes)
	}
	if !isAccurate || errors.Is(err, synod.ErrUsage) {
		client.Logger().WarnContext(r.Context(), "a call failed", "path", r.URL.Path, "error", err)
	}
	if isOverridden {
		WriteError(w, err)
		return nil
	}
	if !isAccurate {
		return err
	}
	w.WriteHeader(held.status)
	w.Write(held.body.Bytes())
	return nil
}

// WithStatus returns the error for a handler of [Serve] that has failed with err, to which its framework will respond with
// this status. The caller then learns whether a retry may succeed.
func WithStatus(err error, status int) error {
	if isRepeatedByProxies(status) {
		return errors.Join(err, synod.StatusError(status))
	}
	return err
}

// Override returns the status and the message of the [synod.Error] in err, if they must replace the application's own
// response. chosen is the status of that response, or 0 without one. Only an overlap replaces a client error. An error
// with a Reason replaces a 500 even if that is its own status, since the application has seen only a symptom.
//
// Only a transaction's caller may see the message. See [Message].
func Override(err error, chosen int) (status int, message string, ok bool) {
	var own *synod.Error
	status = synod.HTTPStatus(err)
	isClientError := chosen >= 400 && chosen < 500 && !errors.Is(err, synod.ErrOverlap)
	if !errors.As(err, &own) || isClientError {
		return 0, "", false
	}
	explainsServerError := chosen == http.StatusInternalServerError && own.Reason != ""
	if chosen == status && !explainsServerError {
		return 0, "", false
	}
	return status, own.Message, true
}

// WriteError responds with the error's status. A transaction's caller gets a problem detail (RFC 9457), which includes only
// the message of a [synod.Error]. Any other client gets the text of [synod.PublicMessage].
func WriteError(w http.ResponseWriter, err error) {
	status := synod.HTTPStatus(err)
	if !isForCaller(w) {
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		w.WriteHeader(status)
		io.WriteString(w, synod.PublicMessage(err))
		return
	}
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(status)
	json.NewEncoder(w).Encode(map[string]any{"title": http.StatusText(status), "status": status, "detail": Message(w, err)})
}

// Message returns the text with which to report an error in this response, for a framework that writes the body itself.
func Message(w http.ResponseWriter, err error) string {
	var own *synod.Error
	switch {
	case !isForCaller(w):
		return synod.PublicMessage(err)
	case errors.As(err, &own):
		return own.Message
	}
	return "the handler failed"
}

func isForCaller(w http.ResponseWriter) bool {
	_, isMarked := w.Header()[callerMarker]
	return isMarked
}

// heldResponse collects a response. As usual, the first write fixes its status and headers.
type heldResponse struct {
	header     http.Header
	sentHeader http.Header
	status     int
	// The lowest status that reports a failure.
	minFailureStatus int
	// The first such status, even if it came too late, as when a middleware recovers from a panic.
	failureStatus int
	body          bytes.Buffer
}

func (h *heldResponse) Header() http.Header { return h.header }

func (h *heldResponse) WriteHeader(status int) {
	if h.status == 0 && status >= 200 {
		h.status = status
		h.sentHeader = h.header.Clone()
	}
	if status >= h.minFailureStatus {
		h.failureStatus = cmp.Or(h.failureStatus, status)
	}
}

func (h *heldResponse) Write(data []byte) (int, error) {
	h.WriteHeader(http.StatusOK)
	return h.body.Write(data)
}

func (h *heldResponse) checkSuccess(ctx context.Context) error {
	switch {
	case h.failureStatus != 0:
		return synod.StatusError(h.failureStatus)
	case h.status != 0:
		return nil
	case ctx.Err() != nil:
		// The scope has failed already, which explains the missing response.
		return context.Cause(ctx)
	}
	return synod.Reject(ctx, "the handler wrote neither a status nor a body, so its work was rolled back; "+
		"write a 2xx status to commit")
}

func isRepeatedByProxies(status int) bool {
	return status >= http.StatusBadGateway && status <= http.StatusGatewayTimeout
}

// reflects reports whether the response can be sent for a scope with this result.
func (h *heldResponse) reflects(result error) bool {
	switch {
	case h.status < h.minFailureStatus:
		return result == nil
	case isRepeatedByProxies(h.status):
		return synod.HTTPStatus(result) != http.StatusInternalServerError
	case h.status != http.StatusInternalServerError:
		return true
	}
	// Synod may know more than the handler: a more specific status, such as 503 after a conflict, or the cause.
	var own *synod.Error
	knowsCause := errors.As(result, &own) && (own.Reason != "" || own.Kind == synod.ErrRetryable)
	return synod.HTTPStatus(result) == http.StatusInternalServerError && !knowsCause
}
