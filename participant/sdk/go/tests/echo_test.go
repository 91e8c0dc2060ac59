package tests

import (
	"context"
	"fmt"
	"net/http"
	"testing"

	echo4 "github.com/labstack/echo/v4"
	echo5 "github.com/labstack/echo/v5"

	"synod.example/synod"
	"synod.example/synod/synodecho4"
	"synod.example/synod/synodecho5"
	"synod.example/synod/synodhttp"
)

// echoContext is what the contexts of both major versions share.
type echoContext interface {
	Request() *http.Request
	Param(name string) string
	JSON(status int, body any) error
}

const joiningEchoRoute = "POST /join/:outcome"

func TestEcho4(t *testing.T) {
	f := newFixture(t, "pgx")
	newError := func(status int) error { return echo4.NewHTTPError(status, "sold out") }
	join := func(c echo4.Context) error { return f.joinWithEcho(c, newError) }
	app := echo4.New()
	app.Use(synodecho4.Middleware(f.client, synod.Routes{joiningEchoRoute: synod.Required}))
	app.Group("/join").POST("/:outcome", join)
	app.POST("/join/unlisted", join)
	app.GET("/:outcome", func(c echo4.Context) error { return f.initiateWithEcho(c, newError) })
	f.checkEcho(app)

	// The middleware for net/http cannot see the handler's error.
	app = echo4.New()
	app.Use(echo4.WrapMiddleware(synodhttp.Middleware(f.client, synod.Routes{"/": synod.Required})))
	app.POST("/:outcome", join)
	f.expectResponse(app, "/conflict", 500, "neither a status nor a body")
	f.expectRows()
}

func TestEcho4KeepsTheApplicationsWrapperOfAnError(t *testing.T) {
	f := newFixture(t, "pgx")
	fail := func(echo4.Context) error { return fmt.Errorf("invalid order: %w", echo4.ErrBadRequest) }
	app := echo4.New()
	app.HTTPErrorHandler = func(err error, c echo4.Context) { c.String(422, err.Error()) }
	app.Use(synodecho4.Middleware(f.client, synod.Routes{"POST /": synod.Required}))
	app.GET("/", fail)
	app.POST("/", fail)
	f.expectStatus(app, "/", 422, "invalid order")
	f.expectResponse(app, "/", 422, "invalid order")
}

func TestEcho5(t *testing.T) {
	f := newFixture(t, "pgx")
	newError := func(status int) error { return echo5.NewHTTPError(status, "sold out") }
	join := func(c *echo5.Context) error { return f.joinWithEcho(c, newError) }
	app := echo5.New()
	app.Use(synodecho5.Middleware(f.client, synod.Routes{joiningEchoRoute: synod.Required}))
	app.Group("/join").POST("/:outcome", join)
	app.POST("/join/unlisted", join)
	app.GET("/:outcome", func(c *echo5.Context) error { return f.initiateWithEcho(c, newError) })
	f.checkEcho(app)
}

func (f fixture) checkEcho(app http.Handler) {
	f.expectResponse(app, "/join/created", 201, "done")
	f.expectResponse(app, "/join/conflict", 409, "sold out")
	f.expectResponse(app, "/join/failed", 409, "sold out")
	f.expectResponse(app, "/join/late", 409, "sold out")
	f.expectResponse(app, "/join/unavailable", 503, "sold out")
	f.expectResponse(app, "/join/retryable", 503, "")
	f.expectResponse(app, "/join/silent", 500, "neither a status nor a body")
	f.expectResponse(app, "/join/unlisted", 400, "does not join")
	f.expectStatus(app, "/conflict", 409, "sold out")
	f.expectStatus(app, "/failed", 409, "sold out")
	f.expectStatus(app, "/retryable", 503, "")
	f.expectStatus(app, "/pool", 500, "the request failed; reference")
	f.expectRows("created")
}

func (f fixture) joinWithEcho(c echoContext, newError func(status int) error) error {
	ctx, outcome := c.Request().Context(), c.Param("outcome")
	f.insertEnlisted(ctx, outcome)
	switch outcome {
	case "created":
		return c.JSON(201, "done")
	case "failed":
		synod.Fail(ctx, errFailed)
	case "late":
		c.JSON(201, "done")
	case "unavailable":
		return newError(503)
	case "retryable":
		return fmt.Errorf("cannot reserve: %w", synod.ErrRetryable)
	case "pool":
		return insert(ctx, f.pool, "unenlisted")
	case "silent":
		return nil
	}
	return newError(409)
}

// The work ignores its own context, as a helper that takes only echo's does.
func (f fixture) initiateWithEcho(c echoContext, newError func(status int) error) error {
	return errorOf(f.client.Transact(c.Request().Context(), func(context.Context) error { return f.joinWithEcho(c, newError) }))
}
