package synodpgx

// A branch's first statement shares a round trip with the begin script. A pgx.Batch cannot do that: it would prepare and
// cache the script's statements, which differ in each branch.

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"regexp"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/jackc/pgx/v5/pgtype"

	"synod.example/synod"
)

// Other statements, such as COPY, may behave differently in a pipeline. sqlc puts a comment first.
var ordinaryStatement = regexp.MustCompile(`(?i)^(\s|--[^\n\r]*[\n\r])*(delete|insert|merge|select|update|with)\s`)

// canPipeline reports whether the branch has yet to begin, and the statement needs none of pgx's special handling.
func (b *branch) canPipeline(sql string, args []any) bool {
	if b.hasBegun.Load() {
		return false
	}
	if len(args) > 0 {
		switch args[0].(type) {
		case pgx.QueryExecMode, pgx.QueryRewriter, pgx.QueryResultFormats, pgx.QueryResultFormatsByOID:
			return false
		}
	}
	_, isName := b.pool.ambiguousNames.Load(sql)
	mayHaveParts := strings.Contains(strings.TrimRight(sql, "; \t\r\n"), ";")
	return !isName && !mayHaveParts && ordinaryStatement.MatchString(sql)
}

// firstStatement is a statement that may be sent with the begin script, and then its rows.
type firstStatement struct {
	pgx.Rows
	branch *branch
	sql    string
	args   []any
	// pgx does not prepare an Exec without arguments either.
	skipsPrepare bool

	description *pgconn.StatementDescription
	encoded     pgx.ExtendedQueryBuilder
	// These two are set from the time of sending until Close.
	pipeline *pgconn.Pipeline
	traced   context.Context
	closeErr error
}

func (f *firstStatement) exec(ctx context.Context, guard *synod.Guard) (tag pgconn.CommandTag, err error) {
	err = guard.RunWithBegin(ctx, f.sql, f.begin, func(ctx context.Context) error {
		if err := f.execute(ctx); err != nil {
			return err
		}
		f.Close()
		tag = f.CommandTag()
		return f.Err()
	})
	return tag, err
}

// query returns rows even with an error, as pgx does.
func (f *firstStatement) query(ctx context.Context, guard *synod.Guard) (pgx.Rows, error) {
	if err := guard.RunWithBegin(ctx, f.sql, f.begin, f.execute); err != nil {
		return rejectedRows{err: err}, err
	}
	return f, nil
}

// begin runs the begin script, and sends the statement with it unless that must be prepared first. Preparing can wait for
// a lock, so it needs the script's timeouts.
func (f *firstStatement) begin(ctx context.Context, scripts synod.Scripts) error {
	b := f.branch
	isReady := f.skipsPrepare || preparedOn(b.conn)[f.sql]
	if !isReady || f.encode(ctx) != nil {
		return b.Begin(ctx, scripts)
	}
	err := f.send(ctx, append([]string{"BEGIN"}, scripts.Begin...))
	b.hasBegun.Store(err == nil)
	return b.checkScript(err)
}

// execute sends the statement unless begin has, and waits for its first result.
func (f *firstStatement) execute(ctx context.Context) error {
	if f.pipeline == nil {
		if err := f.branch.checkReady(); err != nil {
			return err
		}
		if err := f.encode(ctx); err != nil {
			return err
		}
		if err := f.send(ctx, nil); err != nil {
			return err
		}
	}
	reader, err := f.nextResult()
	if err != nil {
		return f.fail(err)
	}
	f.Rows = pgx.RowsFromResultReader(f.branch.conn.TypeMap(), reader)
	return nil
}

func (f *firstStatement) encode(ctx context.Context) (err error) {
	if f.skipsPrepare {
		return nil
	}
	if f.description, err = f.branch.prepare(ctx, f.sql); err != nil {
		return err
	}
	if err = f.encoded.Build(f.branch.conn.TypeMap(), f.description, f.args); err != nil {
		f.invalidate()
	}
	return err
}

