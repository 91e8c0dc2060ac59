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
	"sync"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	echo4 "github.com/labstack/echo/v4"
	echo5 "github.com/labstack/echo/v5"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodecho4"
	"synod.example/synod/synodecho5"
	"synod.example/synod/synodgin"
	"synod.example/synod/synodgrpc"
	"synod.example/synod/synodhttp"
	"synod.example/synod/synodsql"
)

// itemFunc is the handler of a route, or the function that calls it.
type itemFunc func(ctx context.Context, item string) error

var errSoldOut = errors.New("sold out")

// serve starts a server of this framework with one route, and returns the function that calls it. As a careless service
// does, the route reports each error as "sold out".
func (f fixture) serve(framework string, mode synod.Mode, handle itemFunc) itemFunc {
	if framework == "grpc" {
		return f.serveGRPC(mode, handle)
	}
	server := httptest.NewServer(f.router(framework, mode, handle))
	f.Cleanup(server.Close)
	return func(ctx context.Context, item string) error { return postItem(ctx, server.URL, item) }
}

func (f fixture) router(framework string, mode synod.Mode, handle itemFunc) http.Handler {
	routes := synod.Routes{"POST /stock": mode}
	respond := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := handle(r.Context(), r.FormValue("item")); err != nil {
			http.Error(w, err.Error(), http.StatusConflict)
			return
		}
		fmt.Fprint(w, "handled")
	})
	switch framework {
	case "gin":
		app := gin.New()
		synodgin.Install(app)
		app.POST("/stock", synodgin.Join(f.client, mode), gin.WrapH(respond))
		return app
	case "echo4":
		app := echo4.New()
		app.Use(synodecho4.Middleware(f.client, routes))
		app.POST("/stock", echo4.WrapHandler(respond))
		return app
	case "echo5":
		app := echo5.New()
		app.Use(synodecho5.Middleware(f.client, routes))
		app.POST("/stock", echo5.WrapHandler(respond))
		return app
	}
	return synodhttp.Middleware(f.client, routes)(respond)
}

func postItem(ctx context.Context, server, item string) error {
	caller := &http.Client{Transport: synodhttp.Transport(nil)}
	response, err := caller.Do(internal.Must(http.NewRequestWithContext(ctx, "POST", server+"/stock?item="+item, nil)))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if body := internal.Must(io.ReadAll(response.Body)); response.StatusCode != 200 || string(body) != "handled" {
		return fmt.Errorf("%w: %d %s", errSoldOut, response.StatusCode, body)
	}
	return nil
}

// itemService borrows the messages of gRPC's health check.
type itemService struct {
	healthpb.UnimplementedHealthServer
	handle itemFunc
}

func (s itemService) Check(ctx context.Context, request *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	if err := s.handle(ctx, request.Service); err != nil {
		return nil, status.Error(codes.OutOfRange, err.Error())
	}
	return new(healthpb.HealthCheckResponse), nil
}

func (f fixture) serveGRPC(mode synod.Mode, handle itemFunc) itemFunc {
	server := grpc.NewServer(synodgrpc.ServerOptions(f.client, synod.Routes{healthpb.Health_Check_FullMethodName: mode})...)
	healthpb.RegisterHealthServer(server, itemService{handle: handle})
	listener := internal.Must(net.Listen("tcp", "127.0.0.1:0"))
	go server.Serve(listener)
	f.Cleanup(server.Stop)
	options := append(synodgrpc.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	conn := internal.Must(grpc.NewClient(listener.Addr().String(), options...))
	f.Cleanup(func() { conn.Close() })
	return func(ctx context.Context, item string) error {
		return errorOf(healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{Service: item}))
	}
}

func withEachFramework(t *testing.T, check func(f fixture, framework string)) {
	for _, framework := range []string{"http", "gin", "echo4", "echo5", "grpc"} {
		t.Run(framework, func(t *testing.T) { check(newFixture(t, "pgx"), framework) })
	}
}

func (f fixture) reserve(ctx context.Context, item string) error {
	return f.enlisted(func(ctx context.Context, db *sql.DB) error { return insert(ctx, db, item) })(ctx)
}

func (f fixture) reserveByKey(ctx context.Context, item string) error {
	if err := synod.IndependentBy(ctx, item); err != nil {
		return err
	}
	return f.reserve(ctx, item)
}

