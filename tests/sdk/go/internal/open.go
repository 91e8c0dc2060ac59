// Package internal is shared by the adapter, the load generator and the tests.
package internal

import (
	"database/sql"
	"fmt"
	"net/url"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
)

// Must panics on an error.
func Must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// Open returns a pool for the agent's kind of URL. driver is only for PostgreSQL.
func Open(driver, address string, size int) *sql.DB {
	if target := Must(url.Parse(address)); target.Scheme == "mysql" {
		driver, address = "mysql", fmt.Sprintf("%s@tcp(%s)%s?interpolateParams=true", target.User, target.Host, target.Path)
	} else {
		address += "?sslmode=disable"
	}
	db := Must(sql.Open(driver, address))
	db.SetMaxOpenConns(size)
	db.SetMaxIdleConns(size)
	return db
}
