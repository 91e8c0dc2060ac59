package tests

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"io"
	"net"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/tracelog"
	"gorm.io/gorm"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodgorm"
	"synod.example/synod/synodsql"
)

func TestDisclosedGTIDIsTheIDOfTheCommit(t *testing.T) {
	f := newFixture(t, "pgx")
	f.allowsOnePhase = true
	for _, read := range []func(context.Context) string{
		synod.GTID,
		func(ctx context.Context) string {
			return internal.Must(f.client.Transact(ctx, func(context.Context) error { return nil })).GTID
		},
	} {
		var disclosed string
		result := internal.Must(f.client.Transact(t.Context(), f.enlisted(func(ctx context.Context, _ *sql.DB) error {
			disclosed = read(ctx)
			return nil
		})))
		if disclosed != result.GTID || isOnePhase(result) {
			t.Errorf("the work saw %s, but %s has committed", disclosed, result.GTID)
		}
	}

	// This goroutine races with the choice of one phase.
	for range 50 {
		disclosed := make(chan string)
		result := internal.Must(f.client.Transact(t.Context(), f.enlisted(func(ctx context.Context, _ *sql.DB) error {
			go func() { disclosed <- synod.GTID(ctx) }()
			return nil
		})))
		if id := <-disclosed; id != result.GTID || !internal.Must(f.client.Resolve(t.Context(), id)) {
			t.Errorf("a goroutine saw %s, but %s has committed", id, result.GTID)
		}
	}
}

func TestSecondPoolOfADatabaseIsRejected(t *testing.T) {
	f := newFixture(t, "pgx")
	second := newFixture(t, "postgres").pool
	f.expectMisuse(f.transact(func(ctx context.Context, _ *sql.DB) error {
		return errorOf(synodsql.Enlist(ctx, second))
	}), "another connection")
}

func TestGORMModelStaysSavedIfTheReplyToItsCommitIsLost(t *testing.T) {
	type receipt struct {
		ID   uint
		Name string
	}
	withEachDriver(t, func(f fixture) {
		internal.Must(f.pool.Exec("CREATE TABLE IF NOT EXISTS receipts (id SERIAL PRIMARY KEY, name TEXT)"))
		commit := func(cancels bool) synod.Result {
			ctx, cancel := context.WithCancel(f.Context())
			defer cancel()
			address := loseCommitReplies(f, func() {
				if cancels {
					cancel()
				}
			})
			pool := internal.Register(f.driver, address, string(f.engine), 2)
			defer pool.Close()
			root := internal.RegisterGORM(pool, f.engine, gorm.Config{})
			var saved receipt
			result, err := f.client.Transact(ctx, func(ctx context.Context) error {
				f.choosePhases(ctx)
				db := internal.Must(synodgorm.Enlist(ctx, root))
				return errors.Join(db.Create(&saved).Error, db.Create(&row{"work"}).Error)
			})
			if err != nil || saved.ID == 0 {
				f.Errorf("got %+v and %v, with the model %+v", result, err, saved)
			}
			f.expectRows("work")
			return result
		}
		for _, cancels := range []bool{false, true} {
			// On a busy machine, a transaction can be too slow for one phase.
			for attempt := 1; isOnePhase(commit(cancels)) != f.allowsOnePhase; attempt++ {
				if attempt == 20 {
					f.Fatal("no transaction has committed in the expected number of phases")
				}
			}
		}
	})
}

// The cancellation may have ended the server's wait for a synchronous standby, which is no error.
func TestCancelledPrepareAbortsDespiteItsReceipt(t *testing.T) {
	f := newFixture(t, "pgx")
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	afterQuery := func(_ context.Context, _ tracelog.LogLevel, _ string, data map[string]any) {
		if query, _ := data["sql"].(string); strings.Contains(query, "PREPARE TRANSACTION") {
			cancel()
		}
	}
	pool := newPgxPool(t, func(config *pgxpool.Config) {
		config.ConnConfig.Tracer = &tracelog.TraceLog{Logger: tracelog.LoggerFunc(afterQuery), LogLevel: tracelog.LogLevelInfo}
	})
	_, err := f.client.Transact(ctx, enlistedIn(pool, func(ctx context.Context, tx pgx.Tx) error {
		f.choosePhases(ctx)
		return errorOf(tx.Exec(ctx, insertSQL("work")))
	}))
	f.expectError(err, context.Canceled, "")
	f.expectRows()
}

func TestFailedWorkKeepsACleanMySQLConnection(t *testing.T) {
	f := newFixture(t, "mysql")
	session := func() (id int, settings string) {
		const query = "SELECT CONNECTION_ID(), CONCAT_WS(' ', @@autocommit, @@in_transaction, @@innodb_lock_wait_timeout)"
		f.expectSuccess(f.pool.QueryRow(query).Scan(&id, &settings))
		return id, settings
	}
	// On a busy machine, a rollback can time out, which closes the connection.
	for range 10 {
		previousID, previousSettings := session()
		f.expectError(f.transact(func(ctx context.Context, db *sql.DB) error {
			return errors.Join(insert(ctx, db, "undone"), errFailed)
		}), errFailed, "")
		f.expectRows()
		if id, settings := session(); settings != previousSettings {
			t.Fatalf("the settings have changed from %s to %s", previousSettings, settings)
		} else if id == previousID {
			return
		}
	}
	t.Error("each failure has closed its connection")
}

// The id of a one-phase commit is longer than a gtid, which is a UUID.
func isOnePhase(result synod.Result) bool { return len(result.GTID) > 36 }

// loseCommitReplies returns the URL of a proxy. When the server replies to a commit, it calls onReply and disconnects.
func loseCommitReplies(f fixture, onReply func()) string {
	target := internal.Must(url.Parse(urls[f.engine]))
	serverAddress := target.Host
	listener := internal.Must(net.Listen("tcp", "127.0.0.1:0"))
	f.Cleanup(func() { listener.Close() })
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server := internal.Must(net.Dial("tcp", serverAddress))
			var isCommitting atomic.Bool
			go forwardWhile(server, client, func(request []byte) bool {
				if bytes.Contains(request, []byte("COMMIT")) {
					isCommitting.Store(true)
				}
				return true
			})
			go forwardWhile(client, server, func([]byte) bool {
				if isCommitting.Load() {
					onReply()
					return false
				}
				return true
			})
		}
	}()
	target.Host = listener.Addr().String()
	return target.String()
}

func forwardWhile(to io.WriteCloser, from io.Reader, allows func([]byte) bool) {
	defer to.Close()
	buffer := make([]byte, 1<<16)
	for {
		count, err := from.Read(buffer)
		if err != nil || !allows(buffer[:count]) {
			return
		}
		to.Write(buffer[:count])
	}
}
