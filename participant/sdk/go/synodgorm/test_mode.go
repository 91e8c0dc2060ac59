package synodgorm

// The adapter for the test mode of package synodtest.

import (
	"database/sql"

	"gorm.io/gorm"

	"synod.example/synod/internal/standin"
)

func init() {
	standin.Locators = append(standin.Locators, func(tx any) *standin.Redirection {
		if db, ok := tx.(*gorm.DB); ok {
			return standin.Locate(transactionOf(db))
		}
		return nil
	})
}

// transactionOf returns the connection pool of db, which is an [sql.Tx] in a local transaction.
func transactionOf(db *gorm.DB) any {
	if prepared, ok := db.Statement.ConnPool.(*gorm.PreparedStmtTX); ok {
		return prepared.Tx
	}
	return db.Statement.ConnPool
}

// poolOfTestTx returns nil unless db runs in a transaction to which a test has redirected its pool.
func poolOfTestTx(db *gorm.DB) *sql.DB {
	pool := openedPool(db)
	if test := standin.RedirectionOf(pool); test != nil && test.Tx == transactionOf(db) {
		return pool
	}
	return nil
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
