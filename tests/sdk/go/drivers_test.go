// What the harness cannot express through an adapter.
package tests

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"synod"
	"synod-tests/internal"
	"synod/synodpgx"
	"synod/synodsql"
	"synod/synodtest"
)

type row struct{ ID string }

type fixture struct {
	*testing.T
	client   *synod.Client
	database string
	db       *sql.DB
}

var errFailed = errors.New("the work failed")

func TestDrivers(t *testing.T) {
	urls := map[string]string{"postgres": os.Getenv("POSTGRES_URL"), "mysql": os.Getenv("MYSQL_URL")}
	client := synodtest.Start(t, "postgres="+urls["postgres"], "mysql="+urls["mysql"])
	for driver, database := range map[string]string{"pgx": "postgres", "postgres": "postgres", "mysql": "mysql"} {
		// With one connection, the next borrower gets whatever a transaction has left.
		db := internal.Open(driver, urls[database], 1)
		internal.Must(db.Exec("CREATE TABLE IF NOT EXISTS log (id VARCHAR(50) PRIMARY KEY)"))
		cases := map[string]func(fixture){"cancellation": cancellation, "panic": panicking, "escapes": escapes, "gorm": nestedGORM}
		if driver == "pgx" {
			cases["native"] = nativePgx
		}
		for name, check := range cases {
			internal.Must(db.Exec("DELETE FROM log"))
			t.Run(driver+"/"+name, func(t *testing.T) { check(fixture{t, client, database, db}) })
		}
	}
}

func (f fixture) transact(ctx context.Context, work func(context.Context, *synodsql.Tx) error) error {
	return f.client.Transact(ctx, func(ctx context.Context) error {
		tx, err := synodsql.Enlist(ctx, f.db, f.database)
		if err != nil {
			return err
		}
		return work(ctx, tx)
	})
}

// expect also checks that a local write on the pool takes effect.
func (f fixture) expect(ids ...string) {
	f.Helper()
	internal.Must(f.db.Exec("INSERT INTO log VALUES ('local')"))
	f.db.SetMaxIdleConns(0)
	f.db.SetMaxIdleConns(1)
	var found []string
	for rows := internal.Must(f.db.Query("SELECT id FROM log")); rows.Next(); {
		found = append(found, "")
		rows.Scan(&found[len(found)-1])
	}
	ids = append(ids, "local")
	if slices.Sort(ids); !slices.Equal(slices.Sorted(slices.Values(found)), ids) {
		f.Fatalf("found %v, expected %v", found, ids)
	}
	internal.Must(f.db.Exec("DELETE FROM log"))
}

// Cancels at ever later moments, until that is too late.
func cancellation(f fixture) {
	for delay, commits := 100*time.Microsecond, 0; commits < 3; delay += delay / 8 {
		ctx, cancel := context.WithTimeout(f.Context(), delay)
		err := f.transact(ctx, func(ctx context.Context, tx *synodsql.Tx) error {
			_, err := tx.ExecContext(ctx, "INSERT INTO log VALUES ('work')")
			return err
		})
		if cancel(); err == nil {
			commits++
			f.expect("work")
		} else {
			f.expect()
		}
	}
}

func panicking(f fixture) {
	defer f.expect()
	defer func() {
		if recover() != errFailed {
			f.Error("the panic must continue")
		}
	}()
	f.transact(f.Context(), func(ctx context.Context, tx *synodsql.Tx) error {
		internal.Must(tx.ExecContext(ctx, "INSERT INTO log VALUES ('work')"))
		panic(errFailed)
	})
}

