// Package internal is shared by the adapter and the load generator.
package internal

import (
	"context"
	"database/sql"
	"fmt"
	"net/url"
	"os"
	"strings"

	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/jmoiron/sqlx"
	_ "github.com/lib/pq"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"synod.example/synod"
	"synod.example/synod/synodgorm"
	"synod.example/synod/synodmysql"
	"synod.example/synod/synodsql"
)

// Must panics on an error.
func Must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// EngineOf returns the engine of the agent's kind of URL.
func EngineOf(address string) synod.Engine {
	if strings.HasPrefix(address, "mysql") {
		return synod.MySQL
	}
	return synod.Postgres
}

// DSN converts the agent's kind of URL for its driver.
func DSN(address string) string {
	if EngineOf(address) == synod.Postgres {
		return address + "?sslmode=disable"
	}
	target := Must(url.Parse(address))
	parameters := target.Query()
	if _, isSet := os.LookupEnv("MULTI_STATEMENTS"); isSet {
		parameters.Set("multiStatements", "true")
	}
	return fmt.Sprintf("%s@tcp(%s)%s?%s", target.User, target.Host, target.Path, parameters.Encode())
}

// Register returns a registered pool for the agent's kind of URL. driver is only for PostgreSQL.
func Register(driver, address, database string, size int) (db *sql.DB) {
	if EngineOf(address) == synod.MySQL {
		db = Must(synodmysql.Register(DSN(address), database))
	} else {
		db = Must(synodsql.Register(driver, DSN(address), database))
	}
	db.SetMaxOpenConns(size)
	db.SetMaxIdleConns(size)
	return db
}

// EnlistSqlx enlists sqlx as the guide describes.
func EnlistSqlx(ctx context.Context, db *sqlx.DB) (_ *sqlx.DB, err error) {
	enlisted := *db
	enlisted.DB, err = synodsql.Enlist(ctx, db.DB)
	return &enlisted, err
}

// OpenGORM opens GORM on a pool, without connecting.
func OpenGORM(pool gorm.ConnPool, engine synod.Engine, config gorm.Config) *gorm.DB {
	dialector := postgres.New(postgres.Config{Conn: pool})
	if engine == synod.MySQL {
		dialector = mysql.New(mysql.Config{Conn: pool, SkipInitializeWithVersion: true})
	}
	config.Logger = logger.Discard
	config.DisableAutomaticPing = true
	return Must(gorm.Open(dialector, &config))
}

// RegisterGORM is [OpenGORM] for a database that can be enlisted.
func RegisterGORM(pool *sql.DB, engine synod.Engine, config gorm.Config) *gorm.DB {
	db := OpenGORM(pool, engine, config)
	return Must(db, synodgorm.Register(db))
}
