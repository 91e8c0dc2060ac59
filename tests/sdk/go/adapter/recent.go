//go:build go1.25

package main

// The libraries that the oldest supported Go cannot build.

import (
	"context"
	"database/sql"
	"net/http"

	entsql "entgo.io/ent/dialect/sql"
	"github.com/labstack/echo/v5"

	"synod-tests/ent"
	"synod.example/synod"
	"synod.example/synod/synodecho5"
)

func init() {
	routers["echo5"] = newEcho5
	newEntHandle = func(db *sql.DB, engine synod.Engine) handle {
		return entHandle{sqlHandle{ent.NewClient(ent.Driver(entsql.OpenDB(string(engine), db))), engine}}
	}
}

func newEcho5(client *synod.Client) http.Handler {
	app := echo.New()
	app.Use(synodecho5.Middleware(client, joining))
	for route := range joining {
		app.POST(pathOf(route), func(c *echo.Context) error {
			status, err := join(c.Request().Context(), c.Request())
			switch {
			case err != nil || status == 0:
				return err
			case status >= 400:
				return echo.NewHTTPError(status, "")
			}
			return c.NoContent(status)
		})
	}
	app.POST("/*", func(c *echo.Context) error {
		respond(c.Request().Context(), c.Response(), c.Request())
		return nil
	})
	return app
}

type entHandle struct{ sqlHandle }

func (h entHandle) save(ctx context.Context, id string) error {
	return h.db.(*ent.Client).Ledger.Create().SetID(id).Exec(ctx)
}

func (h entHandle) begin(ctx context.Context) (handle, error) {
	tx, err := h.db.(*ent.Client).Tx(ctx)
	return sqlHandle{tx, h.engine}, err
}