func escapes(f fixture) {
	var statement *sql.Stmt
	var leaked sync.WaitGroup
	err := f.transact(f.Context(), func(ctx context.Context, tx *synodsql.Tx) (err error) {
		statement, err = tx.PrepareContext(context.Background(), "INSERT INTO log VALUES ('late')")
		leaked.Go(func() {
			<-ctx.Done()
			if err := tx.QueryRowContext(context.Background(), "SELECT 1").Scan(new(int)); !errors.Is(err, synod.ErrUsage) {
				f.Errorf("a late query returned %v", err)
			}
		})
		return err
	})
	leaked.Wait()
	if _, late := statement.Exec(); err != nil || late == nil {
		f.Fatal(err, late)
	}
	strays := []string{"/* a; b */ rollback", "-- a\nROLLBACK"}
	if f.database == "postgres" {
		strays = append(strays, "SELECT 1; ROLLBACK", "/* a /* nested */ b */ ROLLBACK")
	}
	for _, stray := range strays {
		err = f.transact(f.Context(), func(ctx context.Context, tx *synodsql.Tx) error {
			statement := internal.Must(tx.PrepareContext(ctx, "INSERT INTO log VALUES ('stray')"))
			tx.ExecContext(ctx, stray)
			statement.Exec()
			return nil
		})
		if err == nil {
			f.Fatal(stray, "committed")
		}
	}
	// Rows that are left open must not keep the connection.
	f.transact(f.Context(), func(ctx context.Context, tx *synodsql.Tx) error {
		internal.Must(internal.Must(tx.PrepareContext(ctx, "SELECT 1 UNION SELECT 2")).Query())
		return errFailed
	})
	err = f.transact(f.Context(), func(ctx context.Context, tx *synodsql.Tx) error {
		internal.Must(tx.QueryContext(context.Background(), "SELECT 1 UNION SELECT 2"))
		return nil
	})
	if !errors.Is(err, synod.ErrUsage) {
		f.Fatal(err)
	}
	f.expect()
}

func nestedGORM(f fixture) {
	dialect := postgres.New(postgres.Config{Conn: f.db})
	if f.database == "mysql" {
		dialect = mysql.New(mysql.Config{Conn: f.db})
	}
	root := internal.Must(gorm.Open(dialect, &gorm.Config{Logger: logger.Discard, PrepareStmt: true}))
	err := f.transact(f.Context(), func(ctx context.Context, tx *synodsql.Tx) error {
		session := root.WithContext(ctx)
		session.Statement.ConnPool = tx
		inner, cancel := context.WithCancel(ctx)
		defer cancel()
		session.WithContext(inner).Transaction(func(nested *gorm.DB) error {
			internal.Must(0, nested.Table("log").Create(&row{"expired"}).Error)
			cancel()
			return inner.Err()
		})
		internal.Must(0, tx.QueryRowContext(ctx, "/* a */ SELECT CASE 1 WHEN 1 THEN 'paid; end' /* b */ END").Scan(new(string)))
		return session.Table("log").Create(&row{"kept; end"}).Error
	})
	if err != nil {
		f.Fatal(err)
	}
	// The second transaction gets the first one's statement from GORM's cache.
	for range 2 {
		err = f.transact(f.Context(), func(ctx context.Context, tx *synodsql.Tx) error {
			session := root.WithContext(ctx)
			session.Statement.ConnPool = tx
			return cmp.Or(session.Session(&gorm.Session{PrepareStmt: true}).Table("log").Create(&row{"prepared"}).Error, io.ErrUnexpectedEOF)
		})
		if err != io.ErrUnexpectedEOF {
			f.Fatal(err)
		}
	}
	f.expect("kept; end")
}

func nativePgx(f fixture) {
	pool := internal.Must(pgxpool.New(f.Context(), os.Getenv("POSTGRES_URL")+"?pool_max_conns=1"))
	defer pool.Close()
	var tx pgx.Tx
	err := f.client.Transact(f.Context(), func(ctx context.Context) error {
		tx = internal.Must(synodpgx.Enlist(ctx, pool, f.database))
		inner, cancel := context.WithCancel(ctx)
		defer cancel()
		pgx.BeginFunc(inner, tx, func(nested pgx.Tx) error {
			internal.Must(nested.Exec(inner, "INSERT INTO log VALUES ('expired')"))
			cancel()
			return inner.Err()
		})
		_, err := tx.CopyFrom(ctx, pgx.Identifier{"log"}, []string{"id"}, pgx.CopyFromRows([][]any{{"copied"}}))
		return err
	})
	objects := tx.LargeObjects()
	_, late := objects.Create(f.Context(), 0)
	if batch := tx.SendBatch(f.Context(), &pgx.Batch{}).Close(); err != nil || late == nil || !strings.Contains(batch.Error(), "has ended") {
		f.Fatal(err, late, batch)
	}
	f.expect("copied")
}
