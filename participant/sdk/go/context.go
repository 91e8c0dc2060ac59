package synod

import (
	"cmp"
	"context"
	"net/http"
	"reflect"
	"sync/atomic"
)

// InScope reports whether ctx belongs to a transaction, a consumer or a barrier, even one that has ended. Code that runs
// both in and out of scopes can use it to decide whether to enlist.
func InScope(ctx context.Context) bool { return scopeOf(ctx) != nil }

// InTransaction reports whether ctx belongs to a global transaction, even one that has ended.
func InTransaction(ctx context.Context) bool {
	s := scopeOf(ctx)
	return s != nil && s.gtid != ""
}

// GTID returns the id of the context's global transaction, which is the same in all services, or "" without one.
func GTID(ctx context.Context) string {
	if s := scopeOf(ctx); s != nil {
		return s.gtid
	}
	return ""
}

// Outside returns a context for work that is meant to commit on its own, whatever the outcome of the scope. Its statements
// run on a registered pool itself, and do not see the scope's writes. One that waits for a row which the scope has locked
// fails by the scope's deadline. Work that several requests share, as with singleflight or a cache, must use Outside.
//
// The result is cancelled with ctx. Wrap it in [context.WithoutCancel] for work that outlives the scope.
func Outside(ctx context.Context) context.Context {
	if bindingOf(ctx).isOutside {
		return ctx
	}
	return withBinding(ctx, binding{isOutside: true, suspended: scopeOf(ctx)})
}

// Fail aborts the context's scope, unless err is nil. An HTTP handler that joins calls it with a database's error, so that
// the initiator learns whether a retry may succeed.
func Fail(ctx context.Context, err error) {
	if s := scopeOf(ctx); s != nil {
		s.fail(err)
	}
}

// Reject aborts the context's scope, if it has one, and returns an [ErrUsage]. An integration calls it with a description
// of what the program did, and what to do instead.
func Reject(ctx context.Context, problem string) error {
	err := misuse(problem)
	Fail(ctx, err)
	return err
}

// WithCarrier returns a context that carries each scope which is opened from it, while that scope's work runs. It is for
// a server framework whose handlers pass on one object as their context, and so cannot use the one that the work is given.
//
// attach is called with the work's context. It stores that in the framework's object under [RequestContextKey], until detach
// is called. A copy of the object from that time then belongs to the scope even after its end. attach is nil if the object
// only holds the returned context, and is not a context itself.
func WithCarrier(ctx context.Context, attach func(work context.Context) (detach func())) context.Context {
	if InScope(ctx) {
		return ctx
	}
	return withBinding(ctx, binding{carrier: &carrier{attach: attach}})
}

// RequestContextKey is for a framework whose context hides the values of its request's context, but has string keys of its
// own. Its integration stores the request's [context.Context] under this key, and Synod then looks for the scope there.
const RequestContextKey = "synod.example/synod.RequestContext"

// binding is a context's relation to a scope. The zero value means that it has none.
type binding struct {
	// Set in the context of a scope's work.
	scope *scope
	// Set by [WithCarrier].
	carrier *carrier
	// Set by [Outside]. suspended is the scope that it has left, if any.
	isOutside bool
	suspended *scope
}

// carrier is shared by all contexts of one request.
type carrier struct {
	// The scope whose work is running, if any.
	open   atomic.Pointer[scope]
	attach func(work context.Context) (detach func())
}

type bindingKey struct{}

func withBinding(ctx context.Context, b binding) context.Context {
	return context.WithValue(ctx, bindingKey{}, b)
}

func withoutScope(ctx context.Context) context.Context { return withBinding(ctx, binding{}) }

func bindingOf(ctx context.Context) binding {
	if b, found := ctx.Value(bindingKey{}).(binding); found {
		return b
	}
	for _, hidden := range []any{ginRequestContext(ctx), ctx.Value(RequestContextKey)} {
		if hidden, ok := hidden.(context.Context); ok {
			if b, found := hidden.Value(bindingKey{}).(binding); found {
				return b
			}
		}
	}
	return binding{}
}

