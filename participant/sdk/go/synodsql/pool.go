package synodsql

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"regexp"
	"sync"
	"sync/atomic"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// A closed handle reports only "database is closed", so the latest ones stay open to explain a late statement's error.
// Each holds a goroutine, and no connection.
const maxRetiredHandles = 64

// pools maps each registered *sql.DB to its *pool, until it is closed.
var pools sync.Map

// pool is the connector of a registered pool.
type pool struct {
	driver.Connector
	db           *sql.DB
	registration *synod.Pool
	// Nil until a branch has begun on MySQL.
	allowsMultiStatements atomic.Pointer[bool]

	mu      sync.Mutex
	retired []*sql.DB
}

func (p *pool) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := p.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	base, ok := conn.(baseConn)
	if !ok {
		conn.Close()
		return nil, fmt.Errorf("synodsql: the driver's %T lacks the methods that take a context; upgrade it", conn)
	}
	return &pooledConn{baseConn: base, db: p.db, registration: p.registration}, nil
}

func (p *pool) maxConns() int {
	// Tests limit SQLite to one connection, because each has its own database in memory.
	if p.registration.Engine == testEngine {
		return 0
	}
	return p.db.Stats().MaxOpenConnections
}

// Close is called by [sql.DB.Close].
func (p *pool) Close() error {
	pools.Delete(p.db)
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, handle := range p.retired {
		handle.Close()
	}
	p.retired = nil
	if closer, ok := p.Connector.(io.Closer); ok {
		return closer.Close()
	}
	return nil
}

// retire takes the handle of a branch that has ended.
func (p *pool) retire(handle *sql.DB) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.retired = append(p.retired, handle)
	if len(p.retired) > maxRetiredHandles {
		// Closing its statements takes its branch's lock, which must not be awaited under another branch's.
		go p.retired[0].Close()
		p.retired = p.retired[1:]
	}
}

// pooledConn is a connection of a registered pool. It rejects statements whose context belongs to a scope.
type pooledConn struct {
	baseConn
	db           *sql.DB
	registration *synod.Pool
	// The current borrower has sent a statement or begun a transaction, so the connection may not be in autocommit mode.
	isUsed bool
	// The connection may have an open transaction, and must not be reused.
	isBroken bool
	// Set while the borrower has an explicit transaction.
	stopTracking func()
}

func (c *pooledConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	return c.exec(ctx, query, func(ctx context.Context) (driver.Result, error) {
		return c.baseConn.ExecContext(ctx, query, args)
	})
}

func (c *pooledConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	return c.query(ctx, query, func(ctx context.Context) (driver.Rows, error) {
		return c.baseConn.QueryContext(ctx, query, args)
	})
}

func (c *pooledConn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	ctx, err := c.admit(ctx)
	if err != nil {
		return nil, err
	}
	prepared, err := c.baseConn.PrepareContext(ctx, query)
	if err != nil {
		return nil, err
	}
	return &statement{Stmt: prepared, conn: c, sql: query}, nil
}

func (c *pooledConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	ctx, err := c.registration.Admit(ctx)
	if err != nil {
		return nil, err
	}
	c.isUsed = true
	tx, err := c.begin(ctx, options)
	if err == nil {
		c.onBegin(ctx)
	}
	return tx, err
}

func (c *pooledConn) admit(ctx context.Context) (context.Context, error) {
	if c.stopTracking != nil {
		return c.registration.AdmitInTransaction(ctx)
	}
	return c.registration.Admit(ctx)
}

func (c *pooledConn) onBegin(ctx context.Context) {
	if c.stopTracking == nil {
		c.stopTracking = c.registration.TrackLocalTransaction(ctx)
	}
}

func (c *pooledConn) onEnd() {
	if c.stopTracking != nil {
		c.stopTracking()
		c.stopTracking = nil
	}
}

var (
	beginStatement = regexp.MustCompile(`(?i)^\s*(begin\s*($|;|work|transaction|isolation|read)|start\s+transaction)`)
	endStatement   = regexp.MustCompile(`(?i)^\s*(abort|commit|end|rollback)(\s+(work|transaction))?[\s;]*$`)
)

// trackSQL takes a statement that has succeeded, which may begin or end a transaction on an [sql.Conn].
func (c *pooledConn) trackSQL(ctx context.Context, query string) {
	if c.stopTracking == nil && beginStatement.MatchString(query) {
		c.onBegin(context.WithoutCancel(ctx))
	} else if c.stopTracking != nil && endStatement.MatchString(query) {
		c.onEnd()
	}
}

