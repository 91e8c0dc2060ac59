package synodsql

// The parts of database/sql/driver that the pool's connections and the enlisted ones share.

import (
	"context"
	"database/sql/driver"
	"regexp"
)

// baseConn is what Synod needs of a driver's connection.
type baseConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ConnPrepareContext
	driver.ExecerContext
	driver.QueryerContext
}

// interceptor decides whether and how a statement runs. [pooledConn] and [enlistedConn] implement it.
type interceptor interface {
	driver.NamedValueChecker
	exec(ctx context.Context, query string, send execFunc) (driver.Result, error)
	query(ctx context.Context, query string, send queryFunc) (driver.Rows, error)
	closeStatement(s *statement) error
}

type (
	execFunc  func(context.Context) (driver.Result, error)
	queryFunc func(context.Context) (driver.Rows, error)
)

// statement is a prepared statement, each execution of which is intercepted.
type statement struct {
	driver.Stmt
	conn interceptor
	sql  string
}

func (s *statement) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return s.conn.exec(ctx, s.sql, func(ctx context.Context) (driver.Result, error) {
		if execer, ok := s.Stmt.(driver.StmtExecContext); ok {
			return execer.ExecContext(ctx, args)
		}
		//lint:ignore SA1019 The COPY statement of lib/pq has only this method.
		return s.Stmt.Exec(valuesOf(args))
	})
}

func (s *statement) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return s.conn.query(ctx, s.sql, func(ctx context.Context) (driver.Rows, error) {
		if queryer, ok := s.Stmt.(driver.StmtQueryContext); ok {
			return queryer.QueryContext(ctx, args)
		}
		//lint:ignore SA1019 The COPY statement of lib/pq has only this method.
		return s.Stmt.Query(valuesOf(args))
	})
}

func (s *statement) CheckNamedValue(arg *driver.NamedValue) error { return s.conn.CheckNamedValue(arg) }
func (s *statement) Close() error                                 { return s.conn.closeStatement(s) }

func valuesOf(args []driver.NamedValue) []driver.Value {
	values := make([]driver.Value, len(args))
	for index, arg := range args {
		values[index] = arg.Value
	}
	return values
}

func checkNamedValue(conn baseConn, arg *driver.NamedValue) error {
	if checker, ok := conn.(driver.NamedValueChecker); ok {
		return checker.CheckNamedValue(arg)
	}
	return driver.ErrSkip
}

// startsWith returns an expression that matches SQL whose first word, after any comments, is one of the alternatives.
func startsWith(alternatives string) *regexp.Regexp {
	const (
		lineComment  = `--[^\n\r]*[\n\r]`
		blockComment = `/\*([^*]|\*+[^*/])*\*+/`
	)
	return regexp.MustCompile(`(?i)^(\s|` + lineComment + `|` + blockComment + `)*(` + alternatives + `)\b`)
}

// dsnConnector is the connector for a driver that has none.
type dsnConnector struct {
	driver driver.Driver
	dsn    string
}

func (c dsnConnector) Connect(context.Context) (driver.Conn, error) { return c.driver.Open(c.dsn) }
func (c dsnConnector) Driver() driver.Driver                        { return c.driver }