// send sends the script and the statement, and reads the script's results. After an error, the server skips the rest.
func (f *firstStatement) send(ctx context.Context, script []string) error {
	conn := f.branch.conn
	f.traced = f.branch.pool.Tracer.TraceQueryStart(ctx, conn, pgx.TraceQueryStartData{SQL: f.sql, Args: f.args})
	f.pipeline = conn.PgConn().StartPipeline(f.traced)
	for _, statement := range script {
		f.pipeline.SendQueryParams(statement, nil, nil, nil, nil)
	}
	// Otherwise the server would hold the script's results back, and a slow statement would look like an outage.
	conn.PgConn().Frontend().Send(&pgproto3.Flush{})
	if f.skipsPrepare {
		f.pipeline.SendQueryParams(f.sql, nil, nil, nil, nil)
	} else {
		f.pipeline.SendQueryPrepared(f.description.Name, f.encoded.ParamValues, f.encoded.ParamFormats, f.encoded.ResultFormats)
	}
	if err := f.pipeline.Sync(); err != nil {
		return f.fail(err)
	}
	for range script {
		reader, err := f.nextResult()
		if err == nil {
			_, err = reader.Close()
		}
		if err != nil {
			return f.fail(err)
		}
	}
	return nil
}

func (f *firstStatement) nextResult() (*pgconn.ResultReader, error) {
	result, err := f.pipeline.GetResults()
	if reader, ok := result.(*pgconn.ResultReader); ok || err != nil {
		return reader, err
	}
	return nil, errors.New("synodpgx: the server returned no result for a statement")
}

func (f *firstStatement) fail(err error) error {
	f.Rows = rejectedRows{err: err}
	f.Close()
	return err
}

// invalidate has the statement prepared again, as pgx does after any error. A table's columns may have changed.
func (f *firstStatement) invalidate() {
	if !f.skipsPrepare {
		preparedOn(f.branch.conn)[f.sql] = false
	}
}

func (f *firstStatement) Conn() *pgx.Conn { return f.branch.conn }
func (f *firstStatement) Err() error      { return cmp.Or(f.Rows.Err(), f.closeErr) }

func (f *firstStatement) Next() bool {
	hasRow := f.Rows.Next()
	if !hasRow {
		f.Close()
	}
	return hasRow
}

func (f *firstStatement) Scan(destinations ...any) error {
	err := f.Rows.Scan(destinations...)
	if err != nil {
		f.Close()
	}
	return err
}

func (f *firstStatement) Close() {
	if f.pipeline == nil {
		return
	}
	f.Rows.Close()
	if f.Rows.Err() != nil {
		f.invalidate()
	}
	f.closeErr = f.pipeline.Close()
	f.branch.pool.Tracer.TraceQueryEnd(f.traced, f.branch.conn, pgx.TraceQueryEndData{CommandTag: f.CommandTag(), Err: f.Err()})
	f.pipeline, f.traced = nil, nil
}

// firstRow implements [pgx.Row].
type firstRow struct{ rows pgx.Rows }

func (r firstRow) Scan(destinations ...any) error {
	defer r.rows.Close()
	for _, destination := range destinations {
		if _, ok := destination.(*pgtype.DriverBytes); ok {
			return errors.New("synodpgx: a *pgtype.DriverBytes is not valid after QueryRow; use Query")
		}
	}
	_, err := pgx.CollectOneRow(r.rows, func(row pgx.CollectableRow) (any, error) { return nil, row.Scan(destinations...) })
	return err
}

// prepare returns the description of a first statement. It sends nothing if the connection has a valid one.
func (b *branch) prepare(ctx context.Context, sql string) (*pgconn.StatementDescription, error) {
	prepared := preparedOn(b.conn)
	evicted := ""
	if isValid, exists := prepared[sql]; exists && !isValid {
		evicted = sql
	} else if !exists && len(prepared) >= b.pool.maxPrepared {
		// The order of a map is random.
		for evicted = range prepared {
			break
		}
	}
	if evicted != "" {
		if err := b.conn.Deallocate(ctx, statementName(evicted)); err != nil {
			return nil, err
		}
		delete(prepared, evicted)
	}
	description, err := b.conn.Prepare(ctx, statementName(sql), sql)
	prepared[sql] = err == nil
	return description, err
}

// preparedOn maps the first statements that were prepared on a connection to whether they are still valid. pgx gives no
// access to its own cache.
func preparedOn(conn *pgx.Conn) map[string]bool {
	const key = "synod.example/synod/synodpgx.prepared"
	data := conn.PgConn().CustomData()
	if data[key] == nil {
		data[key] = map[string]bool{}
	}
	return data[key].(map[string]bool)
}

func statementName(sql string) string {
	digest := sha256.Sum256([]byte(sql))
	return "synod_" + hex.EncodeToString(digest[:16])
}
