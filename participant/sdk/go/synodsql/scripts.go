package synodsql

import (
	"cmp"
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"synod.example/synod"
)

var errNoReceipt = errors.New("synodsql: the end script returned no receipt; check the driver and any proxy")

// beginOnMySQL runs the begin script. A pool's first branch also finds out whether the user has enabled multi-statement
// strings, which a connector does not show.
func (b *branch) beginOnMySQL(ctx context.Context, scripts synod.Scripts) error {
	if scripts.Compound {
		b.joinsScripts = true
		return b.runScript(ctx, scripts.Begin)
	}
	allowed := b.pool.allowsMultiStatements.Load()
	if allowed == nil {
		hasSucceeded := b.Exec(ctx, "DO 0; DO 0") == nil
		allowed = &hasSucceeded
	}
	b.joinsScripts = *allowed
	if err := b.runScript(ctx, scripts.Begin); err != nil {
		return err
	}
	// Only now is it certain that the probe has not failed because of the connection.
	b.pool.allowsMultiStatements.Store(allowed)
	return nil
}

// runScript runs a script in as few round trips as the driver allows, and stops at the first error.
func (b *branch) runScript(ctx context.Context, script []string) error {
	if b.joinsScripts {
		return b.Exec(ctx, b.join(script))
	}
	for _, statement := range script {
		if err := b.Exec(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}

// runWithReceipt is like runScript. It appends the receipt query if the driver can return its result.
func (b *branch) runWithReceipt(ctx context.Context, script []string, receiptQuery string) (string, error) {
	if receiptQuery != "" && b.joinsScripts {
		conn := b.conn.baseConn
		query := b.join(append(slices.Clip(script), receiptQuery))
		// A wrapped driver for PostgreSQL gets no receipt: it may be pgx, whose QueryContext rejects a script.
		switch driverPackage := packageOf(conn); {
		case driverPackage == pgxPackage:
			return lastValueWithPgx(ctx, conn, query)
		case driverPackage == pqPackage, !b.isPostgres():
			return lastValue(ctx, conn, query)
		}
	}
	return "", b.runScript(ctx, script)
}

func (b *branch) join(script []string) string {
	joined := strings.Join(script, ";")
	if b.scripts.Compound && len(script) > 1 {
		return "BEGIN NOT ATOMIC " + joined + "; END"
	}
	return joined
}

// lastValue reads all results of a query, and returns the value of its last row.
func lastValue(ctx context.Context, conn baseConn, query string) (string, error) {
	sets, err := readAll(ctx, func(ctx context.Context) (driver.Rows, error) { return conn.QueryContext(ctx, query, nil) })
	var last driver.Value
	for _, set := range sets {
		for _, row := range set.rows {
			if len(row) > 0 {
				last = row[0]
			}
		}
	}
	if err != nil || last == nil {
		return "", cmp.Or(err, errNoReceipt)
	}
	if text, ok := last.([]byte); ok {
		return string(text), nil
	}
	return fmt.Sprint(last), nil
}

// lastValueWithPgx is [lastValue] with conn.Conn().PgConn().Exec(ctx, query).ReadAll(), since pgx returns only one result
// through database/sql. These methods are public. It calls them by reflection, so that this module does not depend on pgx.
func lastValueWithPgx(ctx context.Context, conn baseConn, query string) (string, error) {
	pgxConn := reflect.ValueOf(conn).MethodByName("Conn").Call(nil)[0]
	pgConn := pgxConn.MethodByName("PgConn").Call(nil)[0]
	if pgConn.Interface().(interface{ IsClosed() bool }).IsClosed() {
		return "", driver.ErrBadConn
	}
	reader := pgConn.MethodByName("Exec").Call([]reflect.Value{reflect.ValueOf(ctx), reflect.ValueOf(query)})[0]
	returned := reader.MethodByName("ReadAll").Call(nil)
	results := returned[0]
	if err, _ := returned[1].Interface().(error); err != nil || results.Len() == 0 {
		return "", cmp.Or(err, errNoReceipt)
	}
	rows := results.Index(results.Len() - 1).Elem().FieldByName("Rows").Interface().([][][]byte)
	if len(rows) == 0 {
		return "", errNoReceipt
	}
	return string(rows[0][0]), nil
}
