package main

import (
	"context"
	"log/slog"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
)

type riverQueue struct {
	river.WorkerDefaults[message]
	pool   *pgxpool.Pool
	client *river.Client[pgx.Tx]
}

func (message) Kind() string { return "message" }

func openRiver(ctx context.Context) *riverQueue {
	pool := must(pgxpool.NewWithConfig(ctx, pgxConfig()))
	driver := riverpgxv5.New(pool)
	must(must(rivermigrate.New(driver, &rivermigrate.Config{Logger: riverLogger})).Migrate(ctx, rivermigrate.DirectionUp, nil))
	// A publisher keeps the default FetchCooldown, which also limits how often its transactions send NOTIFY.
	return &riverQueue{pool: pool, client: must(river.NewClient(driver, &river.Config{Logger: riverLogger}))}
}

// River's default writes to the standard output.
var riverLogger = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn}))

func (q *riverQueue) startWorkers(ctx context.Context, _ string, count int) {
	workers := river.NewWorkers()
	river.AddWorker(workers, q)
	q.client = must(river.NewClient(riverpgxv5.New(q.pool), &river.Config{
		Queues:  map[string]river.QueueConfig{topic: {MaxWorkers: count}},
		Workers: workers,
		Logger:  riverLogger,
		// The default of 100 ms would limit each worker to 10 jobs per second.
		FetchCooldown: time.Millisecond,
		// As long as Synod's inbox keeps its rows.
		CompletedJobRetentionPeriod: 30 * 24 * time.Hour,
		// A rebuild of the indexes, which is due at midnight, would disturb a round.
		ReindexerSchedule: river.NeverSchedule(),
	}))
	check(q.client.Start(ctx))
}

// Work completes the job in the transaction of its effect, which therefore happens exactly once.
func (q *riverQueue) Work(ctx context.Context, job *river.Job[message]) error {
	return pgx.BeginFunc(ctx, q.pool, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, postgresUpdate, numberOf(job.Args.Body), job.Args.Key); err != nil {
			return err
		}
		_, err := river.JobCompleteTx[*riverpgxv5.Driver](ctx, tx, job)
		return err
	})
}

func (q *riverQueue) publish(ctx context.Context, chunks [][]message) error {
	options := &river.InsertOpts{Queue: topic}
	return pgx.BeginFunc(ctx, q.pool, func(tx pgx.Tx) error {
		for _, chunk := range chunks {
			jobs := make([]river.InsertManyParams, len(chunk))
			for index, m := range chunk {
				jobs[index] = river.InsertManyParams{Args: m, InsertOpts: options}
			}
			if _, err := q.client.InsertManyTx(ctx, tx, jobs); err != nil {
				return err
			}
		}
		return nil
	})
}
