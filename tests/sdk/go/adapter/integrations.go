package main

import (
	"context"
	"os"
	"strings"

	"github.com/jackc/pgx/v5/pgxpool"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"synod"
	"synod-tests/internal"
	"synod-tests/sqlc/withpgx"
	"synod-tests/sqlc/withsql"
	"synod/synodpgx"
	"synod/synodsql"
)

type handle struct {
	execute, save    func(ctx context.Context, text string) error
	commit, rollback func() error
	publish          func(ctx context.Context, event synod.Event) error
}

type database struct {
	enlist func(ctx context.Context) (handle, error)
	local  func(ctx context.Context, sql string) error
}

func errorOf[T any](_ T, err error) error { return err }

// The integrations are pgx (with sqlc), pq (with sqlc), mysql, and gorm (with pgx or mysql).
func open(integration, name string) database {
	url := os.Getenv("DATABASE_" + strings.ToUpper(name))
	if integration == "pgx" {
		return withPgx(name, internal.Must(pgxpool.New(context.Background(), url+"?pool_max_conns=2")))
	}
	db := internal.Open(map[string]string{"pq": "postgres", "gorm": "pgx"}[integration], url, 2)
	engine, dialect := synod.Postgres, postgres.New(postgres.Config{Conn: db})
	if strings.HasPrefix(url, "mysql") {
		engine, dialect = synod.MySQL, mysql.New(mysql.Config{Conn: db, SkipInitializeWithVersion: true})
	}
	root := internal.Must(gorm.Open(dialect, &gorm.Config{Logger: logger.Discard, DisableAutomaticPing: true}))
	enlist := func(ctx context.Context) (handle, error) {
		tx, err := synodsql.Enlist(ctx, db, name)
		h := handle{
			execute: func(ctx context.Context, sql string) error { return errorOf(tx.ExecContext(ctx, sql)) },
			save:    func(ctx context.Context, id string) error { return errorOf(withsql.New(tx).Save(ctx, id)) },
			commit:  tx.Commit, rollback: tx.Rollback,
			publish: func(ctx context.Context, event synod.Event) error { return synodsql.Publish(ctx, tx, engine, event) },
		}
		session := func(ctx context.Context) *gorm.DB {
			session := root.WithContext(ctx)
			session.Statement.ConnPool = tx
			return session
		}
		switch integration {
		case "mysql":
			h.save = func(ctx context.Context, id string) error {
				return errorOf(tx.ExecContext(ctx, "INSERT INTO ledger VALUES (?)", id))
			}
		case "gorm":
			type ledger struct{ ID string }
			h.execute = func(ctx context.Context, sql string) error { return session(ctx).Exec(sql).Error }
			h.save = func(ctx context.Context, id string) error {
				return session(ctx).Transaction(func(tx *gorm.DB) error { return tx.Table("ledger").Create(&ledger{id}).Error })
			}
			h.commit = func() error { return session(ctx).Commit().Error }
			h.rollback = func() error { return session(ctx).Rollback().Error }
		}
		return h, err
	}
	return database{enlist, func(ctx context.Context, sql string) error { return errorOf(db.ExecContext(ctx, sql)) }}
}

func withPgx(name string, pool *pgxpool.Pool) database {
	enlist := func(ctx context.Context) (handle, error) {
		tx, err := synodpgx.Enlist(ctx, pool, name)
		return handle{
			execute:  func(ctx context.Context, sql string) error { return errorOf(tx.Exec(ctx, sql)) },
			save:     func(ctx context.Context, id string) error { return errorOf(withpgx.New(tx).Save(ctx, id)) },
			commit:   func() error { return tx.Commit(ctx) },
			rollback: func() error { return tx.Rollback(ctx) },
			publish:  func(ctx context.Context, event synod.Event) error { return synodpgx.Publish(ctx, tx, event) },
		}, err
	}
	return database{enlist, func(ctx context.Context, sql string) error { return errorOf(pool.Exec(ctx, sql)) }}
}
