// Package synodsql enlists database/sql connections in a Synod transaction: PostgreSQL with pgx or lib/pq, and MySQL or
// MariaDB with go-sql-driver/mysql.
package synodsql

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"regexp"
	"strings"
	"sync"

	"synod"
)

// Tx is a local transaction that is part of a Synod transaction or handler, and rejects statements after its end. It suits
// sqlc's New, and GORM's ConnPool. It is one connection, so it is not for concurrent use.
type Tx struct{ branch *branch }

// Enlist returns the local transaction on this pool that is part of the context's transaction or handler. database is the
// name of the database at the agent, if it has several.
func Enlist(ctx context.Context, db *sql.DB, database ...string) (*Tx, error) {
	b, err := synod.Enlist(ctx, db, database, func(ctx context.Context, guard synod.Guard) (*branch, error) {
		conn, err := db.Conn(ctx)
		return &branch{guard: guard, conn: conn}, err
	})
	if err != nil {
		return nil, err
	}
	return &Tx{b}, nil
}

// Execer is a [Tx] or an [sql.Tx].
type Execer interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

// Publish publishes a message if tx commits.
func Publish(ctx context.Context, tx Execer, engine synod.Engine, event synod.Event) error {
	query, args, err := event.SQL(ctx, engine)
	if err == nil {
		_, err = tx.ExecContext(ctx, query, args...)
	}
	return err
}

// ExecContext is as for an [sql.Tx]. Savepoints work; COMMIT and ROLLBACK abort the transaction.
func (tx *Tx) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	b := tx.branch
	b.mu.Lock()
	defer b.mu.Unlock()
	isControl := controlStatement.MatchString(query)
	if isControl {
		// GORM ignores the error of ROLLBACK TO, so a nested transaction whose context has expired would keep its writes.
		ctx = context.WithoutCancel(ctx)
	}
	ctx, err := b.admit(ctx, query)
	if err != nil {
		return nil, err
	}
	result, err := b.tx.ExecContext(ctx, query, args...)
	if isControl && err != nil {
		b.guard.Fail(err)
	}
	return result, cmp.Or(b.verify(ctx), err)
}

// QueryContext is as for an [sql.Tx]. Close the rows before the next statement.
func (tx *Tx) QueryContext(ctx context.Context, query string, args ...any) (_ *sql.Rows, err error) {
	b := tx.branch
	b.mu.Lock()
	defer b.mu.Unlock()
	if ctx, err = b.admit(ctx, query); err != nil {
		return nil, err
	}
	b.rows, err = b.tx.QueryContext(ctx, query, args...)
	return b.rows, err
}

// QueryRowContext is as for an [sql.Tx].
func (tx *Tx) QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row {
	b := tx.branch
	b.mu.Lock()
	defer b.mu.Unlock()
	ctx, err := b.admit(ctx, query)
	if err != nil {
		// Only database/sql can make a Row with an error.
		db := sql.OpenDB(failingConnector{err})
		defer db.Close()
		return db.QueryRow(query)
	}
	return b.tx.QueryRowContext(ctx, query, args...)
}

// PrepareContext is as for an [sql.Tx].
func (tx *Tx) PrepareContext(ctx context.Context, query string) (*sql.Stmt, error) {
	b := tx.branch
	b.mu.Lock()
	defer b.mu.Unlock()
	if controlStatement.MatchString(query) {
		return nil, b.guard.Reject("a prepared statement must not end a transaction or savepoint; use ExecContext")
	}
	ctx, err := b.admit(ctx, "")
	if err != nil {
		return nil, err
	}
	statement, err := b.tx.PrepareContext(ctx, query)
	if err == nil {
		b.statements = append(b.statements, statement)
	}
	return statement, err
}

// StmtContext is as for an [sql.Tx]. Without it, a GORM session with PrepareStmt would use the pool instead.
func (tx *Tx) StmtContext(ctx context.Context, statement *sql.Stmt) *sql.Stmt {
	b := tx.branch
	b.mu.Lock()
	defer b.mu.Unlock()
	ctx, err := b.admit(ctx, "")
	if err != nil {
		// This makes the result fail.
		var cancel context.CancelFunc
		ctx, cancel = context.WithCancel(ctx)
		cancel()
	}
	b.statements = append(b.statements, b.tx.StmtContext(ctx, statement))
	return b.statements[len(b.statements)-1]
}

// Commit aborts the transaction, which only Synod ends. It exists so that GORM uses savepoints for nested transactions.
func (tx *Tx) Commit() error {
	return tx.branch.guard.Reject("Synod commits or rolls back an enlisted transaction; return nil or an error instead")
}