func (f fixture) lookUp(ctx context.Context, _ string) error {
	return f.enlisted(func(ctx context.Context, db *sql.DB) error {
		return db.QueryRowContext(ctx, "SELECT count(*) FROM log").Scan(new(int))
	})(ctx)
}

// runEach runs one transaction that passes the items "0", "1" and so on to these functions.
func (f fixture) runEach(actions ...itemFunc) error {
	return f.run(func(ctx context.Context) error {
		for index, action := range actions {
			if err := action(ctx, fmt.Sprint(index)); err != nil {
				return err
			}
		}
		return nil
	})
}

func TestOverlapCannotBeDiscardedOrTakenForARefusal(t *testing.T) {
	withEachFramework(t, func(f fixture, framework string) {
		reserve := f.serve(framework, synod.Required, f.reserve)
		relay := f.serve(framework, synod.Required, reserve)
		attempts := 0
		_, err := f.client.TransactWith(f.Context(), synod.Options{MaxAttempts: 3}, func(ctx context.Context) error {
			attempts++
			f.expectSuccess(reserve(ctx, "nut"))
			callCtx, discard := synod.Discardable(ctx)
			err := relay(callCtx, "bolt")
			f.expectError(err, synod.ErrOverlap, "")
			if framework == "grpc" && status.Code(err) != codes.Internal {
				f.Errorf("the code is %v", status.Code(err))
			}
			f.expectError(discard(), synod.ErrOverlap, "")
			return errSoldOut
		})
		f.expectError(err, synod.ErrOverlap, "")
		if errors.Is(err, errSoldOut) || synod.HTTPStatus(err) != 500 || attempts != 1 {
			f.Errorf("got %v with the status %d after %d attempts", err, synod.HTTPStatus(err), attempts)
		}
		f.expectRows()
	})
}

// In the first order, the initiator holds the only connection that the pool has for branches.
func TestInitiatorOverlapsWithItsCalleeInEitherOrder(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		reserve := f.serve("http", synod.Required, f.reserve)
		for _, err := range []error{f.runEach(f.reserve, reserve), f.runEach(reserve, f.reserve)} {
			f.expectError(err, synod.ErrOverlap, "POST /stock")
			f.expectError(err, synod.ErrOverlap, "`synod-tests.")
		}
		f.expectRows()
	})
}

func TestBranchThatRacesWithACallOverlaps(t *testing.T) {
	f := newFixture(t, "pgx")
	f.pool.SetMaxOpenConns(3)
	reserve := f.serve("http", synod.Required, f.reserve)
	for range 10 {
		f.expectError(f.run(func(ctx context.Context) error {
			called := make(chan error)
			go func() { called <- reserve(ctx, "callee") }()
			return errors.Join(f.reserve(ctx, "caller"), <-called)
		}), synod.ErrOverlap, "")
		f.expectRows()
	}
}

func TestBranchesShareADatabaseOnlyWithDifferentKeys(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		reserve := f.serve("http", synod.Required, f.reserveByKey)
		f.expectSuccess(f.runEach(reserve, reserve, f.reserveByKey))
		f.expectRows("0", "1", "2")

		reserveNut := func(ctx context.Context, _ string) error { return reserve(ctx, "nut") }
		f.expectError(f.runEach(reserveNut, reserveNut), synod.ErrOverlap, "")
		f.expectError(f.runEach(reserve, f.reserve), synod.ErrOverlap, "")
		f.expectMisuse(f.runEach(f.reserve, synod.IndependentBy), "before Enlist")
		f.expectRows()
	})
}

func TestReadOnlyRouteCannotWriteOrMissAWrite(t *testing.T) {
	check := func(f fixture, framework string) {
		lookUp := f.serve(framework, synod.ReadOnly, f.lookUp)
		lookUpStale := f.serve(framework, synod.ReadOnlyStale, f.lookUp)
		reserve := f.serve(framework, synod.Required, f.reserve)
		f.expectSuccess(lookUp(f.Context(), "without"))
		f.expectSuccess(f.runEach(lookUp, lookUp, reserve, lookUpStale))
		f.expectError(f.runEach(reserve, lookUp), synod.ErrOverlap, "")
		if f.runEach(f.serve(framework, synod.ReadOnly, f.reserve)) == nil {
			f.Error("a read-only route has written")
		}
		f.expectRows("2")
	}
	withEachFramework(t, check)
	withEachDriver(t, func(f fixture) { check(f, "http") })
}

