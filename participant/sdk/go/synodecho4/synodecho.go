// Package synodecho4 makes the routes of an echo 4 application take part in Synod transactions.
//
// The request's context carries the transaction in a route that joins, and during a Transact that was given that context.
// A goroutine that is independent of the transaction needs [synod.Outside].
package synodecho4

import (
	"errors"
	"net/http"

	"github.com/labstack/echo/v4"

	"synod.example/synod"
	"synod.example/synod/synodhttp"
)

// Middleware returns the middleware for a whole application. Pass it to [echo.Echo.Use] after those for logging, recovery
// and authentication. joining lists the routes that become part of their caller's transaction, each with its method and
// its full path, as in "POST /api/reservations/:item".
//
// It is otherwise like [synodhttp.Middleware]. A handler that returns an error rolls back, even after it has responded. On
// every route, a [synod.Error] reaches the error handler in an [echo.HTTPError] with its status.
func Middleware(client *synod.Client, joining synod.Routes) echo.MiddlewareFunc {
	return func(next echo.HandlerFunc) echo.HandlerFunc {
		return func(c echo.Context) error {
			r := c.Request()
			route := r.Method + " " + c.Path()
			switch mode, joins := joining[route]; {
			case joins:
				return withStatus(c.Response(), join(client, synod.Route{Name: route, Mode: mode}, c, next))
			case r.Header.Get(synod.ContextHeader) != "":
				return withStatus(c.Response(), synod.NotJoined(route, "add the route to synodecho4.Middleware"))
			}
			c.SetRequest(r.WithContext(synod.WithCarrier(r.Context(), nil)))
			return withStatus(c.Response(), next(c))
		}
	}
}

func join(client *synod.Client, route synod.Route, c echo.Context, next echo.HandlerFunc) error {
	request, response := c.Request(), c.Response()
	return synodhttp.Serve(client, route, response, request, func(w http.ResponseWriter, r *http.Request) error {
		defer c.SetRequest(request)
		defer c.SetResponse(response)
		c.SetRequest(r)
		c.SetResponse(echo.NewResponse(w, c.Echo()))
		err := next(c)
		return synodhttp.WithStatus(err, statusOf(err))
	})
}

// withStatus returns the error from which echo's error handler takes the right status.
func withStatus(w http.ResponseWriter, err error) error {
	if status, _, ok := synodhttp.Override(err, statusOf(err)); ok {
		return echo.NewHTTPError(status, synodhttp.Message(w, err)).SetInternal(err)
	}
	// A scope wraps the handler's error in these two ways, and echo 4 does not unwrap it. Any other wrapper is the
	// application's, whose error handler may depend on it.
	switch err.(type) {
	case *synod.Error, interface{ Unwrap() []error }:
		var chosen *echo.HTTPError
		if errors.As(err, &chosen) {
			return chosen
		}
	}
	return err
}

// statusOf returns the status that the application has given to an error, or 0.
func statusOf(err error) int {
	var chosen *echo.HTTPError
	if errors.As(err, &chosen) {
		return chosen.Code
	}
	return 0
}
