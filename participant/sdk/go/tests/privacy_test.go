package tests

// Personal data stays out of what the agent gets, internal text out of public responses, and values out of SQL.

import (
	"bytes"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/labstack/echo/v4"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodecho4"
	"synod.example/synod/synodhttp"
	"synod.example/synod/synodsql"
)

const cardNumber = "4111111111111111"

func TestDatabaseErrorHasItsCodeAndNamesAndTheApplicationsWords(t *testing.T) {
	const postgres, mysql = `["cannot pay: ","23505","log","log_pkey"]`, `["cannot pay: ","1062",null,null]`
	for driver, expected := range map[string]string{"pgx": postgres, "postgres": postgres, "mysql": mysql} {
		for _, format := range []string{"cannot pay: %w", "cannot pay: %v"} {
			f := newRecordingFixture(t, driver)
			f.transact(func(ctx context.Context, db *sql.DB) error {
				f.expectSuccess(insert(ctx, db, cardNumber))
				return fmt.Errorf(format, insert(ctx, db, cardNumber))
			})
			described := f.latest("end")["error"].(message)
			f.expectJSON([]any{described["own_message"], described["code"], described["table"], described["constraint"]}, expected)
		}
	}
}

// otherDriver is pgx with errors of its own type and text, which only its dialect knows.
type otherDriver struct{ driver.Connector }

type otherConn struct{ *stdlib.Conn }

type otherError struct{ code, detail string }

func (e *otherError) Error() string { return "the server said " + e.detail }

// rewordedError quotes the driver's error in another form.
type rewordedError struct{ cause error }

func (e rewordedError) Error() string { return strings.ToUpper(e.cause.Error()) }

func (e rewordedError) Unwrap() error { return e.cause }

func (d otherDriver) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := d.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return otherConn{conn.(*stdlib.Conn)}, nil
}

func (c otherConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	result, err := c.Conn.ExecContext(ctx, query, args)
	var server *pgconn.PgError
	if errors.As(err, &server) {
		return nil, &otherError{server.Code, server.Detail}
	}
	return result, err
}

func classifyOtherError(err error) synod.ErrorClass {
	var other *otherError
	if errors.As(err, &other) {
		return synod.ErrorClass{Code: other.code}
	}
	return synod.ErrorClass{}
}

func TestErrorOfAnotherDriverIsCutAtItsOwnText(t *testing.T) {
	f := newRecordingFixture(t, "pgx")
	connector := otherDriver{stdlib.GetConnector(*internal.Must(pgx.ParseConfig(internal.DSN(urls[f.engine]))))}
	dialect := synodsql.Dialect{Engine: synod.Postgres, Classify: classifyOtherError}
	f.pool = internal.Must(synodsql.RegisterConnector(connector, dialect, string(f.engine)))
	defer f.pool.Close()
	fail := func(wrap func(error) error) message {
		f.transact(func(ctx context.Context, db *sql.DB) error {
			f.expectSuccess(insert(ctx, db, cardNumber))
			return wrap(insert(ctx, db, cardNumber))
		})
		return f.latest("end")["error"].(message)
	}
	for _, format := range []string{"cannot pay: %w", "cannot pay: %v"} {
		described := fail(func(err error) error { return fmt.Errorf(format, err) })
		f.expectJSON([]any{described["own_message"], described["code"]}, `["cannot pay: ","23505"]`)

		described = fail(func(err error) error { return errors.Join(fmt.Errorf(format, err), synod.ErrPermanent) })
		f.expectJSON(described, `{"message":"cannot pay: database error 23505","permanent":true}`)
	}

	// This error is not the latest statement's.
	described := fail(func(error) error { return fmt.Errorf("cannot pay: %w", &otherError{"22003", cardNumber}) })
	f.expectJSON([]any{described["own_message"], described["code"]}, `["cannot pay: ","22003"]`)

	described = fail(func(err error) error { return errors.Join(rewordedError{err}, synod.ErrPermanent) })
	f.expectJSON(described, `{"message":"database error 23505","permanent":true}`)
}

