// Package synodsql enlists the pools of database/sql in a Synod transaction. It registers those of pgx and lib/pq. For
// MySQL and MariaDB, register the pool with package synodmysql.
package synodsql

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"reflect"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// Dialect describes a driver. Its fields are those of a [synod.Pool].
type Dialect struct {
	Engine   synod.Engine
	Classify func(err error) synod.ErrorClass
}

// Postgres describes pgx and lib/pq.
var Postgres = Dialect{Engine: synod.Postgres}

const (
	mysqlPackage = "github.com/go-sql-driver/mysql"
	pgxPackage   = "github.com/jackc/pgx/v5/stdlib"
	pqPackage    = "github.com/lib/pq"
)

func packageOf(value any) string { return reflect.Indirect(reflect.ValueOf(value)).Type().PkgPath() }

// Register replaces [sql.Open] for pgx and lib/pq. It returns a pool that can be enlisted, and that rejects statements
// whose context belongs to a scope. If the pool gets a limit, that must be at least 2. database is at most one name: that
// of the database at the agent, if it has several.
//
// In the test mode, it also accepts the drivers that only tests use, such as SQLite's.
func Register(driverName, dataSourceName string, database ...string) (*sql.DB, error) {
	// This makes no connection, and is the only way to look up a driver.
	probe, err := sql.Open(driverName, dataSourceName)
	if err != nil {
		return nil, err
	}
	defer probe.Close()
	base := probe.Driver()
	dialect := Postgres
	switch name := packageOf(base); {
	case name == pgxPackage, name == pqPackage:
	case name != mysqlPackage && standin.IsOn():
		dialect = Dialect{Engine: testEngine}
	default:
		return nil, fmt.Errorf("synodsql: the driver %q is a %T, and not pgx 5 or lib/pq; use synodmysql.Register for "+
			"MySQL, name the driver behind a wrapper with RegisterConnector, or in a test, turn on the test mode of "+
			"package synodtest first", driverName, base)
	}
	var connector driver.Connector = dsnConnector{base, dataSourceName}
	if opener, ok := base.(driver.DriverContext); ok {
		if connector, err = opener.OpenConnector(dataSourceName); err != nil {
			return nil, err
		}
	}
	return RegisterConnector(connector, dialect, database...)
}

// RegisterConnector is like [Register], and replaces [sql.OpenDB]. The connector may wrap the driver that dialect
// describes, for example to trace it. Each of its connections must be one session, always on the same database.
func RegisterConnector(connector driver.Connector, dialect Dialect, database ...string) (*sql.DB, error) {
	if len(database) > 1 {
		return nil, fmt.Errorf("synodsql: a pool has one database, but was given the names %q", database)
	}
	p := &pool{Connector: connector}
	p.db = sql.OpenDB(p)
	p.registration = &synod.Pool{
		Engine:   dialect.Engine,
		Database: cmp.Or(database...),
		MaxConns: p.maxConns,
		Connect:  p.connectBranch,
		Classify: dialect.Classify,
	}
	pools.Store(p.db, p)
	return p.db, nil
}

// IsRegistered reports whether db is a registered pool. The integration of a library on top of it checks that at startup.
func IsRegistered(db *sql.DB) bool {
	_, ok := pools.Load(db)
	return ok
}

// Enlist returns a handle whose statements are part of the context's scope, whether or not they have a context. Use it
// wherever the registered pool db was used. It rejects statements after the scope, and need not be closed.
//
// The handle has one connection. Concurrent statements take turns, and a query's rows are read into memory at once.
//
// Its Begin creates a savepoint, so such a local transaction commits only if the scope does. The scope aborts if one is
// left open, has options, or is rolled back after other code has used the handle in the meantime.
func Enlist(ctx context.Context, db *sql.DB) (*sql.DB, error) {
	registered, ok := pools.Load(db)
	if !ok && standin.IsMock(db.Driver()) {
		return db, standin.EnlistMock(ctx)
	}
	if !ok {
		return nil, synod.Reject(ctx, fmt.Sprintf("cannot enlist a *sql.DB (with a %T) that is not a registered pool; "+
			"open it with synodsql.Register or synodmysql.Register"+
			"; see https://synod.example/blob/main/coordinator/docs/develop/go/mistakes.md#not-registering-the-pool", db.Driver()))
	}
	enlisted, err := registered.(*pool).registration.Enlist(ctx)
	if err != nil {
		return nil, err
	}
	if local, ok := enlisted.(*testBranch); ok {
		enlisted = local.branch
	}
	b := enlisted.(*branch)
	b.addHook.Do(func() { synod.BeforeEnd(ctx, b.rollBackCancelled) })
	return b.handle, nil
}

// Unwrap takes the argument of [sql.Conn.Raw] on a registered pool, and returns the driver's own connection, whose
// statements Synod cannot see. It returns other values unchanged, including the connection of an enlisted handle.
func Unwrap(driverConn any) any {
	if guarded, ok := driverConn.(*pooledConn); ok {
		return guarded.baseConn
	}
	return driverConn
}

// Execer is an [sql.DB], [sql.Conn] or [sql.Tx].
type Execer interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

// Publish publishes a message if the transaction of db commits. In a scope, db must be an enlisted handle or a local
// transaction on one. MySQL and MariaDB reject a message outside a transaction.
func Publish(ctx context.Context, db Execer, engine synod.Engine, event synod.Event) error {
	return PublishMany(ctx, db, engine, []synod.Event{event})
}

// PublishMany is like [Publish] for several messages, and takes one statement. It publishes all of them or none, in their
// order.
func PublishMany(ctx context.Context, db Execer, engine synod.Engine, events []synod.Event) error {
	return synod.PublishWith(ctx, engine, events, func(ctx context.Context, query string, args []any) error {
		if standin.IsOn() {
			return publishInTest(ctx, db, query)
		}
		if synod.InScope(ctx) {
			args[0] = enlistedArgument{ctx, args[0]}
		}
		_, err := db.ExecContext(ctx, query, args...)
		return err
	})
}

// enlistedArgument is an argument that only an enlisted handle can send. An [sql.Tx] does not show which pool it is from,
// and that might be one which is not registered.
type enlistedArgument struct {
	ctx   context.Context
	value any
}

func (a enlistedArgument) Value() (driver.Value, error) {
	return nil, rejectPublish(a.ctx)
}

func rejectPublish(ctx context.Context) error {
	return synod.Reject(ctx, "Publish was given a connection that is not enlisted, so the message would survive an "+
		"abort; pass the handle that Enlist returns, or the context from synod.Outside if that is intended")
}
