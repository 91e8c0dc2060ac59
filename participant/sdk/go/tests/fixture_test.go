package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodsql"
)

var errFailed = errors.New("the work failed")

// fixture has an empty table `log`.
type fixture struct {
	*testing.T
	client *synod.Client
	driver string
	engine synod.Engine
	// A registered pool of 2. Its next borrower gets the connection that was returned last.
	pool         *sql.DB
	unregistered *sql.DB
}

func newFixture(t *testing.T, driver string) fixture {
	f := fixture{T: t, client: synod.New(synod.Config{Agent: "unix://" + agentSocket}), driver: driver, engine: synod.Postgres}
	if driver == "mysql" {
		f.engine = synod.MySQL
	}
	if urls[f.engine] == "" {
		t.Skip("MYSQL_URL is not set")
	}
	f.pool = internal.Register(driver, urls[f.engine], string(f.engine), 2)
	f.unregistered = internal.Must(sql.Open(driver, internal.DSN(urls[f.engine])))
	t.Cleanup(func() {
		f.client.Close()
		f.pool.Close()
		f.unregistered.Close()
	})
	internal.Must(f.pool.Exec("CREATE TABLE IF NOT EXISTS log (id VARCHAR(50) PRIMARY KEY)"))
	internal.Must(f.pool.Exec("DELETE FROM log"))
	return f
}

func withEachDriver(t *testing.T, check func(fixture)) {
	for _, driver := range []string{"pgx", "postgres", "mysql"} {
		t.Run(driver, func(t *testing.T) { check(newFixture(t, driver)) })
	}
}

type sqlWork func(ctx context.Context, db *sql.DB) error

// enlisted returns work that passes the enlisted handle on.
func (f fixture) enlisted(work sqlWork) func(context.Context) error {
	return func(ctx context.Context) error {
		db, err := synodsql.Enlist(ctx, f.pool)
		if err != nil {
			return err
		}
		return work(ctx, db)
	}
}

func (f fixture) transact(work sqlWork) error { return f.run(f.enlisted(work)) }

func (f fixture) run(work func(context.Context) error) error {
	return errorOf(f.client.Transact(f.Context(), work))
}

// expectRows compares and empties the table. It also checks that a local write on the pool takes effect.
func (f fixture) expectRows(ids ...string) {
	f.Helper()
	f.expectSuccess(insert(f.Context(), f.pool, "local"))
	// The locks wait for branches whose outcome has not arrived yet.
	tx := internal.Must(f.unregistered.Begin())
	defer tx.Commit()
	if f.engine == synod.Postgres {
		internal.Must(tx.Exec("LOCK TABLE log"))
	}
	var found []string
	for rows := internal.Must(tx.Query("SELECT id FROM log FOR UPDATE")); rows.Next(); {
		var id string
		f.expectSuccess(rows.Scan(&id))
		found = append(found, id)
	}
	ids = append(ids, "local")
	slices.Sort(ids)
	slices.Sort(found)
	if !slices.Equal(found, ids) {
		f.Fatalf("found %v, expected %v", found, ids)
	}
	internal.Must(tx.Exec("DELETE FROM log"))
}

func (f fixture) expectSuccess(err error) {
	f.Helper()
	if err != nil {
		f.Errorf("unexpected error: %v", err)
	}
}

func (f fixture) expectError(err, kind error, text string) {
	f.Helper()
	if !errors.Is(err, kind) || !strings.Contains(fmt.Sprint(err), text) {
		f.Errorf("got %v; want %q with %q", err, kind, text)
	}
}

func (f fixture) expectMisuse(err error, text string) {
	f.Helper()
	f.expectError(err, synod.ErrUsage, text)
}

// Part of the error for a statement that is not enlisted.
const notEnlisted = "Enlist returns, or the context from synod.Outside"

func insertSQL(id string) string { return "INSERT INTO log VALUES ('" + id + "')" }

func insert(ctx context.Context, db synodsql.Execer, id string) error {
	return errorOf(db.ExecContext(ctx, insertSQL(id)))
}

func errorOf[T any](_ T, err error) error { return err }
