package synodsql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"io"
	"regexp"
	"strings"
	"sync"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// branch implements [synod.Branch] on a connection that it has borrowed from a registered pool.
type branch struct {
	pool  *pool
	guard *synod.Guard
	// borrowed keeps database/sql from using conn, which the branch uses directly.
	borrowed *sql.Conn
	conn     *pooledConn
	// What Enlist returns. Its connections are [enlistedConn]s.
	handle  *sql.DB
	addHook sync.Once
	// The prepared statements that are open. The guard protects them.
	statements map[*statement]struct{}
	// Empty until Begin.
	scripts synod.Scripts
	// Whether a script is sent as one string.
	joinsScripts bool
	hasSentEnd   bool

	mu       sync.Mutex
	localTxs []*localTx
}

func (p *pool) connectBranch(ctx context.Context, guard *synod.Guard) (synod.Branch, error) {
	if redirection := standin.RedirectionOf(p.db); redirection != nil {
		return p.connectToTest(ctx, guard, redirection)
	}
	borrowed, err := p.db.Conn(ctx)
	if err != nil {
		return nil, err
	}
	var conn *pooledConn
	err = borrowed.Raw(func(raw any) error {
		conn = raw.(*pooledConn)
		return nil
	})
	if err != nil {
		borrowed.Close()
		return nil, err
	}
	b := p.newBranch(guard, conn)
	b.borrowed = borrowed
	if needsTestBranch(conn) {
		return &testBranch{branch: b}, nil
	}
	return b, nil
}

func (p *pool) newBranch(guard *synod.Guard, conn *pooledConn) *branch {
	b := &branch{pool: p, guard: guard, conn: conn, statements: map[*statement]struct{}{}}
	b.handle = sql.OpenDB(enlistedConnector{b})
	return b
}

func (b *branch) Begin(ctx context.Context, scripts synod.Scripts) error {
	b.scripts = scripts
	if !b.isPostgres() {
		return b.checkScript(b.beginOnMySQL(ctx, scripts))
	}
	b.joinsScripts = true
	return b.checkScript(b.runScript(ctx, append([]string{"BEGIN"}, scripts.Begin...)))
}

func (b *branch) Exec(ctx context.Context, statement string) error {
	_, err := b.conn.baseConn.ExecContext(ctx, statement, nil)
	return standin.Report(b.conn, statement, err)
}

func (b *branch) End(ctx context.Context, script []string, receiptQuery string) (string, error) {
	if err := b.closeStatements(); err != nil {
		return "", err
	}
	b.hasSentEnd = true
	return b.runWithReceipt(ctx, script, receiptQuery)
}

func (b *branch) Close(ctx context.Context, failure error) (wasLost bool) {
	defer b.pool.retire(b.handle)
	defer b.borrowed.Close()
	hasBegun := b.scripts.Begin != nil
	if failure == nil || !hasBegun {
		return false
	}
	isSuspect := b.conn.isBroken || b.hasSentEnd
	b.conn.isBroken = isSuspect || !b.rollBack(ctx) || b.closeStatements() != nil
	return b.isPostgres() && b.conn.isBroken && mayBeLostByPgx(failure)
}

// mayBeLostByPgx reports whether pgx returns such an error for a lost connection. A decoder may too, for truncated input.
func mayBeLostByPgx(err error) bool {
	// pgconn.ErrConnClosed, which pgx 5.13 returns for a lost reply. This module cannot import it.
	var own interface {
		error
		SafeToRetry() bool
	}
	isClosed := errors.As(err, &own) && own.Error() == "conn closed"
	return isClosed || errors.Is(err, io.ErrUnexpectedEOF)
}

// rollBack reports whether the server has confirmed that the connection is clean.
func (b *branch) rollBack(ctx context.Context) bool {
	if b.isPostgres() {
		return b.Exec(ctx, "ROLLBACK") == nil
	}
	script := b.scripts.Rollback
	if len(script) < 2 {
		return false
	}
	// This fails if the server has ended the branch itself, as after a deadlock.
	_ = b.Exec(ctx, script[0])
	return b.runScript(ctx, script[1:]) == nil
}

const controlWords = "abort|commit|end|prepare|rollback"

var (
	controlStatement = startsWith(controlWords)
	controlWord      = regexp.MustCompile(`(?i)\b(` + controlWords + `)\b`)
)

// checkResult takes the result of the application's statement, and aborts the scope if the branch is no longer intact.
func (b *branch) checkResult(ctx context.Context, query string, result error) error {
	if result == driver.ErrSkip {
		return result
	}
	// After ErrBadConn, database/sql repeats the statement, which the failed scope then rejects.
	if errors.Is(result, driver.ErrBadConn) {
		return b.guard.Fail(result)
	}
	isControl := controlStatement.MatchString(query)
	// A word counts wherever a further statement or a nested comment could precede it.
	hasParts := strings.Contains(query, ";") || strings.Contains(query, "/*")
	mayHaveEnded := isControl || hasParts && controlWord.MatchString(query)
	if b.isPostgres() && mayHaveEnded {
		if err := b.checkInTransaction(ctx); err != nil {
			return err
		}
	}
	if isControl {
		return b.guard.Fail(result)
	}
	return result
}

// checkInTransaction asks PostgreSQL whether the transaction is still open, since database/sql does not show that.
// Otherwise later statements would commit on their own.
func (b *branch) checkInTransaction(ctx context.Context) error {
	const (
		noActiveTransaction = "25P01"
		inFailedTransaction = "25P02"
	)
	err := b.Exec(ctx, "SAVEPOINT synod; RELEASE synod")
	var server interface{ SQLState() string }
	if errors.As(err, &server) {
		switch server.SQLState() {
		case inFailedTransaction:
			return nil
		case noActiveTransaction:
			return b.guard.Reject("the work ended its branch with COMMIT or ROLLBACK; use Begin for a local transaction")
		}
	}
	return b.guard.Fail(err)
}

func (b *branch) isPostgres() bool { return b.pool.registration.Engine == synod.Postgres }

// checkScript returns a script's result. After an error, it keeps the connection out of the pool.
func (b *branch) checkScript(err error) error {
	if err != nil {
		b.conn.isBroken = true
	}
	return err
}

func (b *branch) closeStatements() (err error) {
	for s := range b.statements {
		err = errors.Join(err, s.Stmt.Close())
	}
	clear(b.statements)
	return err
}
