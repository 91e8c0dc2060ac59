package tests

// The application that the cases of modes_test.go use, with each database library.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	gormsqlite "gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodgorm"
	"synod.example/synod/synodpgx"
	"synod.example/synod/synodsql"
	"synod.example/synod/synodtest"
)

type level string

const (
	realAgent       level = "agent"
	testMode        level = "test mode"
	testTransaction level = "test transaction"
)

const sqlite = "sqlite3"

type library struct {
	name, driver string
	open         func(f fixture) store
}

var libraries = []library{
	{"pgx", "pgx", openPgxStore},
	{"sql on pq", "postgres", openSQLStore},
	{"sql on mysql", "mysql", openSQLStore},
	{"sql on sqlite", sqlite, openSQLStore},
	{"gorm on pgx", "pgx", openGORMStore},
	{"gorm on sqlite", sqlite, openGORMStore},
}

type store interface {
	database() string
	// pool returns what the application uses outside scopes.
	pool() handle
	enlist(ctx context.Context) (handle, error)
	// redirect begins the test's transaction, which then takes the place of the pool.
	redirect(mode *synodtest.TestMode) (rollBack func())
}

type handle interface {
	insert(ctx context.Context, id string) error
	publish(ctx context.Context, event synod.Event) error
	publishMany(ctx context.Context, events []synod.Event) error
	transaction(ctx context.Context, work func(handle) error) error
	rows() []string
}

type world struct {
	fixture
	store store
	// Nil with a real agent.
	mode  *synodtest.TestMode
	topic string
	step  func(context.Context, string) (string, error)
	// The bodies of the consumed messages, and the confirms and cancels.
	consumed, phases chan string
}

func newWorld(t *testing.T, library library, level level) *world {
	w := &world{topic: fmt.Sprint("modes.", rand.Uint32()), consumed: make(chan string, 100), phases: make(chan string, 100)}
	if level != realAgent {
		w.mode = synodtest.StartTestMode(t)
	}
	if library.driver == sqlite {
		w.fixture = newSQLiteFixture(t, filepath.Join(t.TempDir(), "test.db"))
	} else {
		w.fixture = newFixture(t, library.driver)
		w.pool.SetMaxOpenConns(5)
	}
	w.store = library.open(w.fixture)
	if level == testTransaction {
		rollBack := w.store.redirect(w.mode)
		t.Cleanup(func() {
			rollBack()
			expectEqual(t, sqlHandle{db: w.pool}.rows())
			expectEqual(t, bodiesOf(w.mode.Published()))
		})
	}
	w.registerHandlers()
	t.Cleanup(w.client.StartWorkers(context.Background()))
	return w
}

func newSQLiteFixture(t *testing.T, name string) fixture {
	f := fixture{T: t, client: synod.New(synod.Config{}), driver: sqlite, engine: synod.Postgres}
	f.pool = internal.Must(synodsql.Register(sqlite, name))
	t.Cleanup(func() { f.pool.Close() })
	internal.Must(f.pool.Exec("CREATE TABLE log (id VARCHAR(50) PRIMARY KEY)"))
	return f
}

func (w *world) registerHandlers() {
	w.client.Consume(synod.Consumer{
		Topic:       w.topic,
		Database:    w.store.database(),
		Concurrency: 1,
		Handle: func(ctx context.Context, message synod.Message) error {
			if _, err := w.store.enlist(ctx); err != nil {
				return err
			}
			w.consumed <- string(message.Body)
			return nil
		},
	})
	w.client.Consume(synod.Consumer{
		Topic:         w.topic + ".transactional",
		Database:      w.store.database(),
		Concurrency:   1,
		Transactional: true,
		Handle: func(ctx context.Context, message synod.Message) error {
			id := string(message.Body)
			lock := func(ctx context.Context) error { return errorOf(synod.Lock(ctx, w.topic)) }
			return all(lock, w.try(id), w.write(id))(ctx)
		},
	})
	w.step = synod.RegisterStep(w.client, synod.Step[string, string]{
		Name:        w.topic,
		Database:    w.store.database(),
		Concurrency: 1,
		Try:         func(_ context.Context, _ synod.StepInfo, input string) (string, error) { return input, nil },
		Confirm: func(_ context.Context, _ synod.StepInfo, _, output string) error {
			w.phases <- "confirm " + output
			return nil
		},
		Cancel: func(_ context.Context, _ synod.StepInfo, input string) error {
			w.phases <- "cancel " + input
			return nil
		},
	})
}

