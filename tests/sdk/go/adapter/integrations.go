package main

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"os"
	"strings"

	entsql "entgo.io/ent/dialect/sql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jmoiron/sqlx"
	"gorm.io/gorm"

	"synod-tests/ent"
	"synod-tests/internal"
	"synod-tests/sqlc/withpgx"
	"synod-tests/sqlc/withsql"
	"synod.example/synod"
	"synod.example/synod/synodgorm"
	"synod.example/synod/synodpgx"
	"synod.example/synod/synodsql"
)

// handle is a library's pool, enlisted handle or local transaction.
type handle interface {
	execute(ctx context.Context, query string) error
	save(ctx context.Context, id string) error
	publish(ctx context.Context, event synod.Event) error
	publishMany(ctx context.Context, events []synod.Event) error
	begin(ctx context.Context) (handle, error)
	// The action is "commit" or "rollback".
	end(ctx context.Context, action string) error
}

type database struct {
	pool   handle
	enlist func(ctx context.Context) (handle, error)
}

// The libraries are pgx and pq, both with sqlc, mysql, and gorm, sqlx and ent on top of pgx or mysql.
func open(library, name string) database {
	url := os.Getenv("DATABASE_" + strings.ToUpper(name))
	engine := internal.EngineOf(url)
	switch library {
	case "pgx":
		config := internal.Must(pgxpool.ParseConfig(url + "?pool_max_conns=3"))
		// Unlike libpq, pgx reads PGPASSFILE only when it parses a URL.
		config.BeforeConnect = func(_ context.Context, conn *pgx.ConnConfig) error {
			conn.Password = internal.Must(pgx.ParseConfig(url)).Password
			return nil
		}
		pool := internal.Must(synodpgx.RegisterConfig(context.Background(), config, name))
		return database{pgxHandle{pool}, func(ctx context.Context) (handle, error) {
			tx, err := synodpgx.Enlist(ctx, pool)
			return pgxHandle{tx}, err
		}}
	case "gorm":
		root := internal.RegisterGORM(internal.Register("pgx", url, name, 3), engine, gorm.Config{})
		return database{gormHandle{root}, func(ctx context.Context) (handle, error) {
			session, err := synodgorm.Enlist(ctx, root)
			return gormHandle{session}, err
		}}
	case "sqlx":
		root := sqlx.NewDb(internal.Register("pgx", url, name, 3), string(engine))
		return database{sqlxHandle{sqlHandle{root, engine}}, func(ctx context.Context) (handle, error) {
			db, err := internal.EnlistSqlx(ctx, root)
			return sqlxHandle{sqlHandle{db, engine}}, err
		}}
	case "ent":
		pool := internal.Register("pgx", url, name, 3)
		return database{newEntHandle(pool, engine), func(ctx context.Context) (handle, error) {
			db, err := synodsql.Enlist(ctx, pool)
			return newEntHandle(db, engine), err
		}}
	}
	pool := internal.Register("postgres", url, name, 3)
	return database{sqlHandle{pool, engine}, func(ctx context.Context) (handle, error) {
		db, err := synodsql.Enlist(ctx, pool)
		return sqlHandle{db, engine}, err
	}}
}

func errorOf[T any](_ T, err error) error { return err }

type pgxHandle struct{ db withpgx.DBTX }

func (h pgxHandle) execute(ctx context.Context, query string) error {
	return errorOf(h.db.Exec(ctx, query))
}

func (h pgxHandle) save(ctx context.Context, id string) error {
	return errorOf(withpgx.New(h.db).Save(ctx, id))
}

func (h pgxHandle) publish(ctx context.Context, event synod.Event) error {
	return synodpgx.Publish(ctx, h.db, event)
}

func (h pgxHandle) publishMany(ctx context.Context, events []synod.Event) error {
	return synodpgx.PublishMany(ctx, h.db, events)
}

func (h pgxHandle) begin(ctx context.Context) (handle, error) {
	tx, err := h.db.(interface {
		Begin(context.Context) (pgx.Tx, error)
	}).Begin(ctx)
	return pgxHandle{tx}, err
}

func (h pgxHandle) end(ctx context.Context, action string) error {
	if action == "commit" {
		return h.db.(pgx.Tx).Commit(ctx)
	}
	return h.db.(pgx.Tx).Rollback(ctx)
}