func TestOptionalRouteServesCallersWithAndWithoutATransaction(t *testing.T) {
	withEachFramework(t, func(f fixture, framework string) {
		reserve := f.serve(framework, synod.Optional, f.reserveByKey)
		fail := func(context.Context, string) error { return errFailed }
		f.expectSuccess(reserve(f.Context(), "alone"))
		f.expectSuccess(f.runEach(reserve))
		f.expectRows("alone", "0")
		f.expectError(f.runEach(reserve, fail), errFailed, "")

		reserveAndFail := f.serve(framework, synod.Optional, func(ctx context.Context, item string) error {
			return errors.Join(f.reserve(ctx, item), errFailed)
		})
		if reserveAndFail(f.Context(), "failed") == nil {
			f.Error("the failure is hidden")
		}
		f.expectRows()
	})
}

func TestOptionalRouteRejectsAnInvalidContext(t *testing.T) {
	f := newFixture(t, "pgx")
	for _, value := range []string{"", "invalid"} {
		request, response := httptest.NewRequest("POST", "/stock?item=nut", nil), httptest.NewRecorder()
		request.Header.Set(synod.ContextHeader, value)
		f.router("http", synod.Optional, f.reserve).ServeHTTP(response, request)
		if response.Code != 400 {
			t.Errorf("the context %q got %d %q", value, response.Code, response.Body)
		}
	}
	f.expectRows()
}

func TestRollbackOnlyRouteKeepsItsResponseAndVotesToAbort(t *testing.T) {
	withEachFramework(t, func(f fixture, framework string) {
		refuse := f.serve(framework, synod.Optional, func(ctx context.Context, item string) error {
			return errors.Join(f.reserve(ctx, item), synod.SetRollbackOnly(ctx))
		})
		f.expectSuccess(refuse(f.Context(), "alone"))
		f.expectError(f.run(func(ctx context.Context) error {
			f.expectSuccess(refuse(ctx, "joined"))
			return nil
		}), synod.ErrAborted, "")
		f.expectRows()
	})
}

func TestGinRefusesWithAbortAfterSetRollbackOnly(t *testing.T) {
	f := newFixture(t, "pgx")
	app := gin.New()
	synodgin.Install(app)
	app.GET("/", synodgin.Join(f.client, synod.Optional), func(c *gin.Context) {
		f.insertEnlisted(c, "refused")
		f.expectSuccess(synod.SetRollbackOnly(c))
		c.AbortWithStatusJSON(200, "sold out")
	})
	f.expectStatus(app, "/", 200, "sold out")
	f.expectRows()
}

func TestOptionsReachTheAgent(t *testing.T) {
	f := newFixture(t, "pgx")
	result, err := f.client.TransactWith(t.Context(), synod.Options{SkipVisibilityWait: true}, f.enlisted(insertWork))
	if err != nil || result.Visible {
		t.Errorf("got %+v and %v", result, err)
	}
	f.expectRows("work")
	_, err = f.client.TransactWith(t.Context(), synod.Options{Deadline: time.Hour}, f.enlisted(insertWork))
	f.expectError(err, synod.ErrAborted, "deadline")
	f.expectRows()
}

// This is the guide's replacement for a mutex in a callee.
func TestRowLockOfACalleeLastsUntilTheCommit(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		f.pool.SetMaxOpenConns(3)
		internal.Must(f.pool.Exec("DROP TABLE IF EXISTS tickets"))
		internal.Must(f.pool.Exec("CREATE TABLE tickets AS SELECT 0 AS issued"))
		issue := f.serve("http", synod.Required, func(ctx context.Context, _ string) error {
			db := internal.Must(synodsql.Enlist(ctx, f.pool))
			var issued int
			if err := db.QueryRow("SELECT issued FROM tickets FOR UPDATE").Scan(&issued); err != nil {
				return err
			}
			return errorOf(db.Exec(fmt.Sprint("UPDATE tickets SET issued = ", issued+1)))
		})
		var clients sync.WaitGroup
		for range 2 {
			clients.Go(func() {
				for range 20 {
					f.expectSuccess(f.runEach(issue))
				}
			})
		}
		clients.Wait()
		var issued int
		if err := f.pool.QueryRow("SELECT issued FROM tickets").Scan(&issued); issued != 40 {
			f.Errorf("40 commits gave %d (%v)", issued, err)
		}
	})
}