func (w *world) event(id string) synod.Event {
	return synod.Event{Topic: w.topic, Key: "key", Body: id}
}

// writeMany inserts a row for each id, and publishes their messages in one statement.
func (w *world) writeMany(ctx context.Context, db handle, ids ...string) error {
	var events []synod.Event
	for _, id := range ids {
		if err := db.insert(ctx, id); err != nil {
			return err
		}
		events = append(events, w.event(id))
	}
	return db.publishMany(ctx, events)
}

// write returns work that inserts a row and publishes a message.
func (w *world) write(id string) func(context.Context) error {
	return func(ctx context.Context) error {
		db, err := w.store.enlist(ctx)
		if err != nil {
			return err
		}
		return errors.Join(db.insert(ctx, id), db.publish(ctx, w.event(id)))
	}
}

// writeLocally is like write, in a local transaction whose work returns result.
func (w *world) writeLocally(ctx context.Context, db handle, id string, result error) error {
	return db.transaction(ctx, func(tx handle) error {
		return errors.Join(tx.insert(ctx, id), tx.publish(ctx, w.event(id)), result)
	})
}

func (w *world) try(input string) func(context.Context) error {
	return func(ctx context.Context) error { return errorOf(w.step(ctx, input)) }
}

// expectEffects compares the rows, and the messages that the consumer gets.
func (w *world) expectEffects(ids ...string) {
	w.Helper()
	// Messages with one key arrive in order, so this one shows that no other is missing.
	const last = "last"
	w.expectSuccess(w.run(w.write(last)))
	ids = append(ids, last)
	if w.mode != nil {
		for _, message := range w.mode.Published(w.topic) {
			w.expectSuccess(w.mode.Consume(w.Context(), w.client, message))
		}
	}
	expectEqual(w.T, receive(w.T, w.consumed, len(ids)), ids...)
	expectEqual(w.T, w.store.pool().rows(), slices.Sorted(slices.Values(ids))...)
}

func (w *world) expectPhases(phases ...string) {
	w.Helper()
	if w.mode != nil {
		w.expectSuccess(w.mode.FinishSteps(w.Context(), w.client))
	}
	expectEqual(w.T, receive(w.T, w.phases, len(phases)), phases...)
}

func receive[T any](t *testing.T, values <-chan T, count int) (received []T) {
	t.Helper()
	for len(received) < count {
		select {
		case value := <-values:
			received = append(received, value)
		case <-time.After(time.Minute):
			t.Fatalf("received only %v", received)
		}
	}
	return received
}

func bodiesOf(messages []synod.Message) (bodies []string) {
	for _, message := range messages {
		bodies = append(bodies, string(message.Body))
	}
	return bodies
}

const selectRows = "SELECT id FROM log ORDER BY id"

type pgxStore struct {
	// The pool, or the test's transaction.
	current pgxHandle
}

func openPgxStore(f fixture) store {
	pool := internal.Must(synodpgx.Register(f.Context(), internal.DSN(urls[synod.Postgres]), string(synod.Postgres)))
	f.Cleanup(pool.Close)
	return &pgxStore{pgxHandle{pool}}
}

func (s *pgxStore) database() string { return string(synod.Postgres) }
func (s *pgxStore) pool() handle     { return s.current }

func (s *pgxStore) enlist(ctx context.Context) (handle, error) {
	tx, err := synodpgx.Enlist(ctx, s.current.db)
	return pgxHandle{tx}, err
}

func (s *pgxStore) redirect(mode *synodtest.TestMode) func() {
	tx := internal.Must(s.current.db.(*pgxpool.Pool).Begin(context.Background()))
	mode.Redirect(tx)
	s.current = pgxHandle{tx}
	return func() { tx.Rollback(context.Background()) }
}

type pgxHandle struct {
	db interface {
		synodpgx.Pool
		Begin(context.Context) (pgx.Tx, error)
	}
}

func (h pgxHandle) insert(ctx context.Context, id string) error {
	return errorOf(h.db.Exec(ctx, insertSQL(id)))
}

func (h pgxHandle) publish(ctx context.Context, event synod.Event) error {
	return synodpgx.Publish(ctx, h.db, event)
}

func (h pgxHandle) publishMany(ctx context.Context, events []synod.Event) error {
	return synodpgx.PublishMany(ctx, h.db, events)
}

func (h pgxHandle) transaction(ctx context.Context, work func(handle) error) error {
	return pgx.BeginFunc(ctx, h.db, func(tx pgx.Tx) error { return work(pgxHandle{tx}) })
}

