// Package synodmysql registers pools of go-sql-driver/mysql, for MySQL and MariaDB. Enlist them with package synodsql.
package synodmysql

import (
	"database/sql"
	"errors"
	"strconv"

	"github.com/go-sql-driver/mysql"

	"synod.example/synod"
	"synod.example/synod/synodsql"
)

// Dialect describes go-sql-driver/mysql, for [synodsql.RegisterConnector].
var Dialect = synodsql.Dialect{Engine: synod.MySQL, Classify: classify}

// Register replaces sql.Open("mysql", dsn). It is otherwise like [synodsql.Register].
func Register(dsn string, database ...string) (*sql.DB, error) {
	connector, err := mysql.MySQLDriver{}.OpenConnector(dsn)
	if err != nil {
		return nil, err
	}
	return synodsql.RegisterConnector(connector, Dialect, database...)
}

func classify(err error) synod.ErrorClass {
	var server *mysql.MySQLError
	if errors.As(err, &server) {
		return synod.ErrorClass{Code: strconv.Itoa(int(server.Number))}
	}
	return synod.ErrorClass{IsConnectionLost: errors.Is(err, mysql.ErrInvalidConn)}
}
