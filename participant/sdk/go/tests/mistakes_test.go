package tests

// The wrong and the right code that coordinator/docs/develop/go/mistakes.md quotes, and the examples of the pages beside it.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodhttp"
	"synod.example/synod/synodpgx"
	"synod.example/synod/synodsql"
)

const (
	sellSQL  = "UPDATE stock SET available = available - 1 WHERE sku = $1"
	writeSQL = "UPDATE stock SET available = $1 WHERE sku = 'bolt'"
)

// shop begins with 10 bolts and 10 nuts.
type shop struct{ fixture }

func newShop(t *testing.T) (shop, *synod.Client, *sql.DB) {
	f := newFixture(t, "pgx")
	f.pool.SetMaxOpenConns(5)
	internal.Must(f.pool.Exec(`DROP TABLE IF EXISTS stock;
		CREATE TABLE stock (sku TEXT PRIMARY KEY, available INT NOT NULL);
		INSERT INTO stock VALUES ('bolt', 10), ('nut', 10)`))
	return shop{f}, f.client, f.pool
}

func (s shop) expectBolts(expected int) {
	s.Helper()
	var found int
	// The lock waits for a branch whose outcome has not arrived yet.
	s.expectSuccess(s.unregistered.QueryRow("SELECT available FROM stock WHERE sku = 'bolt' FOR UPDATE").Scan(&found))
	if found != expected {
		s.Fatalf("%d bolts are in stock, expected %d", found, expected)
	}
}

// abort runs work in a transaction that then aborts.
func (s shop) abort(work func(context.Context) error) {
	s.Helper()
	s.expectError(s.run(all(work, fail)), errFailed, "")
}

func sell(ctx context.Context, pool *sql.DB, sku string) error {
	db, err := synodsql.Enlist(ctx, pool)
	if err != nil {
		return err
	}
	_, err = db.ExecContext(ctx, sellSQL, sku)
	return err
}

func (s shop) sellBolt(ctx context.Context) error { return sell(ctx, s.pool, "bolt") }

func (s shop) reserve(ctx context.Context, sku string) error { return sell(ctx, s.pool, sku) }

// listen serves one route, and returns its URL without the item.
func (s shop) listen(middleware func(http.Handler) http.Handler, handler http.HandlerFunc) string {
	mux := http.NewServeMux()
	mux.Handle("POST /reservations/{sku}", handler)
	server := httptest.NewServer(middleware(mux))
	s.Cleanup(server.Close)
	return server.URL + "/reservations/"
}

func (s shop) listenJoined(handler http.HandlerFunc) string {
	return s.listen(synodhttp.Middleware(s.client, synod.Routes{"POST /reservations/{sku}": synod.Required}), handler)
}

func asHandler(work itemFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if err := work(r.Context(), r.PathValue("sku")); err != nil {
			synodhttp.WriteError(w, err)
			return
		}
		w.WriteHeader(http.StatusOK)
	}
}

func postWith(ctx context.Context, caller *http.Client, url string) error {
	response, err := caller.Do(internal.Must(http.NewRequestWithContext(ctx, "POST", url, nil)))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%w: %s: %s", errFailed, response.Status, internal.Must(io.ReadAll(response.Body)))
	}
	return nil
}

func post(ctx context.Context, url string) error {
	return postWith(ctx, &http.Client{Transport: synodhttp.Transport(nil)}, url)
}

func posting(url string) func(context.Context) error {
	return func(ctx context.Context) error { return post(ctx, url) }
}

func TestMistakeOfNotEnlisting(t *testing.T) {
	s, _, pool := newShop(t)
	wrong := func(ctx context.Context) error {
		_, err := pool.ExecContext(ctx, sellSQL, "bolt")
		return err
	}
	right := func(ctx context.Context) error {
		db, err := synodsql.Enlist(ctx, pool)
		if err != nil {
			return err
		}
		_, err = db.ExecContext(ctx, sellSQL, "bolt")
		return err
	}
	s.expectMisuse(s.run(wrong), "a statement ran on a registered pool inside a scope")
	s.expectBolts(10)
	s.expectSuccess(s.run(right))
	s.expectBolts(9)
}

func TestMistakeOfLosingTheContext(t *testing.T) {
	s, _, pool := newShop(t)
	wrong := func(context.Context) error {
		_, err := pool.Exec(sellSQL, "bolt")
		return err
	}
	right := func(ctx context.Context) error {
		return sell(ctx, pool, "bolt")
	}
	s.expectMisuse(s.run(wrong), noContext)
	s.abort(right)
	s.expectBolts(10)
}