type sqlHandle struct {
	db     synodsql.Execer
	engine synod.Engine
}

func (h sqlHandle) execute(ctx context.Context, query string) error {
	return errorOf(h.db.ExecContext(ctx, query))
}

func (h sqlHandle) save(ctx context.Context, id string) error {
	if h.engine == synod.MySQL {
		return errorOf(h.db.ExecContext(ctx, "INSERT INTO ledger VALUES (?)", id))
	}
	return errorOf(withsql.New(h.db.(withsql.DBTX)).Save(ctx, id))
}

func (h sqlHandle) publish(ctx context.Context, event synod.Event) error {
	return synodsql.Publish(ctx, h.db, h.engine, event)
}

func (h sqlHandle) publishMany(ctx context.Context, events []synod.Event) error {
	return synodsql.PublishMany(ctx, h.db, h.engine, events)
}

func (h sqlHandle) begin(ctx context.Context) (handle, error) {
	db, ok := h.db.(*sql.DB)
	if !ok {
		return beginNested(ctx, h)
	}
	tx, err := db.BeginTx(ctx, nil)
	return sqlHandle{tx, h.engine}, err
}

// nestedHandle is a savepoint in a local transaction, for a library that cannot nest those.
type nestedHandle struct{ handle }

func beginNested(ctx context.Context, outer handle) (handle, error) {
	return nestedHandle{outer}, outer.execute(ctx, "SAVEPOINT nested")
}

func (h nestedHandle) end(ctx context.Context, action string) error {
	if action == "commit" {
		return h.execute(ctx, "RELEASE SAVEPOINT nested")
	}
	return h.execute(ctx, "ROLLBACK TO SAVEPOINT nested")
}

func (h sqlHandle) end(ctx context.Context, action string) error {
	switch tx, isLocal := h.db.(driver.Tx); {
	case !isLocal:
		// A *sql.DB has no such methods.
		return h.execute(ctx, action)
	case action == "commit":
		return tx.Commit()
	default:
		return tx.Rollback()
	}
}

type sqlxHandle struct{ sqlHandle }

func (h sqlxHandle) save(ctx context.Context, id string) error {
	return errorOf(h.db.(*sqlx.DB).NamedExecContext(ctx, "INSERT INTO ledger VALUES (:id)", struct{ ID string }{id}))
}

func (h sqlxHandle) begin(ctx context.Context) (handle, error) {
	tx, err := h.db.(*sqlx.DB).BeginTxx(ctx, nil)
	return sqlHandle{tx, h.engine}, err
}

type gormHandle struct{ db *gorm.DB }

func (h gormHandle) execute(ctx context.Context, query string) error {
	return h.db.WithContext(ctx).Exec(query).Error
}

func (h gormHandle) save(_ context.Context, id string) error {
	type ledger struct{ ID string }
	return h.db.Transaction(func(tx *gorm.DB) error { return tx.Table("ledger").Create(&ledger{id}).Error })
}

func (h gormHandle) publish(ctx context.Context, event synod.Event) error {
	return synodgorm.Publish(ctx, h.db, event)
}

func (h gormHandle) publishMany(ctx context.Context, events []synod.Event) error {
	return synodgorm.PublishMany(ctx, h.db, events)
}

func (h gormHandle) begin(ctx context.Context) (handle, error) {
	if _, isLocal := h.db.Statement.ConnPool.(gorm.TxCommitter); isLocal {
		return beginNested(ctx, h)
	}
	tx := h.db.Begin()
	return gormHandle{tx}, tx.Error
}

func (h gormHandle) end(_ context.Context, action string) error {
	if action == "commit" {
		return h.db.Commit().Error
	}
	return h.db.Rollback().Error
}

type entHandle struct{ sqlHandle }

func newEntHandle(db *sql.DB, engine synod.Engine) handle {
	return entHandle{sqlHandle{ent.NewClient(ent.Driver(entsql.OpenDB(string(engine), db))), engine}}
}

func (h entHandle) save(ctx context.Context, id string) error {
	return h.db.(*ent.Client).Ledger.Create().SetID(id).Exec(ctx)
}

func (h entHandle) begin(ctx context.Context) (handle, error) {
	tx, err := h.db.(*ent.Client).Tx(ctx)
	return sqlHandle{tx, h.engine}, err
}
