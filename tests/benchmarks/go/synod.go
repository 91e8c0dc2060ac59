package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"synod.example/synod"
	"synod.example/synod/synodmysql"
	"synod.example/synod/synodpgx"
	"synod.example/synod/synodsql"
)

type synodQueue struct {
	store
	client *synod.Client
	// Set by the first transaction.
	tryStep func(context.Context, string) (string, error)
}

// store is a registered pool.
type store interface {
	// enlist returns a function that applies one message in the context's scope.
	enlist(ctx context.Context) (apply func(key, number int) error, err error)
	publish(ctx context.Context, chunks [][]message) error
}

func openSynod(ctx context.Context) *synodQueue {
	client := synod.New(synod.Config{})
	if strings.HasPrefix(databaseURL, "postgres") {
		return &synodQueue{store: pgxStore{must(synodpgx.RegisterConfig(ctx, pgxConfig()))}, client: client}
	}
	target := must(url.Parse(databaseURL))
	db := must(synodmysql.Register(fmt.Sprintf("%s@tcp(%s)%s?multiStatements=true&interpolateParams=true",
		target.User, target.Host, target.Path)))
	db.SetMaxOpenConns(poolSize)
	db.SetMaxIdleConns(poolSize)
	return &synodQueue{store: mysqlStore{db}, client: client}
}

func pgxConfig() *pgxpool.Config {
	config := must(pgxpool.ParseConfig(databaseURL + "?sslmode=disable"))
	config.MaxConns = poolSize
	return config
}

func (q *synodQueue) startWorkers(ctx context.Context, handler string, count int) {
	consumer := synod.Consumer{Topic: topic, Concurrency: count}
	switch handler {
	case "single":
		consumer.Handle = func(ctx context.Context, m synod.Message) error { return q.apply(ctx, []synod.Message{m}) }
	case "batch":
		consumer.HandleBatch = q.apply
	case "timed":
		consumer.Handle = func(ctx context.Context, m synod.Message) error {
			printArrival()
			return q.apply(ctx, []synod.Message{m})
		}
		synod.RegisterStep(q.client, timedStep)
	}
	q.client.Consume(consumer)
	q.client.StartWorkers(ctx)
}

// apply runs one statement for each message, also in a batch, so that the work is the same as River's.
func (q *synodQueue) apply(ctx context.Context, messages []synod.Message) error {
	apply, err := q.enlist(ctx)
	if err != nil {
		return err
	}
	for _, m := range messages {
		if err := apply(must(strconv.Atoi(string(m.Key))), numberOf(m.Body)); err != nil {
			return err
		}
	}
	return nil
}

// tryBarrier applies a message as the try of a new step.
func (q *synodQueue) tryBarrier(ctx context.Context, m message) error {
	// A gtid is a UUIDv7.
	gtid := fmt.Sprintf("%012x7%03x8%015x", time.Now().UnixMilli(), rand.N(1<<12), rand.N(int64(1)<<60))
	request := synod.BarrierRequest{ID: gtid + "/1/1/1", Phase: synod.Try, Input: m}
	_, err := synod.Barrier(ctx, q.client, request, func(ctx context.Context) (any, error) {
		apply, err := q.enlist(ctx)
		if err != nil {
			return nil, err
		}
		return nil, apply(m.Key, numberOf(m.Body))
	})
	// On MySQL, concurrent inserts at the end of a page can deadlock. The caller of a step would try again too.
	if errors.Is(err, &mysql.MySQLError{Number: 1213}) {
		return q.tryBarrier(ctx, m)
	}
	return err
}

var timedStep = synod.Step[string, string]{
	Name: "timed-step",
	Try:  func(context.Context, synod.StepInfo, string) (string, error) { return "", nil },
	Confirm: func(context.Context, synod.StepInfo, string, string) error {
		printArrival()
		return nil
	},
	Cancel: func(context.Context, synod.StepInfo, string) error { return nil },
}

// commitStep commits a transaction with one step. This process has no workers, so another one runs the confirm.
func (q *synodQueue) commitStep(ctx context.Context) error {
	if q.tryStep == nil {
		q.tryStep = synod.RegisterStep(q.client, timedStep)
	}
	_, err := q.client.Transact(ctx, func(ctx context.Context) error {
		_, err := q.tryStep(ctx, "")
		return err
	})
	return err
}

func eventsOf(messages []message) []synod.Event {
	events := make([]synod.Event, len(messages))
	for index, m := range messages {
		events[index] = synod.Event{Topic: topic, Key: strconv.Itoa(m.Key), Body: m.Body}
	}
	return events
}

type pgxStore struct{ pool *pgxpool.Pool }

func (s pgxStore) enlist(ctx context.Context) (func(key, number int) error, error) {
	tx, err := synodpgx.Enlist(ctx, s.pool)
	return func(key, number int) error {
		_, err := tx.Exec(ctx, postgresUpdate, number, key)
		return err
	}, err
}

func (s pgxStore) publish(ctx context.Context, chunks [][]message) error {
	return pgx.BeginFunc(ctx, s.pool, func(tx pgx.Tx) error {
		for _, chunk := range chunks {
			if err := synodpgx.PublishMany(ctx, tx, eventsOf(chunk)); err != nil {
				return err
			}
		}
		return nil
	})
}

type mysqlStore struct{ db *sql.DB }

func (s mysqlStore) enlist(ctx context.Context) (func(key, number int) error, error) {
	db, err := synodsql.Enlist(ctx, s.db)
	return func(key, number int) error {
		_, err := db.ExecContext(ctx, mysqlUpdate, number, key)
		return err
	}, err
}

func (s mysqlStore) publish(ctx context.Context, chunks [][]message) error {
	tx, err := s.db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	for _, chunk := range chunks {
		if err := synodsql.PublishMany(ctx, tx, synod.MySQL, eventsOf(chunk)); err != nil {
			return err
		}
	}
	return tx.Commit()
}
