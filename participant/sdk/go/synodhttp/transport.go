package synodhttp

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"

	"synod.example/synod"
)

// Transport returns a RoundTripper for calls to routes that join. If a request's context has a transaction, it passes
// that on, reads the whole response, and rejects redirects. An error or any status but 2xx prevents the commit; see
// [synod.Discardable]. Other requests pass unchanged. A nil base means [http.DefaultTransport].
func Transport(base http.RoundTripper) http.RoundTripper {
	if base == nil {
		base = http.DefaultTransport
	}
	return transport{base}
}

type transport struct{ base http.RoundTripper }

// The status of the redirect has prevented the commit already, unless the call is discarded.
var errRedirect = &synod.Error{
	Kind:    synod.ErrUsage,
	Status:  http.StatusInternalServerError,
	Message: "a transaction follows no redirect; call the final URL",
}

func (t transport) RoundTrip(req *http.Request) (*http.Response, error) {
	if !synod.InTransaction(req.Context()) {
		return t.base.RoundTrip(req)
	}
	isSent := false
	defer func() {
		// A RoundTripper must close the body, also after an error.
		if !isSent && req.Body != nil {
			req.Body.Close()
		}
	}()
	if req.Response != nil {
		return nil, errRedirect
	}

	var resp *http.Response
	send := func(ctx context.Context, headers map[string]string) (_ synod.Response, err error) {
		isSent = true
		if resp, err = t.base.RoundTrip(withHeaders(ctx, req, headers)); err != nil {
			return synod.Response{}, markEarlyClose(err)
		}
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		resp.Body = io.NopCloser(bytes.NewReader(body))
		return synod.Response{Status: resp.StatusCode, Votes: resp.Header.Get(synod.VotesHeader)}, markEarlyClose(err)
	}
	method := cmp.Or(req.Method, http.MethodGet)
	if err := synod.Call(req.Context(), method, method+" "+req.URL.Redacted(), send); err != nil {
		return nil, err
	}
	// A handler that forwards this response must not forward the votes as its own.
	resp.Header.Del(synod.VotesHeader)
	return resp, nil
}

func withHeaders(ctx context.Context, req *http.Request, headers map[string]string) *http.Request {
	req = req.Clone(ctx)
	for name, value := range headers {
		// Keep the application's trace headers, because its own span is a closer parent.
		if name == synod.ContextHeader || req.Header.Get(name) == "" {
			req.Header.Set(name, value)
		}
	}
	return req
}

// markEarlyClose marks the error as retryable if the server closed the connection before the end of its response.
func markEarlyClose(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w (%w)", err, synod.ErrRetryable)
	}
	return err
}