func TestMistakeOfNotRegistering(t *testing.T) {
	s, _, _ := newShop(t)
	databaseURL := internal.DSN(urls[synod.Postgres])
	wrong := func() (*sql.DB, error) {
		return sql.Open("pgx", databaseURL)
	}
	right := func() (*sql.DB, error) {
		return synodsql.Register("pgx", databaseURL, "postgres")
	}
	sellOn := func(pool *sql.DB) error {
		defer pool.Close()
		return s.run(func(ctx context.Context) error { return sell(ctx, pool, "bolt") })
	}
	s.expectMisuse(sellOn(internal.Must(wrong())), "that is not a registered pool")
	s.expectBolts(10)
	s.expectSuccess(sellOn(internal.Must(right())))
	s.expectBolts(9)
}

func TestMistakeOfAPlainClient(t *testing.T) {
	s, _, _ := newShop(t)
	url := s.listenJoined(asHandler(s.reserve)) + "bolt"
	wrong := func() *http.Client {
		return &http.Client{}
	}
	right := func() *http.Client {
		return &http.Client{Transport: synodhttp.Transport(nil)}
	}
	s.expectError(s.run(func(ctx context.Context) error { return postWith(ctx, wrong(), url) }), errFailed, "400")
	s.expectBolts(10)
	s.expectSuccess(s.run(func(ctx context.Context) error { return postWith(ctx, right(), url) }))
	s.expectBolts(9)
}

func TestMistakeOfAnUnlistedRoute(t *testing.T) {
	s, client, _ := newShop(t)
	wrong := func() func(http.Handler) http.Handler {
		return synodhttp.Middleware(client, nil)
	}
	right := func() func(http.Handler) http.Handler {
		return synodhttp.Middleware(client, synod.Routes{"POST /reservations/{sku}": synod.Required})
	}
	s.expectError(s.run(posting(s.listen(wrong(), asHandler(s.reserve))+"bolt")), errFailed, "does not join it")
	s.expectBolts(10)
	s.expectSuccess(s.run(posting(s.listen(right(), asHandler(s.reserve)) + "bolt")))
	s.expectBolts(9)
}

func TestMistakeOfCallingTwice(t *testing.T) {
	s, _, pool := newShop(t)
	wrong := func(ctx context.Context, sku string) error {
		return sell(ctx, pool, sku)
	}
	right := func(ctx context.Context, sku string) error {
		if err := synod.IndependentBy(ctx, sku); err != nil {
			return err
		}
		return sell(ctx, pool, sku)
	}
	orderBoth := func(reserve itemFunc) error {
		url := s.listenJoined(asHandler(reserve))
		return s.run(all(posting(url+"bolt"), posting(url+"nut")))
	}
	s.expectError(orderBoth(wrong), synod.ErrOverlap, "overlapping branches")
	s.expectBolts(10)
	s.expectSuccess(orderBoth(right))
	s.expectBolts(9)
}

func TestMistakeOfIgnoringAFailedCall(t *testing.T) {
	s, _, _ := newShop(t)
	pointsURL := s.listenJoined(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusConflict) }) + "points"
	wrong := func(ctx context.Context) error {
		_ = post(ctx, pointsURL)
		return nil
	}
	right := func(ctx context.Context) error {
		callCtx, discard := synod.Discardable(ctx)
		if err := post(callCtx, pointsURL); err != nil {
			return discard()
		}
		return nil
	}
	err := s.run(all(wrong, s.sellBolt))
	s.expectError(err, synod.ErrAborted, "cannot commit")
	s.expectBolts(10)
	s.expectSuccess(s.run(all(right, s.sellBolt)))
	s.expectBolts(9)
}

