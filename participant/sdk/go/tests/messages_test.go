package tests

import (
	"bytes"
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodmysql"
	"synod.example/synod/synodsql"
	"synod.example/synod/synodtest"
)

type batchHandler func(ctx context.Context, db *sql.DB, messages []synod.Message) error

// consumeBatches starts a consumer of a new topic, and returns that topic.
func (f fixture) consumeBatches(concurrency int, handle batchHandler) (topic string) {
	topic = fmt.Sprint("batches.", rand.Uint32())
	f.pool.SetMaxOpenConns(concurrency + 1)
	f.client.Consume(synod.Consumer{
		Topic:       topic,
		Database:    string(f.engine),
		Concurrency: concurrency,
		HandleBatch: func(ctx context.Context, messages []synod.Message) error {
			return f.enlisted(func(ctx context.Context, db *sql.DB) error { return handle(ctx, db, messages) })(ctx)
		},
	})
	f.Cleanup(f.client.StartWorkers(context.Background()))
	return topic
}

// collectMessages starts a consumer of a new topic. next returns its messages in the order of their first deliveries.
func (f fixture) collectMessages() (topic string, next func() synod.Message) {
	received := make(chan synod.Message, 100)
	var seen sync.Map
	topic = f.consumeBatches(1, func(_ context.Context, _ *sql.DB, messages []synod.Message) error {
		for _, message := range messages {
			if _, isRepeated := seen.LoadOrStore(message.ID, true); !isRepeated {
				received <- message
			}
		}
		return nil
	})
	return topic, func() synod.Message { return receive(f.T, received, 1)[0] }
}

// publishLocally publishes in a local transaction, which commits even after an error.
func (f fixture) publishLocally(events ...synod.Event) error {
	tx := internal.Must(f.pool.Begin())
	return errors.Join(synodsql.PublishMany(f.Context(), tx, f.engine, events), tx.Commit())
}

// awaitRows waits until the table has this many rows. It fails after a minute without a new one.
func (f fixture) awaitRows(count int) {
	f.Helper()
	for seenCount, grewAt := 0, time.Now(); ; time.Sleep(10 * time.Millisecond) {
		rows := (sqlHandle{db: f.unregistered}).rows()
		switch {
		case len(rows) >= count:
			return
		case len(rows) > seenCount:
			seenCount, grewAt = len(rows), time.Now()
		case time.Since(grewAt) > time.Minute:
			f.Fatalf("found only %v", rows)
		}
	}
}

func TestOnlyThePoisonMessageOfABatchSpendsAnAttempt(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		const poison = "20"
		var mu sync.Mutex
		var poisonBatchSizes []int
		topic := f.consumeBatches(1, func(ctx context.Context, db *sql.DB, messages []synod.Message) error {
			mu.Lock()
			defer mu.Unlock()
			for _, message := range messages {
				if err := insert(ctx, db, fmt.Sprintf("%s in attempt %d", message.Body, message.Attempt)); err != nil {
					return err
				}
				if string(message.Body) == poison && message.Attempt == 1 {
					poisonBatchSizes = append(poisonBatchSizes, len(messages))
					return errFailed
				}
			}
			return nil
		})
		var events []synod.Event
		expected := []string{poison + " in attempt 2"}
		for number := range 40 {
			body := strconv.Itoa(number)
			events = append(events, synod.Event{Topic: topic, Key: "key", Body: body})
			if body != poison {
				expected = append(expected, body+" in attempt 1")
			}
		}
		f.expectSuccess(f.publishLocally(events...))
		f.awaitRows(len(events))
		f.expectRows(expected...)
		mu.Lock()
		defer mu.Unlock()
		if len(poisonBatchSizes) != 2 || poisonBatchSizes[0] == 1 || poisonBatchSizes[1] != 1 {
			f.Errorf("the message failed in batches of %v; want one of several, and then one alone", poisonBatchSizes)
		}
	})
}

func TestWorkerSurvivesAPanicAndGoexit(t *testing.T) {
	f := newFixture(t, "pgx")
	topic := f.consumeBatches(1, func(ctx context.Context, db *sql.DB, messages []synod.Message) error {
		attempt := messages[0].Attempt
		err := insert(ctx, db, fmt.Sprint("attempt ", attempt))
		switch attempt {
		case 1:
			panic("a bug")
		case 2:
			runtime.Goexit()
		}
		return err
	})
	f.expectSuccess(f.publishLocally(synod.Event{Topic: topic, Body: ""}))
	f.awaitRows(1)
	f.expectRows("attempt 3")
}

