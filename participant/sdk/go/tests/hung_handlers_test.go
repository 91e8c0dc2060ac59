package tests

// Handlers that are still running after their timeout. The harness checks what becomes of their messages.

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"synod.example/synod"
)

const hangTimeout = 500 * time.Millisecond

func TestHungHandlersLeaveTheirWorkersAndConnectionsToOtherMessages(t *testing.T) {
	for _, library := range libraries[:3] {
		t.Run(library.name, func(t *testing.T) {
			f := newFixture(t, library.driver)
			store, topic := library.open(f), fmt.Sprint("hanging.", rand.Uint32())
			started, release := make(chan string, 100), make(chan struct{})
			defer close(release)
			handle := func(ctx context.Context, message synod.Message) error {
				db, err := store.enlist(ctx)
				if err != nil {
					return err
				}
				id := string(message.Key)
				err = db.insert(ctx, id)
				if id != "healthy" {
					started <- id
					<-release
				}
				return err
			}
			f.client.Consume(synod.Consumer{Topic: topic, Database: store.database(), Concurrency: 1, Timeout: hangTimeout, Handle: handle})
			stop := f.client.StartWorkers(context.Background())
			defer stop()

			for _, key := range []string{"1", "2", "3"} {
				f.expectSuccess(f.publishLocally(synod.Event{Topic: topic, Key: key}))
				expectEqual(t, receive(t, started, 1), key)
			}
			f.expectSuccess(f.publishLocally(synod.Event{Topic: topic, Key: "healthy"}))
			f.awaitRows(1)
			f.expectRows("healthy")
		})
	}
}

func TestWorkersAreReplacedOnlyUpToTheLimit(t *testing.T) {
	const limit, concurrency = 32, 16
	f := newFixture(t, "pgx")
	topic := fmt.Sprint("hanging.", rand.Uint32())
	started, release := make(chan string, 1000), make(chan struct{})
	handle := func(ctx context.Context, message synod.Message) error {
		started <- string(message.Key)
		<-release
		return errorOf(openSQLStore(f).enlist(ctx))
	}
	f.client.Consume(synod.Consumer{Topic: topic, Database: "postgres", Concurrency: concurrency, Timeout: hangTimeout, Handle: handle})
	t.Cleanup(f.client.StartWorkers(context.Background()))
	for key := range limit + concurrency + 1 {
		f.expectSuccess(f.publishLocally(synod.Event{Topic: topic, Key: strconv.Itoa(key)}))
	}

	hung := receive(t, started, limit+concurrency)
	time.Sleep(3 * hangTimeout)
	expectEqual(t, []int{len(slices.Compact(slices.Sorted(slices.Values(hung)))), len(started)}, limit+concurrency, 0)
	close(release)
	receive(t, started, 1)
}
