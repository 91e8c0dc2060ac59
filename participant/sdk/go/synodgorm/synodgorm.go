// Package synodgorm enlists GORM in a Synod transaction. Open GORM on a pool that synodsql or synodmysql has registered, by
// setting the Conn of the dialector's Config, and then call [Register].
package synodgorm

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"gorm.io/gorm"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
	"synod.example/synod/synodsql"
)

// Register lets scopes enlist db. Call it once at startup, after adding other plugins. It returns an error unless all of
// db's statements go to one registered pool.
func Register(db *gorm.DB) error {
	if isMock(db) {
		return nil
	}
	if _, err := poolOf(context.Background(), db); err != nil {
		return err
	}
	return db.Use(restorer{})
}

// Enlist returns a session of db whose statements are part of the context's scope. Use it wherever db was used. Its
// Transaction and Begin create savepoints, as [synodsql.Enlist] describes. It bypasses the cache of prepared statements,
// which belong to the pool.
//
// If the scope aborts, the keys and timestamps that the session has set in models get their previous values back.
func Enlist(ctx context.Context, db *gorm.DB) (*gorm.DB, error) {
	if isMock(db) {
		return db.WithContext(ctx), standin.EnlistMock(ctx)
	}
	pool, err := poolOf(ctx, db)
	if err != nil {
		return nil, err
	}
	if _, ok := db.Plugins[pluginName]; !ok {
		return nil, synod.Reject(ctx, "cannot enlist a *gorm.DB that is not registered; call synodgorm.Register at startup")
	}
	handle, err := synodsql.Enlist(ctx, pool)
	if err != nil {
		return nil, err
	}
	// A session has its own copies of the configuration and the statement. GORM takes connections from both.
	session := db.WithContext(ctx)
	session.ConnPool = &enlistedPool{DB: handle, registered: pool, scope: ctx}
	session.Statement.ConnPool = session.ConnPool

	// Programs rarely check the result of Rollback, and GORM reports it nowhere else.
	synod.BeforeEnd(ctx, func() error {
		if errors.Is(session.Error, gorm.ErrInvalidTransaction) {
			return synod.Reject(ctx, "the work called Commit or Rollback on an enlisted session, which only Synod ends; "+
				"return nil or an error instead, or use Begin for a local transaction")
		}
		return nil
	})
	return session, nil
}

// Publish is [synodsql.Publish] for an enlisted session or a local transaction.
func Publish(ctx context.Context, db *gorm.DB, event synod.Event) error {
	return PublishMany(ctx, db, []synod.Event{event})
}

// PublishMany is [synodsql.PublishMany] for an enlisted session or a local transaction.
func PublishMany(ctx context.Context, db *gorm.DB, events []synod.Event) error {
	return synodsql.PublishMany(ctx, db.Statement.ConnPool, synod.Engine(db.Dialector.Name()), events)
}

func poolOf(ctx context.Context, db *gorm.DB) (*sql.DB, error) {
	if plugin, ok := db.Plugins["gorm:db_resolver"]; ok {
		return nil, synod.Reject(ctx, fmt.Sprintf("cannot guard GORM with the plugin %T, which sends statements to other "+
			"pools; register each of those, with a *gorm.DB of its own", plugin))
	}
	connPool := db.Statement.ConnPool
	if prepared, ok := connPool.(*gorm.PreparedStmtDB); ok {
		connPool = prepared.ConnPool
	}
	switch pool := connPool.(type) {
	case *sql.DB:
		if !synodsql.IsRegistered(pool) {
			return nil, synod.Reject(ctx, "GORM runs on a *sql.DB that is not a registered pool; open one with "+
				"synodsql.Register or synodmysql.Register, and pass it as the Conn of the dialector's Config")
		}
		return pool, nil
	case *enlistedPool:
		return pool.registered, nil
	}
	if pool := poolOfTestTx(db); pool != nil {
		return pool, nil
	}
	return nil, synod.Reject(ctx, fmt.Sprintf("cannot guard a *gorm.DB that runs on a %T; "+
		"pass one that was opened on a registered *sql.DB, and is not in a local transaction", connPool))
}

// enlistedPool is the gorm.ConnPool of an enlisted session.
type enlistedPool struct {
	*sql.DB
	registered *sql.DB
	// The context that was passed to Enlist. A statement may have another.
	scope context.Context
}

func (p *enlistedPool) GetDBConn() (*sql.DB, error) { return p.DB, nil }

func (p *enlistedPool) BeginTx(ctx context.Context, options *sql.TxOptions) (gorm.ConnPool, error) {
	tx, err := p.DB.BeginTx(ctx, options)
	if err != nil {
		return nil, err
	}
	return &localTx{Tx: tx, handle: p.DB}, nil
}

func (p *enlistedPool) PrepareContext(ctx context.Context, _ string) (*sql.Stmt, error) {
	return nil, rejectPrepare(ctx)
}

// localTx is the gorm.ConnPool of a local transaction in an enlisted session.
type localTx struct {
	*sql.Tx
	handle *sql.DB
}

func (tx *localTx) GetDBConn() (*sql.DB, error) { return tx.handle, nil }

func (tx *localTx) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	if strings.HasPrefix(query, "ROLLBACK TO ") {
		// GORM ignores this statement's error, so a nested transaction whose context has expired would keep its writes.
		ctx = context.WithoutCancel(ctx)
	}
	return tx.Tx.ExecContext(ctx, query, args...)
}

func (tx *localTx) PrepareContext(ctx context.Context, _ string) (*sql.Stmt, error) {
	return nil, rejectPrepare(ctx)
}

func (tx *localTx) StmtContext(ctx context.Context, statement *sql.Stmt) *sql.Stmt {
	// The result fails too, because the statement is from GORM's cache and belongs to the pool.
	rejectPrepare(ctx)
	return tx.Tx.StmtContext(ctx, statement)
}

// GORM shares its prepared statements between all sessions, so other requests would run theirs in this scope's branch.
func rejectPrepare(ctx context.Context) error {
	return synod.Reject(ctx, "PrepareStmt was turned on for an enlisted session; set it in gorm.Config, or before Enlist")
}
