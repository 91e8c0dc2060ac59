// Package synodgin makes the routes of a gin application take part in Synod transactions.
//
// A *gin.Context carries the transaction in a route that joins, and during a Transact that was given the *gin.Context or
// its request's context. A copy from that time keeps it after its end, so that a late statement fails. A goroutine that is
// independent of the transaction needs synod.Outside(c.Copy()).
package synodgin

import (
	"context"
	"errors"
	"net/http"
	"reflect"
	"runtime"
	"slices"
	"sync"

	"github.com/gin-gonic/gin"

	"synod.example/synod"
	"synod.example/synod/synodhttp"
)

// Install adds the middleware for the whole application. That responds with 400 to a request that carries a transaction to
// a route without [Join]. Call Install before adding groups and routes, since gin applies a middleware only to later ones.
// It panics if the engine has a route already.
//
// If a handler passes a [synod.Error] to c.Error and does not respond, the response gets that error's status.
func Install(engine *gin.Engine) {
	if routes := engine.Routes(); len(routes) > 0 {
		panic("synodgin: the route " + routes[0].Path + " was added before Install; call Install first")
	}
	engine.Use(func(c *gin.Context) {
		if c.GetHeader(synod.ContextHeader) != "" && !joins(c) {
			route := c.Request.Method + " " + c.FullPath()
			abort(c, synod.NotJoined(route, "add synodgin.Join before its handler"))
			return
		}
		active := &activeRequest{original: c}
		defer active.end()
		setRequest(c, c.Request.WithContext(synod.WithCarrier(c.Request.Context(), active.attach)))
		c.Next()
		setErrorStatus(c)
	})
}

// setErrorStatus writes nothing, so that an earlier middleware for c.Errors can still respond.
func setErrorStatus(c *gin.Context) {
	if c.Writer.Written() || len(c.Errors) == 0 {
		return
	}
	var recorded []error
	for _, entry := range c.Errors {
		recorded = append(recorded, entry.Err)
	}
	if status, _, ok := synodhttp.Override(errors.Join(recorded...), c.Writer.Status()); ok {
		c.Status(status)
	}
}

// activeRequest limits changes of a *gin.Context to the duration of its request, after which gin reuses it.
type activeRequest struct {
	original *gin.Context
	mu       sync.Mutex
	hasEnded bool
}

// attach stores the work's context in the *gin.Context from which it derives, or else in the request's original one.
func (r *activeRequest) attach(work context.Context) (detach func()) {
	target, ok := work.Value(gin.ContextKey).(*gin.Context)
	if !ok {
		target = r.original
	}
	previous := r.swap(target, work)
	return func() { r.swap(target, previous) }
}

func (r *activeRequest) swap(target *gin.Context, value any) (previous any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.hasEnded && target == r.original {
		return nil
	}
	previous, _ = target.Get(synod.RequestContextKey)
	target.Set(synod.RequestContextKey, value)
	return previous
}

func (r *activeRequest) end() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hasEnded = true
}

// Join returns a middleware that makes the handlers after it part of their caller's transaction. They must set a 2xx status
// or write a body, and call neither Error nor Abort. Otherwise their work is rolled back. The response is held until the
// service has voted, so it cannot be streamed.
//
// After [synod.SetRollbackOnly], their response is sent even if they call Error or Abort.
//
// With [synod.Required], it responds with 400 to a request without a transaction. Do not expose the route to the public:
// the transaction context is not authenticated.
func Join(client *synod.Client, mode synod.Mode) gin.HandlerFunc { return joiner{client, mode}.handle }

type joiner struct {
	client *synod.Client
	mode   synod.Mode
}

// gin shows a route's handlers only by name.
var joinName = runtime.FuncForPC(reflect.ValueOf(Join(nil, synod.Required)).Pointer()).Name()

// joins reports whether Join precedes the route's last handler.
func joins(c *gin.Context) bool {
	names := c.HandlerNames()
	return slices.Contains(names[:len(names)-1], joinName)
}

func (j joiner) handle(c *gin.Context) {
	if c.Value(synod.RequestContextKey) == nil {
		abort(c, synod.Reject(c, "synodgin.Join ran without the middleware; call synodgin.Install before adding groups"))
		return
	}
	route := synod.Route{Name: c.Request.Method + " " + c.FullPath(), Mode: j.mode}
	err := synodhttp.Serve(j.client, route, c.Writer, c.Request, func(w http.ResponseWriter, r *http.Request) error {
		return runHandlers(c, w, r)
	})
	var own *synod.Error
	var recorded *gin.Error
	switch {
	case err == nil:
	case errors.As(err, &recorded) && !errors.As(err, &own):
		// Nothing is written yet, so that the application's middleware for c.Errors can choose the response.
		c.Status(http.StatusInternalServerError)
	default:
		abort(c, err)
	}
}

// runHandlers runs the rest of the route's handlers with the scope's request and response.
func runHandlers(c *gin.Context, w http.ResponseWriter, r *http.Request) error {
	writer, request, requestContext := c.Writer, c.Request, c.Value(synod.RequestContextKey)
	defer func() {
		c.Writer, c.Request = writer, request
		c.Set(synod.RequestContextKey, requestContext)
	}()
	held := &heldWriter{ResponseWriter: writer, target: w, size: notWritten}
	c.Writer = held
	setRequest(c, r)

	previousErrorCount := len(c.Errors)
	c.Next()
	if held.status != 0 {
		held.WriteHeaderNow()
	}
	if held.Written() && synod.IsRollbackOnly(r.Context()) {
		return nil
	}
	if len(c.Errors) > previousErrorCount {
		return c.Errors[previousErrorCount]
	}
	if c.IsAborted() && held.Status() < 300 && r.Context().Err() == nil {
		return synod.Reject(c, "the handler called Abort without an error status, so its work was rolled back; "+
			"respond without Abort to commit, or call synod.SetRollbackOnly to refuse")
	}
	return nil
}

// setRequest also stores the request's context, because a later middleware may replace that with one derived from c.
func setRequest(c *gin.Context, r *http.Request) {
	c.Request = r
	c.Set(synod.RequestContextKey, r.Context())
}

func abort(c *gin.Context, err error) {
	c.Abort()
	synodhttp.WriteError(c.Writer, err)
}
