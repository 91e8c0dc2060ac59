package synodsql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"slices"
	"sync"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// enlistedConnector is the connector of an enlisted handle.
type enlistedConnector struct{ branch *branch }

func (c enlistedConnector) Connect(context.Context) (driver.Conn, error) {
	return &enlistedConn{branch: c.branch, base: c.branch.conn.baseConn, guard: c.branch.guard}, nil
}

func (c enlistedConnector) Driver() driver.Driver { return c.branch.pool.Driver() }

// enlistedConn is a connection of an enlisted handle. All of them share the branch's real connection. database/sql
// reserves one for each local transaction, which shows whose statement is running.
type enlistedConn struct {
	branch *branch
	base   baseConn
	// The guard of the open local transaction, or else that of the branch.
	guard *synod.Guard
}

func (c *enlistedConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	return c.exec(ctx, query, func(ctx context.Context) (driver.Result, error) {
		return c.base.ExecContext(ctx, query, args)
	})
}

func (c *enlistedConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	return c.query(ctx, query, func(ctx context.Context) (driver.Rows, error) {
		return c.base.QueryContext(ctx, query, args)
	})
}

func (c *enlistedConn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	prepared := &statement{conn: c, sql: query}
	err := c.run(ctx, query, func(ctx context.Context) (err error) {
		if prepared.Stmt, err = c.base.PrepareContext(ctx, query); err == nil {
			c.branch.statements[prepared] = struct{}{}
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return prepared, nil
}

func (c *enlistedConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	if options != (driver.TxOptions{}) {
		return nil, c.guard.Reject("a local transaction on an enlisted handle is a savepoint, which cannot be read-only " +
			"or have its own isolation level; remove the options, and set the level on the pool's connections")
	}
	if err := c.branch.rollBackCancelled(); err != nil {
		return nil, err
	}
	guard, err := c.guard.Begin(ctx)
	if err != nil {
		return nil, err
	}
	c.guard = guard
	tx := &localTx{ctx: ctx, conn: c, guard: guard}
	c.branch.mu.Lock()
	defer c.branch.mu.Unlock()
	c.branch.localTxs = append(c.branch.localTxs, tx)
	return tx, nil
}

func (c *enlistedConn) Prepare(query string) (driver.Stmt, error) {
	return c.PrepareContext(context.Background(), query)
}

func (c *enlistedConn) Begin() (driver.Tx, error) {
	return c.BeginTx(context.Background(), driver.TxOptions{})
}

func (c *enlistedConn) Close() error { return nil }

func (c *enlistedConn) CheckNamedValue(arg *driver.NamedValue) error {
	if enlisted, ok := arg.Value.(enlistedArgument); ok {
		arg.Value = enlisted.value
	}
	return c.branch.conn.CheckNamedValue(arg)
}

func (c *enlistedConn) exec(ctx context.Context, query string, send execFunc) (result driver.Result, err error) {
	err = c.run(ctx, query, func(ctx context.Context) (err error) {
		result, err = send(ctx)
		return err
	})
	return result, err
}

func (c *enlistedConn) query(ctx context.Context, query string, send queryFunc) (rows driver.Rows, err error) {
	err = c.run(ctx, query, func(ctx context.Context) (err error) {
		rows, err = buffered(send)(ctx)
		return err
	})
	return rows, err
}

func (c *enlistedConn) closeStatement(s *statement) error {
	return c.branch.guard.Cleanup(func() error {
		if _, isOpen := c.branch.statements[s]; !isOpen {
			return nil
		}
		delete(c.branch.statements, s)
		return s.Stmt.Close()
	})
}

func (c *enlistedConn) run(ctx context.Context, query string, send func(context.Context) error) error {
	if err := c.branch.rollBackCancelled(); err != nil {
		return err
	}
	return c.guard.Run(ctx, query, func(ctx context.Context) error {
		return c.branch.checkResult(ctx, query, standin.Report(c.branch.conn, query, send(ctx)))
	})
}

// localTx is a local transaction on an enlisted handle.
type localTx struct {
	// The context of BeginTx, whose cancellation rolls the transaction back.
	ctx    context.Context
	conn   *enlistedConn
	guard  *synod.Guard
	ending sync.Once
}

func (tx *localTx) Commit() error {
	tx.conn.guard = tx.conn.branch.guard
	return tx.end(tx.guard.Commit)
}

func (tx *localTx) Rollback() error {
	tx.conn.guard = tx.conn.branch.guard
	return tx.end(tx.guard.Rollback)
}

// end commits or rolls back. If another goroutine is doing so, it waits for that, and returns [sql.ErrTxDone].
func (tx *localTx) end(action func() error) error {
	err := sql.ErrTxDone
	tx.ending.Do(func() {
		err = action()
		b := tx.conn.branch
		b.mu.Lock()
		defer b.mu.Unlock()
		b.localTxs = slices.DeleteFunc(b.localTxs, func(other *localTx) bool { return other == tx })
	})
	return err
}

// rollBackCancelled rolls back the local transactions whose context is done. database/sql does that in the background,
// where the application's next statement or the end of the scope could overtake it.
func (b *branch) rollBackCancelled() error {
	b.mu.Lock()
	open := slices.Clone(b.localTxs)
	b.mu.Unlock()
	for _, tx := range open {
		if tx.ctx.Err() == nil {
			continue
		}
		if err := tx.end(tx.guard.Rollback); err != nil && err != sql.ErrTxDone {
			return err
		}
	}
	return nil
}
