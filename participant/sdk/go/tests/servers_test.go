package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/go-chi/chi/v5"
	"github.com/go-chi/chi/v5/middleware"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodgin"
	"synod.example/synod/synodgrpc"
	"synod.example/synod/synodhttp"
	"synod.example/synod/synodsql"
)

// expectResponse calls the handler in a transaction that ignores the response. Only a 2xx status may let that commit.
func (f fixture) expectResponse(handler http.Handler, path string, status int, text string) {
	f.Helper()
	server := httptest.NewServer(handler)
	defer server.Close()
	caller := &http.Client{Transport: synodhttp.Transport(nil)}
	var response *http.Response
	err := f.run(func(ctx context.Context) error {
		response = internal.Must(caller.Do(internal.Must(http.NewRequestWithContext(ctx, "POST", server.URL+path, nil))))
		return nil
	})
	body := string(internal.Must(io.ReadAll(response.Body)))
	if response.StatusCode != status || !strings.Contains(body, text) || (err == nil) != (status < 300) {
		f.Errorf("%s responded %d %q, and the transaction returned %v", path, response.StatusCode, body, err)
	}
}

// expectStatus calls the handler without a transaction.
func (f fixture) expectStatus(handler http.Handler, path string, status int, text string) {
	f.Helper()
	response := httptest.NewRecorder()
	handler.ServeHTTP(response, httptest.NewRequest("GET", path, nil))
	if response.Code != status || !strings.Contains(response.Body.String(), text) {
		f.Errorf("%s responded %d %q", path, response.Code, response.Body)
	}
}

func (f fixture) insertEnlisted(ctx context.Context, id string) {
	f.expectSuccess(insert(ctx, internal.Must(synodsql.Enlist(ctx, f.pool)), id))
}

func TestChiJoinsInAMountedRouterBehindItsOwnMiddleware(t *testing.T) {
	f := newFixture(t, "pgx")
	stock := chi.NewRouter()
	stock.Post("/{action}/{item:[a-z]+}", func(w http.ResponseWriter, r *http.Request) {
		item := chi.URLParam(r, "item")
		f.insertEnlisted(r.Context(), item)
		w.Header().Set("Content-Type", "text/plain")
		fmt.Fprint(w, "reserved ", item)
		if item == "panic" {
			panic(errFailed)
		}
	})
	app := chi.NewRouter()
	app.Use(middleware.Compress(5), middleware.Logger, middleware.Recoverer, middleware.Timeout(time.Minute))
	app.Use(synodhttp.Middleware(f.client, synod.Routes{"POST /stock/reserve/{item}": synod.Required}))
	app.Mount("/stock", stock)
	f.expectResponse(app, "/stock/reserve/nut", 200, "reserved nut")
	f.expectResponse(app, "/stock/reserve/panic", 500, "")
	f.expectResponse(app, "/stock/release/bolt", 400, "does not join")
	f.expectRows("nut")
}

func TestErrorStatusAfterTheBodyRollsBack(t *testing.T) {
	f := newFixture(t, "pgx")
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		f.insertEnlisted(r.Context(), "half")
		fmt.Fprint(w, "the first half")
		http.Error(w, "the second half failed", http.StatusInternalServerError)
	})
	f.expectResponse(synodhttp.Middleware(f.client, synod.Routes{"/": synod.Required})(handler), "/", 500, "")
	f.expectRows()
}