func (c *pooledConn) Close() error {
	c.onEnd()
	return c.baseConn.Close()
}

func (c *pooledConn) begin(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	tx, err := c.baseConn.BeginTx(ctx, options)
	if standin.Report(c, "BEGIN", err) != nil {
		return nil, err
	}
	return pooledTx{tx, c}, nil
}

func (c *pooledConn) CheckNamedValue(arg *driver.NamedValue) error {
	if probe, ok := arg.Value.(*probeArgument); ok {
		probe.conn = c
		return driver.ErrRemoveArgument
	}
	return checkNamedValue(c.baseConn, arg)
}

func (c *pooledConn) Ping(ctx context.Context) error {
	if pinger, ok := c.baseConn.(driver.Pinger); ok {
		return pinger.Ping(ctx)
	}
	return nil
}

func (c *pooledConn) ResetSession(ctx context.Context) error {
	c.isUsed = false
	if resetter, ok := c.baseConn.(driver.SessionResetter); ok {
		return resetter.ResetSession(ctx)
	}
	return nil
}

// IsValid is called when the connection returns to its pool.
func (c *pooledConn) IsValid() bool {
	c.onEnd()
	if validator, ok := c.baseConn.(driver.Validator); ok && !validator.IsValid() {
		return false
	}
	return !c.isBroken
}

func (c *pooledConn) exec(ctx context.Context, query string, send execFunc) (result driver.Result, err error) {
	err = c.run(ctx, c.needsTransaction(ctx, query), func(ctx context.Context) (err error) {
		if result, err = send(ctx); err == nil {
			c.trackSQL(ctx, query)
		}
		return standin.Report(c, query, err)
	})
	return result, err
}

func (c *pooledConn) query(ctx context.Context, query string, send queryFunc) (rows driver.Rows, err error) {
	inTransaction := c.needsTransaction(ctx, query)
	if inTransaction {
		send = buffered(send)
	}
	err = c.run(ctx, inTransaction, func(ctx context.Context) (err error) {
		rows, err = send(ctx)
		return err
	})
	return rows, err
}

func (c *pooledConn) closeStatement(s *statement) error { return s.Stmt.Close() }

var writeStatement = startsWith("delete|insert|merge|replace|update|with")

// needsTransaction reports whether the statement is an autocommit write that may wait for its own scope's locks. If the
// driver gave up on it, the server would still commit it after the scope's rollback. An explicit transaction prevents that.
func (c *pooledConn) needsTransaction(ctx context.Context, query string) bool {
	return !c.isUsed && c.registration.MayWaitForScope(ctx) && writeStatement.MatchString(query)
}

func (c *pooledConn) run(ctx context.Context, inTransaction bool, send func(context.Context) error) error {
	ctx, err := c.admit(ctx)
	if err != nil {
		// The statement may have been the ROLLBACK of a transaction that the borrower has begun with SQL.
		c.isBroken = c.isBroken || c.isUsed
		return err
	}
	if inTransaction {
		err = c.runInTransaction(ctx, send)
	} else {
		err = send(ctx)
	}
	// After ErrSkip, nothing was sent, and database/sql prepares the statement instead.
	if err != driver.ErrSkip {
		c.isUsed = true
	}
	return err
}

func (c *pooledConn) runInTransaction(ctx context.Context, send func(context.Context) error) error {
	// This remains set unless the transaction is known to have ended, also after a panic.
	c.isBroken = true
	tx, err := c.baseConn.BeginTx(ctx, driver.TxOptions{})
	if err != nil {
		return err
	}
	if err := cmp.Or(send(ctx), ctx.Err()); err != nil {
		c.isBroken = tx.Rollback() != nil
		return err
	}
	err = tx.Commit()
	c.isBroken = err != nil
	if errors.Is(err, driver.ErrBadConn) {
		// It is not wrapped, because database/sql would repeat the statement.
		return fmt.Errorf("synodsql: the statement may have committed: %v", err)
	}
	return err
}

// pooledTx keeps a connection out of the pool if its rollback fails. database/sql leaves that to a [driver.Validator].
type pooledTx struct {
	driver.Tx
	conn *pooledConn
}

func (tx pooledTx) Commit() error {
	tx.conn.onEnd()
	return standin.Report(tx.conn, "COMMIT", tx.Tx.Commit())
}

func (tx pooledTx) Rollback() error {
	tx.conn.onEnd()
	err := standin.Report(tx.conn, "ROLLBACK", tx.Tx.Rollback())
	if err != nil {
		tx.conn.isBroken = true
	}
	return err
}