// Rollback is as [Tx.Commit].
func (tx *Tx) Rollback() error { return tx.Commit() }

type branch struct {
	guard synod.Guard
	// Keeps a goroutine that outlives the transaction from sending a statement during or after its end.
	mu sync.Mutex
	// Only a Conn can be destroyed, and only a Tx closes the rows that the work has left open.
	conn   *sql.Conn
	tx     *sql.Tx
	cancel context.CancelFunc
	engine synod.Engine
	// They bypass the guard, so they are closed before the end script.
	statements []*sql.Stmt
	rows       *sql.Rows
	// The last statement may have ended the transaction.
	isUnverified bool
}

var (
	controlStatement = regexp.MustCompile(`(?i)^(\s|--[^\n\r]*[\n\r]|/\*([^*]|\*+[^*/])*\*+/)*` + controlWords)
	controlWord      = regexp.MustCompile(`(?i)\b` + controlWords)
)

const controlWords = `(abort|commit|end|prepare|rollback)\b`

func (b *branch) admit(ctx context.Context, query string) (context.Context, error) {
	ctx, err := b.guard.Admit(ctx)
	if err == nil {
		err = b.verify(ctx)
	}
	// A word counts wherever a further statement or a nested comment could precede it.
	hasParts := strings.Contains(query, ";") || strings.Contains(query, "/*")
	b.isUnverified = b.engine == synod.Postgres && (controlStatement.MatchString(query) || hasParts && controlWord.MatchString(query))
	return ctx, err
}

// verify asks PostgreSQL whether the transaction is still open, if that is in question. Otherwise later statements would
// commit on their own. database/sql does not show the connection's state.
func (b *branch) verify(ctx context.Context) error {
	if b.rows != nil {
		if _, err := b.rows.Columns(); err == nil {
			return b.guard.Reject("the rows of the last query are still open; close them before the next statement")
		}
	}
	if !b.isUnverified {
		return nil
	}
	var state interface{ SQLState() string }
	// 25P02 means that it is open, and has failed.
	if err := b.run(ctx, "SAVEPOINT synod; RELEASE synod"); err != nil && (!errors.As(err, &state) || state.SQLState() != "25P02") {
		b.closeStatements()
		if state != nil && state.SQLState() == "25P01" {
			return b.guard.Reject("the work ended its local transaction with COMMIT or ROLLBACK; use a savepoint")
		}
		return b.guard.Fail(err)
	}
	b.isUnverified = false
	return nil
}

func (b *branch) Begin(ctx context.Context, scripts synod.Scripts) (err error) {
	// The Tx must outlive ctx, because database/sql would otherwise destroy the connection at each failure.
	lifetime, cancel := context.WithCancel(context.Background())
	defer context.AfterFunc(ctx, cancel)()
	b.cancel, b.engine = cancel, scripts.Engine
	if b.tx, err = b.conn.BeginTx(lifetime, nil); err != nil {
		return cmp.Or(context.Cause(ctx), err)
	} else if b.engine == synod.MySQL {
		// XA START needs a connection without a transaction.
		return b.run(ctx, append([]string{"COMMIT AND NO CHAIN"}, scripts.Begin...)...)
	}
	return b.run(ctx, scripts.Begin...)
}

func (b *branch) End(ctx context.Context, script []string) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if err := b.verify(ctx); err != nil {
		return err
	}
	b.closeStatements()
	if b.engine == synod.Postgres {
		// lib/pq drops a connection on which Rollback finds no transaction.
		script = []string{strings.Join(script, ";") + ";BEGIN READ ONLY"}
	}
	return b.run(ctx, script...)
}

func (b *branch) Close(ctx context.Context, failed bool) (wasLost bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	isIdle := false
	if b.tx != nil {
		defer context.AfterFunc(ctx, b.cancel)()
		isIdle = b.tx.Rollback() == nil
		b.cancel()
	}
	// On MySQL, the scripts have changed the session, and an XA transaction rejects ROLLBACK.
	if !isIdle || failed && b.engine == synod.MySQL {
		b.conn.Raw(func(any) error { return driver.ErrBadConn })
	}
	b.conn.Close()
	return !isIdle && b.engine == synod.Postgres
}

func (b *branch) run(ctx context.Context, script ...string) error {
	for _, statement := range script {
		if _, err := b.tx.ExecContext(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}

func (b *branch) closeStatements() {
	for _, statement := range b.statements {
		statement.Close()
	}
	b.statements = nil
}

type failingConnector struct{ err error }

func (c failingConnector) Connect(context.Context) (driver.Conn, error) { return nil, c.err }
func (c failingConnector) Driver() driver.Driver                        { return nil }