func TestGinCommitsOnlyAnExplicitSuccess(t *testing.T) {
	f := newFixture(t, "pgx")
	app := gin.New()
	synodgin.Install(app)
	app.Use(gin.RecoveryWithWriter(io.Discard), func(c *gin.Context) {
		if c.Next(); len(c.Errors) > 0 {
			c.String(http.StatusConflict, c.Errors.String())
		}
	})
	// A careless middleware, which loses the values of the request's context.
	replaceContext := func(c *gin.Context) { c.Request = c.Request.WithContext(c.Copy()) }
	write := func(c *gin.Context) { f.insertEnlisted(c, c.FullPath()) }
	for path, test := range map[string]struct {
		respond gin.HandlerFunc
		status  int
		text    string
	}{
		"/json":     {func(c *gin.Context) { c.JSON(201, "done") }, 201, "done"},
		"/status":   {func(c *gin.Context) { c.Status(204) }, 204, ""},
		"/conflict": {func(c *gin.Context) { c.AbortWithStatus(409) }, 409, ""},
		"/silent":   {func(*gin.Context) {}, 500, "neither a status nor a body"},
		"/error":    {func(c *gin.Context) { c.Error(errFailed) }, 409, errFailed.Error()},
		"/abort":    {func(c *gin.Context) { c.AbortWithStatusJSON(200, "sold out") }, 500, "called Abort"},
		"/panic":    {func(*gin.Context) { panic(errFailed) }, 500, ""},
		"/pool":     {func(c *gin.Context) { c.JSON(200, insert(c, f.pool, "pool") == nil) }, 500, notEnlisted},
		"/copy":     {func(c *gin.Context) { insert(c.Copy(), f.pool, "copy") }, 500, notEnlisted},
	} {
		app.POST(path, replaceContext, synodgin.Join(f.client, synod.Required), replaceContext, write, test.respond)
		f.expectResponse(app, path, test.status, test.text)
	}
	app.POST("/unmarked", write)
	f.expectResponse(app, "/unmarked", 400, "does not join")
	app.POST("/misplaced", write, synodgin.Join(f.client, synod.Required))
	f.expectResponse(app, "/misplaced", 400, "does not join")
	f.expectRows("/json", "/status")
}

func TestGinRespondsWithTheStatusOfARecordedError(t *testing.T) {
	f := newFixture(t, "pgx")
	app := gin.New()
	synodgin.Install(app)
	app.GET("/", func(c *gin.Context) {
		c.Error(errorOf(f.client.Transact(c, func(context.Context) error { return synod.ErrRetryable })))
	})
	f.expectStatus(app, "/", 503, "")
}

func TestGinContextCarriesAnInitiatorsTransaction(t *testing.T) {
	f := newFixture(t, "pgx")
	app := gin.New()
	synodgin.Install(app)
	app.GET("/", func(c *gin.Context) {
		for _, parent := range []context.Context{c, c.Request.Context()} {
			_, err := f.client.Transact(parent, func(context.Context) error {
				f.insertEnlisted(c, "enlisted")
				f.expectSuccess(insert(synod.Outside(c), f.pool, "outside"))
				return insert(c, f.pool, "pool")
			})
			f.expectMisuse(err, notEnlisted)
			f.expectSuccess(insert(c, f.pool, "afterwards"))
			f.expectRows("outside", "afterwards")
		}
		_, err := f.client.Transact(c, func(context.Context) error {
			return errorOf(f.client.Transact(c, func(context.Context) error { return nil }))
		})
		f.expectMisuse(err, "while another was open")
	})
	app.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest("GET", "/", nil))
}

func TestCopyOfAGinContextKeepsItsTransactionAfterTheEnd(t *testing.T) {
	f := newFixture(t, "pgx")
	app := gin.New()
	synodgin.Install(app)
	app.GET("/", func(c *gin.Context) {
		for _, parent := range []context.Context{c, c.Request.Context()} {
			var late *gin.Context
			f.client.Transact(parent, func(context.Context) error {
				late = c.Copy()
				f.insertEnlisted(late, "enlisted")
				return errFailed
			})
			f.expectMisuse(insert(late, f.pool, "late"), "had ended")
			f.expectMisuse(errorOf(f.client.Transact(late, func(context.Context) error { return nil })), "had ended")
			f.expectSuccess(errorOf(f.client.Transact(parent, func(context.Context) error {
				f.expectMisuse(errorOf(synodsql.Enlist(late, f.pool)), "had ended")
				return nil
			})))
			f.expectSuccess(insert(synod.Outside(late), f.pool, "outside"))
			f.expectRows("outside")
		}
	})
	for _, app.ContextWithFallback = range []bool{false, true} {
		app.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest("GET", "/", nil))
	}
}