func (h pgxHandle) rows() []string {
	return internal.Must(pgx.CollectRows(internal.Must(h.db.Query(context.Background(), selectRows)), pgx.RowTo[string]))
}

type sqlStore struct {
	registered *sql.DB
	// The pool, or the test's transaction.
	current sqlHandle
}

func openSQLStore(f fixture) store { return &sqlStore{f.pool, sqlHandle{f.pool, f.engine}} }

func (s *sqlStore) database() string { return string(s.current.engine) }
func (s *sqlStore) pool() handle     { return s.current }

func (s *sqlStore) enlist(ctx context.Context) (handle, error) {
	db, err := synodsql.Enlist(ctx, s.registered)
	return sqlHandle{db, s.current.engine}, err
}

func (s *sqlStore) redirect(mode *synodtest.TestMode) func() {
	tx := internal.Must(s.registered.Begin())
	mode.Redirect(tx)
	s.current.db = tx
	return func() { tx.Rollback() }
}

type sqlHandle struct {
	db interface {
		synodsql.Execer
		Query(query string, args ...any) (*sql.Rows, error)
	}
	engine synod.Engine
}

func (h sqlHandle) insert(ctx context.Context, id string) error { return insert(ctx, h.db, id) }

func (h sqlHandle) publish(ctx context.Context, event synod.Event) error {
	return synodsql.Publish(ctx, h.db, h.engine, event)
}

func (h sqlHandle) publishMany(ctx context.Context, events []synod.Event) error {
	return synodsql.PublishMany(ctx, h.db, h.engine, events)
}

func (h sqlHandle) transaction(ctx context.Context, work func(handle) error) error {
	db, ok := h.db.(*sql.DB)
	if !ok {
		internal.Must(h.db.ExecContext(ctx, "SAVEPOINT own"))
		err := work(h)
		if err != nil {
			internal.Must(h.db.ExecContext(ctx, "ROLLBACK TO SAVEPOINT own"))
		}
		return err
	}
	tx := internal.Must(db.BeginTx(ctx, nil))
	if err := work(sqlHandle{tx, h.engine}); err != nil {
		return errors.Join(err, tx.Rollback())
	}
	return tx.Commit()
}

func (h sqlHandle) rows() (ids []string) {
	for rows := internal.Must(h.db.Query(selectRows)); rows.Next(); {
		var id string
		if err := rows.Scan(&id); err != nil {
			panic(err)
		}
		ids = append(ids, id)
	}
	return ids
}

type gormStore struct {
	// The registered one, or the test's transaction.
	current *gorm.DB
}

func openGORMStore(f fixture) store {
	if f.driver != sqlite {
		return &gormStore{internal.RegisterGORM(f.pool, f.engine, gorm.Config{PrepareStmt: true})}
	}
	db := internal.Must(gorm.Open(gormsqlite.Dialector{Conn: f.pool}, &gorm.Config{Logger: logger.Discard}))
	return &gormStore{internal.Must(db, synodgorm.Register(db))}
}

func (s *gormStore) database() string { return string(synod.Postgres) }
func (s *gormStore) pool() handle     { return gormHandle{s.current} }

func (s *gormStore) enlist(ctx context.Context) (handle, error) {
	db, err := synodgorm.Enlist(ctx, s.current)
	return gormHandle{db}, err
}

func (s *gormStore) redirect(mode *synodtest.TestMode) func() {
	s.current = s.current.Begin()
	mode.Redirect(s.current)
	return func() { s.current.Rollback() }
}

type gormHandle struct{ db *gorm.DB }

func (h gormHandle) insert(ctx context.Context, id string) error {
	return h.db.WithContext(ctx).Exec(insertSQL(id)).Error
}

func (h gormHandle) publish(ctx context.Context, event synod.Event) error {
	return synodgorm.Publish(ctx, h.db, event)
}

func (h gormHandle) publishMany(ctx context.Context, events []synod.Event) error {
	return synodgorm.PublishMany(ctx, h.db, events)
}

func (h gormHandle) transaction(ctx context.Context, work func(handle) error) error {
	return h.db.WithContext(ctx).Transaction(func(tx *gorm.DB) error { return work(gormHandle{tx}) })
}

func (h gormHandle) rows() (ids []string) {
	if err := h.db.Raw(selectRows).Scan(&ids).Error; err != nil {
		panic(err)
	}
	return ids
}
