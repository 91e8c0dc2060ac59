package synodgorm

// The adapter for the test mode of package synodtest.

import (
	"database/sql"
	"runtime"

	"gorm.io/gorm"

	"synod.example/synod/internal/standin"
)

func init() {
	standin.Locators = append(standin.Locators, func(tx any) *standin.Redirection {
		db, ok := tx.(*gorm.DB)
		if !ok {
			return nil
		}
		redirection := standin.Locate(transactionOf(db))
		if redirection != nil {
			redirection.Wrapper = testSession{db: db, depth: transactionDepth()}
		}
		return redirection
	})
}

// testSession is what a test has passed to Redirect.
type testSession struct {
	db *gorm.DB
	// The result of transactionDepth at that time, which is 1 if the test itself uses Transaction.
	depth int
}

// transactionDepth counts the calls of [gorm.DB.Transaction] that enclose its caller. Only the stack shows a nested
// transaction: its session equals any other one, and GORM sends no statement when it succeeds.
func transactionDepth() (depth int) {
	const maxFrames = 1024
	callers := make([]uintptr, maxFrames)
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers)])
	for {
		frame, hasMore := frames.Next()
		if frame.Function == "gorm.io/gorm.(*DB).Transaction" {
			depth++
		}
		if !hasMore {
			return depth
		}
	}
}

// transactionOf returns the connection pool of db, which is an [sql.Tx] in a local transaction.
func transactionOf(db *gorm.DB) any {
	if prepared, ok := db.Statement.ConnPool.(*gorm.PreparedStmtTX); ok {
		return prepared.Tx
	}
	return db.Statement.ConnPool
}

// poolOfTestTx returns nil unless db runs in a transaction to which a test has redirected its pool, and not in one that
// the application has nested in that.
func poolOfTestTx(db *gorm.DB) *sql.DB {
	pool := openedPool(db)
	test := standin.RedirectionOf(pool)
	if test == nil || test.Tx != transactionOf(db) {
		return nil
	}
	if session, ok := test.Wrapper.(testSession); ok && db != session.db && transactionDepth() > session.depth {
		return nil
	}
	return pool
}

func isMock(db *gorm.DB) bool {
	pool := openedPool(db)
	return pool != nil && standin.IsMock(pool.Driver())
}

// openedPool returns the pool on which db was opened, or nil if that is not an [sql.DB].
func openedPool(db *gorm.DB) *sql.DB {
	connPool := db.ConnPool
	if prepared, ok := connPool.(*gorm.PreparedStmtDB); ok {
		connPool = prepared.ConnPool
	}
	pool, _ := connPool.(*sql.DB)
	return pool
}