func TestGinHandlerAndItsBackgroundWorkDoNotJoinEachOther(t *testing.T) {
	f := newFixture(t, "pgx")
	app := gin.New()
	synodgin.Install(app)
	app.GET("/", func(c *gin.Context) {
		background := c.Copy()
		for initiator, bystander := range map[*gin.Context]*gin.Context{c: background, background: c} {
			_, err := f.client.Transact(initiator, func(context.Context) error {
				f.insertEnlisted(initiator, "own")
				return errorOf(synodsql.Enlist(bystander, f.pool))
			})
			f.expectMisuse(err, "another copy")
			f.expectRows()
		}
	})
	app.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest("GET", "/", nil))
}

func TestGinWithoutItsMiddlewareFailsLoudly(t *testing.T) {
	f := newFixture(t, "pgx")
	app := gin.New()
	write := func(c *gin.Context) { insert(c, f.pool, "pool") }
	app.POST("/join", synodgin.Join(f.client, synod.Required), write)
	f.expectResponse(app, "/join", 500, "the request failed; reference")
	app.POST("/wrapped", write)
	f.expectResponse(synodhttp.Middleware(f.client, synod.Routes{"/wrapped": synod.Required})(app), "/wrapped", 500, notEnlisted)
	app.GET("/", func(c *gin.Context) {
		f.expectMisuse(errorOf(f.client.Transact(c, func(context.Context) error { return nil })), "synodgin.Install")
	})
	app.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest("GET", "/", nil))
	f.expectRows()

	defer func() {
		if recover() == nil {
			t.Error("Install must panic after routes were added")
		}
	}()
	synodgin.Install(app)
}

func TestGRPCMethodThatDoesNotJoinRejectsATransaction(t *testing.T) {
	f := newFixture(t, "pgx")
	server := grpc.NewServer(synodgrpc.ServerOptions(f.client, nil)...)
	healthpb.RegisterHealthServer(server, health.NewServer())
	listener := internal.Must(net.Listen("tcp", "127.0.0.1:0"))
	go server.Serve(listener)
	defer server.Stop()
	options := append(synodgrpc.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	conn := internal.Must(grpc.NewClient(listener.Addr().String(), options...))
	defer conn.Close()
	service := healthpb.NewHealthClient(conn)

	check := func(ctx context.Context) error { return errorOf(service.Check(ctx, nil)) }
	f.expectSuccess(check(t.Context()))
	stream := internal.Must(service.Watch(metadata.AppendToOutgoingContext(t.Context(), synod.ContextHeader, "any"), nil))
	for _, err := range []error{f.run(check), errorOf(stream.Recv())} {
		if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "does not join") {
			t.Error(err)
		}
	}
}

func TestCallThatTimesOutCanBeDiscarded(t *testing.T) {
	f := newFixture(t, "pgx")
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
	defer server.Close()
	caller := &http.Client{Transport: synodhttp.Transport(nil), Timeout: 50 * time.Millisecond}
	f.expectSuccess(f.transact(func(ctx context.Context, db *sql.DB) error {
		outerCtx, discardOuter := synod.Discardable(ctx)
		innerCtx, discardInner := synod.Discardable(outerCtx)
		for _, callCtx := range []context.Context{outerCtx, innerCtx} {
			caller.Do(internal.Must(http.NewRequestWithContext(callCtx, "POST", server.URL, nil)))
		}
		return errors.Join(discardInner(), discardOuter(), insert(ctx, db, "kept"))
	}))
	f.expectRows("kept")
}