func TestBatchesKeepTheOrderOfEachKey(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		const keyCount, messageCount = 7, 700
		internal.Must(f.pool.Exec("CREATE TABLE counters (name VARCHAR(10) PRIMARY KEY, next_number INT)"))
		f.Cleanup(func() { internal.Must(f.pool.Exec("DROP TABLE counters")) })
		topic := f.consumeBatches(4, func(ctx context.Context, db *sql.DB, messages []synod.Message) error {
			for _, message := range messages {
				advance := fmt.Sprintf("UPDATE counters SET next_number = next_number + %d WHERE name = '%s' AND next_number = %s",
					keyCount, message.Key, message.Body)
				result, err := db.ExecContext(ctx, advance)
				if err != nil {
					return err
				}
				if internal.Must(result.RowsAffected()) != 1 {
					f.Errorf("the message %s is out of order", message.Body)
				}
				if err := insert(ctx, db, string(message.Body)); err != nil {
					return err
				}
			}
			return nil
		})
		for key := range keyCount {
			internal.Must(f.pool.Exec(fmt.Sprintf("INSERT INTO counters VALUES ('%d', %d)", key, key)))
		}
		var events []synod.Event
		var expected []string
		for number := range messageCount {
			events = append(events, synod.Event{Topic: topic, Key: strconv.Itoa(number % keyCount), Body: number})
			expected = append(expected, strconv.Itoa(number))
		}
		f.expectSuccess(f.publishLocally(events...))
		f.awaitRows(messageCount)
		f.expectRows(expected...)
	})
}

func TestMessagesArriveUnchanged(t *testing.T) {
	const hostile = `'); DROP TABLE log; -- \ \" $1 ? %s <&> ␀ é 😀` + "\n\t\u2028"
	large := make([]byte, 500_000)
	for index := range large {
		large[index] = byte(rand.Uint32())
	}
	bodies := [][]byte{{0, '\n', 0xff, '"'}, nil, large, []byte("{\"seq\": 1}\n"), {}, []byte(hostile)}
	headers := map[string]string{"name " + hostile: hostile, "empty": ""}

	withEachDriver(t, func(f fixture) {
		topic, next := f.collectMessages()
		var events []synod.Event
		for _, body := range bodies {
			events = append(events, synod.Event{Topic: topic, Key: hostile, Body: body, Headers: headers})
		}
		f.expectSuccess(f.publishLocally(events...))
		for _, event := range events {
			f.expectSuccess(f.publishLocally(event))
		}
		for _, body := range slices.Concat(bodies, bodies) {
			message := next()
			if !bytes.Equal(message.Body, body) || string(message.Key) != hostile || !maps.Equal(message.Headers, headers) {
				f.Errorf("got %.50q with the key %q and %q; want %.50q", message.Body, message.Key, message.Headers, body)
			}
		}
	})
}

func TestPublishManyDelaysOnlyItsScheduledMessages(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		topic, next := f.collectMessages()
		due := time.Now().Add(time.Second).In(time.FixedZone("east", 3*60*60))
		f.expectSuccess(f.publishLocally(
			synod.Event{Topic: topic, Body: "never", DeliverAt: due.Add(time.Hour)},
			synod.Event{Topic: topic, Body: "later", DeliverAt: due},
			synod.Event{Topic: topic, Body: "now"},
		))
		bodies := bodiesOf([]synod.Message{next(), next()})
		expectEqual(f.T, slices.Sorted(slices.Values(bodies)), "later", "now")
		if early := time.Until(due); early > time.Millisecond {
			f.Errorf("the message arrived %v early", early)
		}
	})
}

