package synod

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
)

// The headers of a transactional call. Values are in base64.
const (
	ContextHeader = "synod-context-bin"
	VotesHeader   = "synod-votes-bin"
	// CallHeader is added to a response when it arrives, and holds the id for [Discard].
	CallHeader = "synod-call"
)

// Response is the result of a call, after the whole body has arrived.
type Response struct {
	// Status is the HTTP status. Any but 2xx prevents the commit, and 503 makes the transaction retry.
	Status int
	// Votes is the value of [VotesHeader].
	Votes string
}

// Call makes a call in the context's transaction, for a client other than net/http or gRPC. send must add the headers to
// its request, follow no redirect, and read the whole body. Call returns the id for [Discard], also with an error.
func Call(
	ctx context.Context, method, target string, send func(ctx context.Context, headers map[string]string) (Response, error),
) (id string, err error) {
	s, err := transactionOf(ctx)
	if err != nil {
		return "", err
	}
	if ctx, err = (Guard{s}).Admit(ctx); err != nil {
		return "", err
	}
	// The call's own context must not interrupt the agent, or the call could not be discarded.
	call, err := s.request(s.ctx, request{"op": "call", "method": method, "target": target})
	if err != nil {
		return "", err
	}
	response, err := send(ctx, call.Headers)
	result := request{"op": "result", "call": call.Call, "status": response.Status, "error": describe(err)}
	if response.Votes != "" {
		result["votes"] = response.Votes
	}
	_, rejection := s.request(s.ctx, result)
	return call.Call, cmp.Or(err, rejection)
}

// Discard lets the transaction commit without a call, none of whose work then takes effect. id is the response's
// [CallHeader], or that of a [CallError].
func Discard(ctx context.Context, id string) error {
	s, err := transactionOf(ctx)
	if err == nil {
		_, err = s.request(s.ctx, request{"op": "discard", "call": id})
	}
	return err
}

// CallError is the error of a call that [Transport] or the gRPC interceptor has made.
type CallError struct {
	// ID is for [Discard].
	ID  string
	Err error
}

func (e *CallError) Error() string { return e.Err.Error() }
func (e *CallError) Unwrap() error { return e.Err }

// Transport returns a RoundTripper for calls to routes that join. If a request's context has a transaction, it passes
// that on, reads the whole response, and rejects redirects. Any status but 2xx prevents the commit, unless the call is
// discarded. Other requests pass unchanged. Limit a call with its context: http.Client's Timeout hides the [CallError].
// A nil base means [http.DefaultTransport].
func Transport(base http.RoundTripper) http.RoundTripper {
	return transport{cmp.Or(base, http.DefaultTransport)}
}

type transport struct{ base http.RoundTripper }

func (t transport) RoundTrip(req *http.Request) (resp *http.Response, err error) {
	if GTID(req.Context()) == "" {
		return t.base.RoundTrip(req)
	}
	unsent := req.Body
	defer func() {
		if unsent != nil {
			unsent.Close()
		}
	}()
	if req.Response != nil {
		err := misuse("a transaction follows no redirect; call the final URL")
		return nil, &CallError{req.Response.Header.Get(CallHeader), err}
	}
	method := cmp.Or(req.Method, http.MethodGet)
	id, err := Call(req.Context(), method, method+" "+req.URL.Redacted(),
		func(ctx context.Context, headers map[string]string) (Response, error) {
			req := req.Clone(ctx)
			for name, value := range headers {
				// The application's own span is a closer parent.
				if name == ContextHeader || req.Header.Get(name) == "" {
					req.Header.Set(name, value)
				}
			}
			unsent = nil
			if resp, err = t.base.RoundTrip(req); err != nil {
				return Response{}, closedEarly(err)
			}
			defer resp.Body.Close()
			body, err := io.ReadAll(resp.Body)
			resp.Body = io.NopCloser(bytes.NewReader(body))
			return Response{resp.StatusCode, resp.Header.Get(VotesHeader)}, closedEarly(err)
		})
	if err != nil {
		return nil, &CallError{id, err}
	}
	// A handler that forwards this response must not forward the votes as its own.
	resp.Header.Del(VotesHeader)
	resp.Header.Set(CallHeader, id)
	return resp, nil
}

// closedEarly marks a connection that the server closed before the end of its response as an outage.
func closedEarly(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return outage{err}
	}
	return err
}

// Serve runs work as part of its caller's transaction, for a server other than net/http or gRPC. header returns a header
// of the request, whose [ContextHeader] work must not pass on. Send no response before Serve returns, and
// then add the votes as [VotesHeader], also after an error.
func (c *Client) Serve(
	ctx context.Context, method string, header func(name string) string, work func(ctx context.Context) error,
) (votes string, err error) {
	if scopeOf(ctx) != nil {
		return "", misuse("this request has joined its transaction already")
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
	s := c.newScope(ctx, ch, opening)
	s.isCallee = true
	ending, err := s.run(work)
	return ending.Headers[VotesHeader], err
}

// Join returns a handler that is part of its caller's transaction. Any status but 2xx rolls it back. The response is held
// until next has returned and the service has voted, so it cannot be streamed. See also [Fail].
//
// It rejects other requests with 400. Do not expose it to the public: the transaction context is not authenticated.
func (c *Client) Join(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		held := &heldResponse{header: w.Header().Clone()}
		votes, err := c.Serve(r.Context(), r.Method, r.Header.Get, func(ctx context.Context) error {
			// A service to which the handler passed this on would join too, and its vote would be lost.
			r := r.Clone(ctx)
			r.Header.Del(ContextHeader)
			next.ServeHTTP(held, r)
			held.WriteHeader(http.StatusOK)
			if held.status >= 300 {
				return fmt.Errorf("status %d", held.status)
			}
			return nil
		})
		status := HTTPStatus(err)
		isOwn := err == nil || held.status >= 300 && (held.status < 500 || status == http.StatusInternalServerError)
		if isOwn {
			clear(w.Header())
			maps.Copy(w.Header(), held.sent)
		}
		if w.Header().Del(VotesHeader); votes != "" {
			w.Header().Set(VotesHeader, votes)
		}
		if isOwn {
			w.WriteHeader(held.status)
			w.Write(held.body.Bytes())
			return
		}
		// A problem detail (RFC 9457). The application's own errors stay in the log.
		detail := "the handler failed"
		if own, ok := errors.AsType[*Error](err); ok {
			detail = own.Message
		} else {
			c.config.Logger.WarnContext(r.Context(), "a call failed", "path", r.URL.Path, "error", err)
		}
		w.Header().Set("Content-Type", "application/problem+json")
		w.WriteHeader(status)
		json.NewEncoder(w).Encode(map[string]any{"title": http.StatusText(status), "status": status, "detail": detail})
	})
}

// heldResponse collects a response. As usual, the first write fixes its status and headers.
type heldResponse struct {
	header, sent http.Header
	status       int
	body         bytes.Buffer
}

func (h *heldResponse) Header() http.Header { return h.header }

func (h *heldResponse) WriteHeader(status int) {
	if h.status == 0 && status >= 200 {
		h.status, h.sent = status, h.header.Clone()
	}
}

func (h *heldResponse) Write(data []byte) (int, error) {
	h.WriteHeader(http.StatusOK)
	return h.body.Write(data)
}
