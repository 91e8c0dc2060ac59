package synodtest

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"

	"synod.example/synod"
)

// Vote makes a stub's 2xx response a vote to commit, for a test against a real agent. Call it before writing the response.
// It does nothing if the request carries no transaction, as in the test mode.
func Vote(client *synod.Client, w http.ResponseWriter, r *http.Request) error {
	if r.Header.Get(synod.ContextHeader) == "" {
		return nil
	}
	succeed := func(context.Context) error { return nil }
	// Not the request's context, which is the caller's own if the stub is a RoundTripper.
	votes, err := client.Serve(context.Background(), r.Method, synod.Route{Name: "a stub"}, r.Header.Values, succeed)
	w.Header().Set(synod.VotesHeader, votes)
	return err
}

// CallRoute stands for a service that calls a joining route. It adds a new transaction to req, and passes that to send, such
// as the Do of an [http.Client]. After a 2xx response, the transaction commits, or CallRoute returns the reason why it has
// not. After any other, it aborts without an error.
func CallRoute(
	client *synod.Client, req *http.Request, send func(*http.Request) (*http.Response, error),
) (resp *http.Response, err error) {
	isRefused := false
	exchange := func(_ context.Context, headers map[string]string) (_ synod.Response, err error) {
		// It keeps its own context, since a handler that send runs directly must not see the caller's scope.
		req := req.Clone(req.Context())
		for name, value := range headers {
			req.Header.Set(name, value)
		}
		if resp, err = send(req); err != nil {
			return synod.Response{}, err
		}
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		resp.Body = io.NopCloser(bytes.NewReader(body))
		isRefused = err == nil && resp.StatusCode >= http.StatusMultipleChoices
		return synod.Response{Status: resp.StatusCode, Votes: resp.Header.Get(synod.VotesHeader)}, err
	}
	_, err = client.Transact(req.Context(), func(ctx context.Context) error {
		return synod.Call(ctx, req.Method, "the route under test", exchange)
	})
	if isRefused && errors.Is(err, synod.ErrAborted) {
		return resp, nil
	}
	return resp, err
}