func scopeOf(ctx context.Context) *scope {
	b := bindingOf(ctx)
	if b.carrier != nil {
		return cmp.Or(attachedScope(ctx), b.carrier.open.Load())
	}
	return b.scope
}

// attachedScope returns the scope that is stored in the framework's object from which ctx derives, if any.
func attachedScope(ctx context.Context) *scope {
	stored, ok := ctx.Value(RequestContextKey).(context.Context)
	if !ok {
		return nil
	}
	b, _ := stored.Value(bindingKey{}).(binding)
	return b.scope
}

// checkOwner returns an error if ctx sees its scope only because another copy of the framework's object has opened that.
// The two copies usually belong to independent goroutines.
func checkOwner(ctx context.Context) error {
	isFrameworkObject := bindingOf(ctx).carrier != nil && ctx.Value(RequestContextKey) != nil
	if isFrameworkObject && attachedScope(ctx) == nil {
		return Reject(ctx, "this work would join a transaction that began on another copy of the request's context; "+
			"pass the transaction's own context to join it, or give independent work synod.Outside")
	}
	return nil
}

func transactionOf(ctx context.Context) (*scope, error) {
	switch s := scopeOf(ctx); {
	case s == nil:
		return nil, errNoScope
	case s.gtid == "":
		return nil, Reject(ctx, "a plain consumer or a barrier is not part of a global transaction, and cannot begin one; "+
			"declare the consumer with `Transactional: true`")
	default:
		return s, cmp.Or(checkOwner(ctx), s.checkOpen())
	}
}

// updateTransaction applies a change to the scope of the context's transaction under its lock, if it is still open.
func updateTransaction(ctx context.Context, change func(*scope)) error {
	s, err := transactionOf(ctx)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isEnding {
		return errEnded
	}
	change(s)
	return nil
}

// The value of gin.ContextKey, under which a *gin.Context returns itself.
const ginContextKey = "_gin-gonic/gin/contextkey"

// ginRequestContext returns the request's context if ctx derives from a *gin.Context, which hides its values by default.
// This is not left to synodgin, because an application that lacks that middleware must not escape the guard.
func ginRequestContext(ctx context.Context) context.Context {
	ginContext := reflect.Indirect(reflect.ValueOf(ctx.Value(ginContextKey)))
	if ginContext.Kind() != reflect.Struct {
		return nil
	}
	request, _ := ginContext.FieldByName("Request").Interface().(*http.Request)
	if request == nil {
		return nil
	}
	return request.Context()
}

// A second transaction on a carrier could be nested in the first, or run concurrently with it.
var errCarrierInUse = misuse("a transaction began on a request's context while another was open on it; " +
	"pass the open one's context to become part of it, or use synod.Outside for an independent transaction")

// checkCarrier returns an error if ctx would have to carry a new scope, and cannot.
func checkCarrier(ctx context.Context) error {
	b := bindingOf(ctx)
	if b == (binding{}) && ginRequestContext(ctx) != nil {
		return misuse("this *gin.Context cannot carry a transaction; call synodgin.Install before adding routes")
	}
	if s := scopeOf(ctx); b.carrier != nil && s != nil {
		if s.hasEnded() {
			return errEnded
		}
		Fail(ctx, errCarrierInUse)
		return errCarrierInUse
	}
	return nil
}

// cancelWith returns a context like ctx that is also cancelled with other.
func cancelWith(ctx, other context.Context) context.Context {
	if ctx.Done() == other.Done() {
		return ctx
	}
	if ctx.Done() == nil {
		// A cancellation calls the parent's methods. It runs in the background, when gin may have reused its context.
		ctx = context.WithoutCancel(ctx)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	if other.Err() != nil {
		cancel(context.Cause(other))
	}
	context.AfterFunc(other, func() { cancel(context.Cause(other)) })
	return ctx
}