func TestOneInvalidMessageFailsAllOfPublishMany(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		topic, next := f.collectMessages()
		valid := synod.Event{Topic: topic, Key: "key", Body: "valid"}
		for problem, invalid := range map[string]synod.Event{
			"no consumer subscribes": {Topic: "unknown", Body: ""},
			"the limit is 512":       {Topic: topic, Body: "", Key: strings.Repeat("k", 513)},
			"the limit is 524288":    {Topic: topic, Body: make([]byte, 524289)},
			"is reserved":            {Topic: topic, Body: "", Headers: map[string]string{"synod-own": "value"}},
			"not valid UTF-8":        {Topic: topic, Body: "", Key: "\xff"},
			"unsupported type":       {Topic: topic, Body: func() {}},
			"separately":             {Topic: topic, Body: "", Schema: "other"},
		} {
			if err := f.publishLocally(valid, invalid, valid); !strings.Contains(fmt.Sprint(err), problem) {
				f.Errorf("got %v; want an error with %q", err, problem)
			}
		}
		f.expectSuccess(f.publishLocally(synod.Event{Topic: topic, Key: "key", Body: "last"}))
		expectEqual(f.T, bodiesOf([]synod.Message{next()}), "last")
	})
}

func TestPublishManyWithoutEventsRunsNoStatement(t *testing.T) {
	f := newFixture(t, "pgx")
	// Any statement would fail.
	f.pool.Close()
	f.expectSuccess(synodsql.PublishMany(t.Context(), f.pool, f.engine, nil))
}

func TestWorkerTakesOneRequestPerMessage(t *testing.T) {
	for _, library := range libraries[:3] {
		t.Run(library.name, func(t *testing.T) {
			f := newFixture(t, library.driver)
			if f.engine == synod.MySQL {
				// Unlike MariaDB, MySQL returns a receipt only with these.
				f.pool = internal.Must(synodmysql.Register(internal.DSN(urls[f.engine])+"?multiStatements=true", "mysql"))
				t.Cleanup(func() { f.pool.Close() })
			}
			requests := make(chan message, 100)
			f.client = f.proxiedClient(func(request, reply message) []message {
				if reply["messages"] != nil || request["op"] == "branch" {
					requests <- request
				}
				return []message{reply}
			})
			store, topic := library.open(f), fmt.Sprint("lean.", rand.Uint32())
			handle := func(ctx context.Context, _ synod.Message) error { return errorOf(store.enlist(ctx)) }
			f.client.Consume(synod.Consumer{Topic: topic, Database: store.database(), Concurrency: 1, Handle: handle})
			t.Cleanup(f.client.StartWorkers(context.Background()))
			event := synod.Event{Topic: topic, Body: ""}
			f.expectSuccess(f.publishLocally(event, event))

			received := receive(t, requests, 2)
			first, second := received[0], received[1]
			if first["op"] != "next" || second["op"] != "end" || second["next"] != true {
				t.Fatalf("the worker sent %v", received)
			}
			if second["branches"].(message)[store.database()].(message)["receipt"] == nil {
				t.Errorf("%v has no receipt", second)
			}
		})
	}
}

func TestPublishHintsAtItsTopicsAndDatabase(t *testing.T) {
	for _, library := range libraries[:3] {
		t.Run(library.name, func(t *testing.T) {
			f := newFixture(t, library.driver)
			topic, _ := f.collectMessages()
			hints := make(chan string, 100)
			f.client = f.proxiedClient(func(request, reply message) []message {
				if request["op"] == "published" {
					hints <- fmt.Sprint(request["database"], request["topics"], reply["error"])
				}
				return []message{reply}
			})
			store, event := library.open(f), synod.Event{Topic: topic, Body: ""}
			expected := fmt.Sprint(store.database(), []string{topic}, nil)

			f.expectSuccess(store.pool().transaction(t.Context(), func(tx handle) error { return tx.publish(t.Context(), event) }))
			expectEqual(t, receive(t, hints, 1), expected)
			f.expectSuccess(f.run(func(ctx context.Context) error {
				return internal.Must(store.enlist(ctx)).publishMany(ctx, []synod.Event{event, event})
			}))
			expectEqual(t, receive(t, hints, 1), expected)
		})
	}
}

