package synodsql

// The adapter for the test mode of package synodtest.

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// testEngine is that of a driver which only the test mode accepts.
const testEngine synod.Engine = "the test mode"

func init() {
	standin.Locators = append(standin.Locators, func(tx any) *standin.Redirection {
		open, ok := tx.(interface {
			Execer
			driver.Tx
		})
		if !ok {
			return nil
		}
		conn, err := probe(context.Background(), open, "SELECT 1")
		if conn == nil || err != nil {
			return nil
		}
		if conn.stopTracking != nil {
			// Scopes may begin inside the test's transaction.
			conn.stopTracking()
		}
		return standin.NewRedirection(conn.db, tx, conn)
	})
}

// testBranch is a branch that ignores the scripts. It is a transaction of the driver, or a savepoint in the test's.
type testBranch struct {
	*branch
	// Nil unless it is open.
	tx driver.Tx
	// Set if the connection is that of the test's transaction.
	release func()
}

// needsTestBranch reports whether the test mode's scripts are unfit for a connection. An unknown driver may have its own
// SQL for transactions.
func needsTestBranch(conn *pooledConn) bool {
	if !standin.IsOn() {
		return false
	}
	name := packageOf(conn.baseConn)
	return name != pgxPackage && name != pqPackage && name != mysqlPackage
}

func (p *pool) connectToTest(ctx context.Context, guard *synod.Guard, test *standin.Redirection) (synod.Branch, error) {
	release, err := test.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	// Once the test's transaction has ended, its connection belongs to the pool again.
	if _, err := test.Tx.(Execer).ExecContext(ctx, "SELECT 1"); err != nil {
		release()
		return nil, fmt.Errorf("synodsql: cannot use the test's transaction: %w", err)
	}
	return &testBranch{branch: p.newBranch(guard, test.Conn.(*pooledConn)), release: release}, nil
}

func (b *testBranch) Begin(ctx context.Context, _ synod.Scripts) (err error) {
	if b.release == nil {
		// A driver may keep this context for the rollback, which follows the scope's cancellation.
		b.tx, err = b.conn.begin(context.WithoutCancel(ctx), driver.TxOptions{})
		return err
	}
	savepoint := standin.Savepoint(b.Exec)
	if err := savepoint.Begin(); err != nil {
		return err
	}
	b.tx = savepoint
	return nil
}

func (b *testBranch) End(context.Context, []string, string) (string, error) {
	if err := b.closeStatements(); err != nil {
		return "", err
	}
	err := b.tx.Commit()
	if _, isSavepoint := b.tx.(standin.Savepoint); err != nil && isSavepoint {
		// Close rolls it back.
		return "", err
	}
	if err != nil {
		// Some drivers, such as go-txdb, leave the transaction open. The others return an error, which is harmless.
		b.tx.Rollback()
	}
	b.tx = nil
	return "", err
}

func (b *testBranch) Close(context.Context, error) (wasLost bool) {
	defer b.pool.retire(b.handle)
	if b.tx != nil && errors.Join(b.closeStatements(), b.tx.Rollback()) != nil {
		b.conn.isBroken = true
	}
	if b.release != nil {
		b.release()
	} else {
		b.borrowed.Close()
	}
	return false
}

// publishInTest runs the statement that stands for a message, which shows the test mode whose rollback undoes that.
func publishInTest(ctx context.Context, db Execer, query string) error {
	if standin.IsMock(db) {
		return nil
	}
	conn, err := probe(ctx, db, query)
	isForeign := conn == nil && !errors.Is(err, sql.ErrTxDone) && ctx.Err() == nil
	switch {
	case !isForeign:
		return standin.Report(nil, query, err)
	case synod.InScope(ctx) && !standin.HasMock(ctx):
		return rejectPublish(ctx)
	}
	return nil
}

// probe runs a statement, and returns its connection if that is from a registered pool. Otherwise nothing is executed.
func probe(ctx context.Context, db Execer, query string) (*pooledConn, error) {
	argument := &probeArgument{}
	_, err := db.ExecContext(ctx, query, argument)
	return argument.conn, err
}

// probeArgument is an argument that the connections of a registered pool remove, and that no other can send.
type probeArgument struct{ conn *pooledConn }

func (*probeArgument) Value() (driver.Value, error) {
	return nil, errors.New("synodsql: the connection is not from a registered pool")
}