func TestDatabaseErrorWithoutACodeHasNoText(t *testing.T) {
	f := newRecordingFixture(t, "pgx")
	for _, format := range []string{"cannot pay: %v", "cannot pay: %w"} {
		f.run(func(ctx context.Context) error {
			err := errorOf(f.pool.ExecContext(synod.Outside(ctx), "SELECT '"+cardNumber+"'::int"))
			return errors.Join(fmt.Errorf(format, err), synod.ErrPermanent)
		})
		f.expectJSON(f.latest("end")["error"], `{"message":"cannot pay: database error 22003","permanent":true}`)
	}
}

func TestPublicClientGetsOnlyAReferenceToTheLog(t *testing.T) {
	var log bytes.Buffer
	client := synod.New(synod.Config{Agent: "unix://" + agentSocket, Logger: slog.New(slog.NewTextHandler(&log, nil))})
	defer client.Close()
	conflict := func(context.Context) error { return fmt.Errorf("a secret: %w", synod.ErrRetryable) }
	app := echo.New()
	app.Use(synodecho4.Middleware(client, synod.Routes{"POST /optional": synod.Optional}))
	app.POST("/optional", func(c echo.Context) error { return conflict(c.Request().Context()) })
	app.POST("/initiate", func(c echo.Context) error { return errorOf(client.Transact(c.Request().Context(), conflict)) })
	app.POST("/plain", echo.WrapHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		synodhttp.WriteError(w, errorOf(client.Transact(r.Context(), conflict)))
	})))

	publicBody := regexp.MustCompile(`^(?:\{"message":")?the request failed; reference ([0-9a-f]{16})(?:"\}\n)?$`)
	for _, path := range []string{"/optional", "/initiate", "/plain"} {
		response := httptest.NewRecorder()
		app.ServeHTTP(response, httptest.NewRequest("POST", path, nil))
		match := publicBody.FindStringSubmatch(response.Body.String())
		if response.Code != http.StatusServiceUnavailable || match == nil {
			t.Fatalf("%s responded with %d: %s", path, response.Code, response.Body)
		}
		if !regexp.MustCompile("reference=" + match[1] + ".*a secret").Match(log.Bytes()) {
			t.Errorf("the log does not explain %s: %s", match[1], &log)
		}
	}
}

func TestMessageDoesNotDependOnTheServersModes(t *testing.T) {
	const key = `O'Brien \' é`
	for _, mode := range []struct{ driver, options string }{
		{"mysql", "?sql_mode=NO_BACKSLASH_ESCAPES"},
		{"mysql", "?sql_mode=NO_BACKSLASH_ESCAPES&interpolateParams=true"},
		{"pgx", "&standard_conforming_strings=off"},
	} {
		f := newFixture(t, mode.driver)
		pool := internal.Must(sql.Open(mode.driver, internal.DSN(urls[f.engine])+mode.options))
		defer pool.Close()
		topic, keys := fmt.Sprint("modes.", rand.Uint32()), make(chan string, 3)
		handle := func(ctx context.Context, message synod.Message) error {
			keys <- string(message.Key)
			return errorOf(synodsql.Enlist(ctx, f.pool))
		}
		f.client.Consume(synod.Consumer{Topic: topic, Database: string(f.engine), Handle: handle})
		t.Cleanup(f.client.StartWorkers(context.Background()))

		tx, event := internal.Must(pool.Begin()), synod.Event{Topic: topic, Key: key}
		f.expectSuccess(errors.Join(
			synodsql.Publish(f.Context(), tx, f.engine, event),
			synodsql.PublishMany(f.Context(), tx, f.engine, []synod.Event{event, event}),
			tx.Commit(),
		))
		expectEqual(t, receive(t, keys, 3), key, key, key)
	}
}