func TestPublishDoesNotWaitForADeadOrHangingAgent(t *testing.T) {
	f := newFixture(t, "pgx")
	topic, next := f.collectMessages()
	directory := filepath.Dir(agentSocket)
	hanging := internal.Must(net.ListenUnix("unix", &net.UnixAddr{Name: filepath.Join(directory, "hanging.sock")}))
	defer hanging.Close()
	var log bytes.Buffer
	for _, socket := range []string{"hanging.sock", "dead.sock"} {
		config := synod.Config{Agent: "unix://" + filepath.Join(directory, socket), Logger: slog.New(slog.NewTextHandler(&log, nil))}
		t.Cleanup(synod.New(config).Close)
	}

	// If each publish waited for the timeout of 5 s, or for the pause of 1 s after a failure, these would take far longer.
	const count = 50
	startedAt := time.Now()
	for number := range count {
		f.expectSuccess(f.publishLocally(synod.Event{Topic: topic, Key: "key", Body: number}))
	}
	if elapsed := time.Since(startedAt); elapsed >= 5*time.Second {
		t.Errorf("publishing took %v", elapsed)
	}
	for number := range count {
		expectEqual(t, bodiesOf([]synod.Message{next()}), strconv.Itoa(number))
	}
	f.expectSuccess(hanging.SetDeadline(time.Now().Add(time.Minute)))
	f.expectSuccess(internal.Must(hanging.Accept()).Close())
	if log.Len() > 0 {
		t.Errorf("a hint has logged %s", &log)
	}
}

func TestTestModeRunsABatchAndSendsNoHint(t *testing.T) {
	f := newFixture(t, "pgx")
	mode := synodtest.StartTestMode(t)
	f.client = f.proxiedClient(func(request, _ message) []message {
		t.Errorf("the agent got %v", request)
		return nil
	})
	var sizes []int
	topic := f.consumeBatches(1, func(ctx context.Context, db *sql.DB, messages []synod.Message) (err error) {
		sizes = append(sizes, len(messages))
		for _, message := range messages {
			err = cmp.Or(err, insert(ctx, db, string(message.Body)))
		}
		return err
	})
	f.expectSuccess(f.publishLocally(synod.Event{Topic: topic, Body: "a"}, synod.Event{Topic: topic, Body: "b\n"}))
	f.expectSuccess(mode.ConsumeBatch(t.Context(), f.client, mode.Published()))
	f.expectSuccess(mode.Consume(t.Context(), f.client, synod.Message{Topic: topic, Body: []byte("c")}))
	duplicates := []synod.Message{{Topic: topic, Body: []byte("undone")}, {Topic: topic, Body: []byte("a")}}
	if err := mode.ConsumeBatch(t.Context(), f.client, duplicates); !strings.Contains(fmt.Sprint(err), "duplicate key") {
		t.Errorf("got %v; want the handler's error", err)
	}
	expectEqual(t, sizes, 2, 1, 2)
	f.expectRows("a", "b\n", "c")
}

func TestConsumerNeedsExactlyOneHandler(t *testing.T) {
	client := synod.New(synod.Config{})
	defer client.Close()
	both := synod.Consumer{
		Handle:      func(context.Context, synod.Message) error { return nil },
		HandleBatch: func(context.Context, []synod.Message) error { return nil },
	}
	for _, consumer := range []synod.Consumer{{}, both} {
		func() {
			defer func() {
				if problem := fmt.Sprint(recover()); !strings.Contains(problem, "either Handle or HandleBatch") {
					t.Errorf("got the panic %s", problem)
				}
			}()
			client.Consume(consumer)
		}()
	}
}

func TestPlainHandlerThatBeginsATransactionIsToldTheOption(t *testing.T) {
	mode := synodtest.StartTestMode(t)
	f := newFixture(t, "pgx")
	f.client.Consume(synod.Consumer{Topic: "plain", Handle: func(ctx context.Context, _ synod.Message) error {
		return errorOf(f.client.Transact(ctx, fail))
	}})
	f.expectMisuse(mode.Consume(t.Context(), f.client, synod.Message{Topic: "plain"}), "`Transactional: true`")
}

func TestBatchConsumerCannotBeTransactional(t *testing.T) {
	defer func() {
		expectEqual(t, []any{recover()}, `synod: the consumer of the topic "t" is Transactional, so it needs Handle instead of HandleBatch`)
	}()
	handle := func(context.Context, []synod.Message) error { return nil }
	newFixture(t, "pgx").client.Consume(synod.Consumer{Topic: "t", Transactional: true, HandleBatch: handle})
}
