package synod

import (
	"cmp"
	"context"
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
// and should wrap [ErrRetryable] after an outage. If Call returns [ErrOverlap], the application must get that in place of
// the response or the error of send.
func Call(
	ctx context.Context, method, target string, send func(ctx context.Context, headers map[string]string) (Response, error),
) error {
	s, err := transactionOf(ctx)
	if err != nil {
		return err
	}
	call, err := s.sendCall(method, target)
	if err != nil {
		return err
	}
	s.record(&effect{kind: callEffect, name: call.Call})
	for group := callGroupOf(ctx, s); group != nil; group = group.parent {
		group.add(call.Call)
	}
	s.ranStep.Store(true)
	var response Response
	// In a test, the callee may run in this goroutine.
	err = runMarked(nil, func() (err error) {
		response, err = send(cancelWith(ctx, s.ctx), call.Headers)
		return err
	})
	result := request{"op": "result", "call": call.Call, "status": response.Status, "error": s.describe(err)}
	if response.Votes != "" {
		result["votes"] = response.Votes
	}
	_, rejection := s.request(s.ctx, result)
	if hasKind(rejection, ErrOverlap) {
		return rejection
	}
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