func TestMistakeOfRefusingWith200(t *testing.T) {
	s, _, _ := newShop(t)
	wrong := func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"code": 1, "msg": "sold out"}`)
	}
	right := func(w http.ResponseWriter, r *http.Request) {
		if err := synod.SetRollbackOnly(r.Context()); err != nil {
			synodhttp.WriteError(w, err)
			return
		}
		fmt.Fprint(w, `{"code": 1, "msg": "sold out"}`)
	}
	s.expectSuccess(s.run(all(posting(s.listenJoined(wrong)+"nut"), s.sellBolt)))
	s.expectBolts(9)
	s.expectError(s.run(all(posting(s.listenJoined(right)+"nut"), s.sellBolt)), synod.ErrAborted, "")
	s.expectBolts(9)
}

func TestMistakeOfBeginningInALocalTransaction(t *testing.T) {
	s, client, pool := newShop(t)
	url := s.listenJoined(asHandler(s.reserve)) + "bolt"
	saveOrder := func(context.Context) error { return errFailed }
	wrong := func(ctx context.Context) error {
		tx, err := pool.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer tx.Rollback()
		if _, err := client.Transact(ctx, func(ctx context.Context) error { return post(ctx, url) }); err != nil {
			return err
		}
		if err := saveOrder(ctx); err != nil {
			return err
		}
		return tx.Commit()
	}
	right := func(ctx context.Context) error {
		_, err := client.Transact(ctx, func(ctx context.Context) error {
			if err := post(ctx, url); err != nil {
				return err
			}
			return saveOrder(ctx)
		})
		return err
	}
	s.expectMisuse(wrong(t.Context()), enclosed)
	s.expectBolts(10)
	s.expectError(right(t.Context()), errFailed, "")
	s.expectBolts(10)
}

func TestMistakeOfNotWaitingForAGoroutine(t *testing.T) {
	s, _, _ := newShop(t)
	mayStart, done := make(chan struct{}), make(chan error, 1)
	sellBolt := func(ctx context.Context) error {
		<-mayStart
		return s.sellBolt(ctx)
	}
	wrong := func(ctx context.Context) error {
		go func() { done <- sellBolt(ctx) }()
		return nil
	}
	right := func(ctx context.Context) error {
		go func() { done <- sellBolt(ctx) }()
		return <-done
	}
	s.expectSuccess(s.run(wrong))
	close(mayStart)
	s.expectMisuse(<-done, "after its scope had ended")
	s.expectBolts(10)
	s.expectSuccess(s.run(right))
	s.expectBolts(9)
}

func TestMistakeOfAMutex(t *testing.T) {
	s, _, _ := newShop(t)
	var mu sync.Mutex
	wrong := func(ctx context.Context, db *sql.DB) error {
		mu.Lock()
		defer mu.Unlock()
		var available int
		if err := db.QueryRowContext(ctx, "SELECT available FROM stock WHERE sku = 'bolt'").Scan(&available); err != nil {
			return err
		}
		_, err := db.ExecContext(ctx, writeSQL, available-1)
		return err
	}
	right := func(ctx context.Context, db *sql.DB) error {
		var available int
		if err := db.QueryRowContext(ctx, "SELECT available FROM stock WHERE sku = 'bolt' FOR UPDATE").Scan(&available); err != nil {
			return err
		}
		_, err := db.ExecContext(ctx, writeSQL, available-1)
		return err
	}
	// The first order commits once the second waits for its row.
	orderTwice := func(reserve sqlWork) {
		order := posting(s.listenJoined(asHandler(func(ctx context.Context, _ string) error { return s.enlisted(reserve)(ctx) })) + "bolt")
		second := make(chan error, 1)
		s.expectSuccess(s.run(all(order, func(ctx context.Context) (err error) {
			go func() { second <- s.run(order) }()
			const waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid'"
			for count := 0; count == 0 && err == nil; time.Sleep(10 * time.Millisecond) {
				err = s.unregistered.QueryRowContext(ctx, waiting).Scan(&count)
			}
			return err
		})))
		s.expectSuccess(<-second)
	}
	orderTwice(wrong)
	s.expectBolts(9)
	orderTwice(right)
	s.expectBolts(7)
}

func TestMistakeOfTakingATimeoutForAnAbort(t *testing.T) {
	s, client, _ := newShop(t)
	wrong := func(ctx context.Context, work func(context.Context) error) (mayRepeat bool) {
		done := make(chan error, 1)
		go func() {
			_, err := client.Transact(ctx, work)
			done <- err
		}()
		select {
		case err := <-done:
			return err != nil
		case <-ctx.Done():
			return true
		}
	}
	right := func(ctx context.Context, work func(context.Context) error) (mayRepeat bool) {
		result, _ := client.Transact(ctx, work)
		return result.Outcome == synod.Aborted
	}
	// The context ends after the commit, and before Transact can return.
	mayReturn := make(chan struct{})
	interrupted := func() (context.Context, func(context.Context) error) {
		outer, cancel := context.WithCancel(t.Context())
		return outer, all(s.sellBolt, func(ctx context.Context) error {
			return synod.AfterCommit(ctx, func(context.Context) error {
				cancel()
				<-mayReturn
				return nil
			})
		})
	}
	expectEqual(t, []bool{wrong(interrupted())}, true)
	close(mayReturn)
	s.expectBolts(9)
	expectEqual(t, []bool{right(interrupted())}, false)
	s.expectBolts(8)
}

func TestGuideBarrier(t *testing.T) {
	s, client, pool := newShop(t)
	hold := func(ctx context.Context, stepID, sku string) error {
		request := synod.BarrierRequest{ID: stepID, Phase: synod.Try, Input: sku, Database: "postgres"}
		_, err := synod.Barrier(ctx, client, request, func(ctx context.Context) (any, error) {
			return nil, sell(ctx, pool, sku)
		})
		return err
	}
	stepID := internal.Must(client.Transact(t.Context(), all())).GTID + "/1/1/1"
	s.expectSuccess(errors.Join(hold(t.Context(), stepID, "bolt"), hold(t.Context(), stepID, "bolt")))
	s.expectBolts(9)
}

func TestGuideMessageOptions(t *testing.T) {
	s, client, pool := newShop(t)
	topic, received := fmt.Sprint("reminders.", rand.Uint32()), make(chan string, 1)
	remind := s.enlistedHandler(func(message synod.Message) { received <- message.Headers["tenant"] })
	client.Consume(synod.Consumer{Topic: topic, Handle: remind, Database: "postgres", Concurrency: 2, Timeout: time.Minute})
	t.Cleanup(client.StartWorkers(context.Background()))

	ctx, delay, start := t.Context(), time.Second, time.Now()
	tx := internal.Must(pool.Begin())
	err := synodsql.Publish(ctx, tx, synod.Postgres, synod.Event{
		Topic:     topic,
		Body:      "A1",
		Headers:   map[string]string{"tenant": "acme"},
		DeliverAt: time.Now().Add(delay),
	})
	s.expectSuccess(errors.Join(err, tx.Commit()))
	expectEqual(t, receive(t, received, 1), "acme")
	if elapsed := time.Since(start); elapsed < delay {
		t.Errorf("the message arrived after %v", elapsed)
	}
}

func TestGuideBatches(t *testing.T) {
	f := newFixture(t, "pgx")
	ctx, client, topic := t.Context(), f.client, fmt.Sprint("orders.", rand.Uint32())
	pool := internal.Must(synodpgx.Register(ctx, internal.DSN(urls[synod.Postgres]), "postgres"))
	t.Cleanup(pool.Close)
	client.Consume(synod.Consumer{Topic: topic, Database: "postgres", HandleBatch: func(ctx context.Context, messages []synod.Message) error {
		ids := make([]string, len(messages))
		for index, message := range messages {
			ids[index] = string(message.Body)
		}
		tx, err := synodpgx.Enlist(ctx, pool)
		if err == nil {
			_, err = tx.Exec(ctx, "INSERT INTO log SELECT unnest($1::text[])", ids)
		}
		return err
	}})
	t.Cleanup(client.StartWorkers(context.Background()))

	tx := internal.Must(pool.Begin(ctx))
	err := synodpgx.PublishMany(ctx, tx, []synod.Event{
		{Topic: topic, Key: "A1", Body: "placed"},
		{Topic: topic, Key: "A1", Body: "paid"},
	})
	f.expectSuccess(errors.Join(err, tx.Commit(ctx)))
	f.awaitRows(2)
	f.expectRows("placed", "paid")
}

func TestGuideTransactionalConsumer(t *testing.T) {
	f := newFixture(t, "pgx")
	client, pool, topic := f.client, f.pool, fmt.Sprint("orders.", rand.Uint32())
	callInventory := (&world{fixture: f}).callStub(http.StatusOK)
	releaseHold := func(ctx context.Context, _ string) error { return callInventory(ctx) }
	client.Consume(synod.Consumer{Topic: topic, Database: "postgres", Transactional: true,
		Handle: func(ctx context.Context, message synod.Message) error {
			db, err := synodsql.Enlist(ctx, pool)
			if err != nil {
				return err
			}
			if _, err := db.ExecContext(ctx, "INSERT INTO log VALUES ($1)", string(message.Body)); err != nil {
				return err
			}
			return releaseHold(ctx, string(message.Body))
		},
	})
	t.Cleanup(client.StartWorkers(context.Background()))

	f.expectSuccess(f.publishLocally(synod.Event{Topic: topic, Body: "A1"}))
	f.awaitRows(1)
	f.expectRows("A1")
}

func (s shop) enlistedHandler(observe func(synod.Message)) func(context.Context, synod.Message) error {
	return func(ctx context.Context, message synod.Message) error {
		observe(message)
		return errorOf(synodsql.Enlist(ctx, s.pool))
	}
}
