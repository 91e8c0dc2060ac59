package main

import (
	"context"
	"net/http"
	"strings"

	"github.com/gin-gonic/gin"
	"github.com/go-chi/chi/v5"
	"github.com/labstack/echo/v4"
	echo5 "github.com/labstack/echo/v5"

	"synod.example/synod"
	"synod.example/synod/synodecho4"
	"synod.example/synod/synodecho5"
	"synod.example/synod/synodgin"
	"synod.example/synod/synodhttp"
)

var routers = map[string]func(*synod.Client) http.Handler{
	"": newServeMux, "chi": newChi, "echo4": newEcho4, "echo5": newEcho5, "gin": newGin,
}

var joining = synod.Routes{
	"POST /join":          synod.Required,
	"POST /optional/join": synod.Optional,
	"POST /read/join":     synod.ReadOnly,
	"POST /stale/join":    synod.ReadOnlyStale,
}

func pathOf(route string) string { return strings.TrimPrefix(route, "POST ") }

func init() { gin.SetMode(gin.ReleaseMode) }

func newServeMux(client *synod.Client) http.Handler {
	mux := http.NewServeMux()
	for route := range joining {
		mux.HandleFunc(pathOf(route), func(w http.ResponseWriter, r *http.Request) { joinAndRespond(r.Context(), w, r) })
	}
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) { respond(r.Context(), w, r) })
	return synodhttp.Middleware(client, joining)(mux)
}

func newChi(client *synod.Client) http.Handler {
	router := chi.NewRouter()
	router.Use(synodhttp.Middleware(client, joining))
	for route := range joining {
		router.Post(pathOf(route), func(w http.ResponseWriter, r *http.Request) { joinAndRespond(r.Context(), w, r) })
	}
	router.Post("/*", func(w http.ResponseWriter, r *http.Request) { respond(r.Context(), w, r) })
	return router
}

func newEcho4(client *synod.Client) http.Handler {
	app := echo.New()
	app.Use(synodecho4.Middleware(client, joining))
	for route := range joining {
		app.POST(pathOf(route), func(c echo.Context) error {
			status, err := join(c.Request().Context(), c.Request())
			if err != nil || status == 0 {
				return err
			}
			return c.NoContent(status)
		})
	}
	app.POST("/*", func(c echo.Context) error {
		respond(c.Request().Context(), c.Response(), c.Request())
		return nil
	})
	return app
}

func newEcho5(client *synod.Client) http.Handler {
	app := echo5.New()
	app.Use(synodecho5.Middleware(client, joining))
	for route := range joining {
		app.POST(pathOf(route), func(c *echo5.Context) error {
			status, err := join(c.Request().Context(), c.Request())
			switch {
			case err != nil || status == 0:
				return err
			case status >= 400:
				return echo5.NewHTTPError(status, "")
			}
			return c.NoContent(status)
		})
	}
	app.POST("/*", func(c *echo5.Context) error {
		respond(c.Request().Context(), c.Response(), c.Request())
		return nil
	})
	return app
}

func newGin(client *synod.Client) http.Handler {
	engine := gin.New()
	synodgin.Install(engine)
	for route, mode := range joining {
		engine.POST(pathOf(route), synodgin.Join(client, mode), func(c *gin.Context) { joinAndRespond(c, c.Writer, c.Request) })
	}
	other := func(c *gin.Context) { respond(c.Copy(), c.Writer, c.Request) }
	engine.POST("/unmarked/join", other)
	engine.POST("/:route", other)
	return engine
}

func joinAndRespond(ctx context.Context, w http.ResponseWriter, r *http.Request) {
	if status, err := join(ctx, r); err != nil {
		synod.Fail(ctx, err)
		http.Error(w, err.Error(), http.StatusInternalServerError)
	} else if status != 0 {
		w.WriteHeader(status)
	}
}
