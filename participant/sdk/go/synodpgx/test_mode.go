package synodpgx

// The adapter for the test mode of package synodtest.

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

func init() {
	standin.Locators = append(standin.Locators, func(tx any) *standin.Redirection {
		if tx, ok := tx.(pgx.Tx); ok {
			if guard := guardOfConn(tx.Conn()); guard != nil {
				// Scopes may begin inside the test's transaction.
				if end, ok := guard.localTransactions.Load(tx.Conn()); ok {
					end.(func())()
				}
				return standin.NewRedirection(guard.pool, tx, tx.Conn())
			}
		}
		return nil
	})
}

func guardOfConn(conn *pgx.Conn) *poolGuard {
	if conn == nil {
		return nil
	}
	guard, _ := conn.Config().Tracer.(*poolGuard)
	return guard
}

// guardOfTestTx returns nil unless a test has redirected a pool to tx.
func guardOfTestTx(tx pgx.Tx) *poolGuard {
	if guard := guardOfConn(tx.Conn()); guard != nil {
		if test := standin.RedirectionOf(guard.pool); test != nil && test.Tx == tx {
			return guard
		}
	}
	return nil
}

// testBranch is a branch that ignores the scripts, and is a savepoint in the test's transaction.
type testBranch struct {
	*branch
	isOpen  bool
	release func()
}

func (g *poolGuard) connectToTest(ctx context.Context, guard *synod.Guard, test *standin.Redirection) (synod.Branch, error) {
	release, err := test.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	conn := test.Conn.(*pgx.Conn)
	// Once the test's transaction has ended, its connection belongs to the pool again.
	if _, err = test.Tx.(pgx.Tx).Exec(ctx, "SELECT 1"); err == nil {
		err = g.ensureClosedTx(ctx, conn)
	}
	if err != nil {
		release()
		return nil, fmt.Errorf("synodpgx: cannot use the test's transaction: %w", err)
	}
	b := &branch{pool: g, guard: guard, conn: conn}
	b.isConnTheTests.Store(true)
	g.branches.Store(conn, b)
	return &testBranch{branch: b, release: release}, nil
}

func (b *testBranch) Begin(context.Context, synod.Scripts) error {
	err := standin.Savepoint(b.Exec).Begin()
	b.isOpen = err == nil
	return err
}

func (b *testBranch) End(context.Context, []string, string) (string, error) {
	err := standin.Savepoint(b.Exec).Commit()
	b.isOpen = err != nil
	return "", err
}

func (b *testBranch) Close(ctx context.Context, _ error) (wasLost bool) {
	defer b.release()
	defer b.pool.branches.Delete(b.conn)
	if b.largeObjectTx != nil {
		defer b.largeObjectTx.Commit(b.admitted(ctx))
	}
	if b.isOpen && standin.Savepoint(b.Exec).Rollback() != nil {
		// Otherwise the test would still see the writes of a scope that has aborted.
		b.conn.Close(ctx)
	}
	return false
}

// statementKey carries a statement's SQL to the end of its trace.
type statementKey struct{}

func reportStatement(ctx context.Context, conn *pgx.Conn, result pgx.TraceQueryEndData) {
	statement, _ := ctx.Value(statementKey{}).(string)
	// PostgreSQL rolls back a failed transaction on COMMIT, without an error.
	if statement == "commit" && result.CommandTag.String() == "ROLLBACK" {
		statement = "rollback"
	}
	standin.Report(conn, statement, result.Err)
}

// asTx gives a mock the type that [Enlist] returns.
func asTx(mock Pool) pgx.Tx {
	if tx, ok := mock.(pgx.Tx); ok {
		return tx
	}
	return mockTx{Pool: mock}
}

// mockTx is a mock that lacks some methods of a transaction.
type mockTx struct {
	Pool
	missingMethods
}

// missingMethods panic. They are nested, so that those of the mock take precedence.
type missingMethods struct{ pgx.Tx }

func (tx mockTx) Begin(ctx context.Context) (pgx.Tx, error) {
	beginner, ok := tx.Pool.(interface {
		Begin(context.Context) (pgx.Tx, error)
	})
	if !ok {
		return nil, fmt.Errorf("synodpgx: the mock %T has no method Begin", tx.Pool)
	}
	return beginner.Begin(ctx)
}
