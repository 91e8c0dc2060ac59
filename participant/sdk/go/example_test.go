package synod_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"os"

	"github.com/jackc/pgx/v5/pgxpool"

	"synod"
	"synod/synodpgx"
)

// The examples run against `synod dev` and the database at DATABASE_URL; see TestMain.
func connect() (context.Context, *synod.Client, *pgxpool.Pool) {
	pool, err := pgxpool.New(context.Background(), os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	return context.Background(), synod.New(synod.Config{}), pool
}

func ExampleClient_Transact() {
	ctx, client, pool := connect()
	errChangedMind := errors.New("changed my mind")
	err := client.Transact(ctx, func(ctx context.Context) error {
		tx, err := synodpgx.Enlist(ctx, pool)
		if err != nil {
			return err
		}
		if _, err := tx.Exec(ctx, "CREATE TABLE never (id INT)"); err != nil {
			return err
		}
		return errChangedMind
	})
	var exists bool
	pool.QueryRow(ctx, "SELECT to_regclass('never') IS NOT NULL").Scan(&exists)
	fmt.Println(err, exists)
	// Output: changed my mind false
}

func ExampleClient_Join() {
	ctx, client, _ := connect()
	inventory := httptest.NewServer(client.Join(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		http.Error(w, "sold out", http.StatusConflict)
	})))
	defer inventory.Close()

	caller := &http.Client{Transport: synod.Transport(nil)}
	err := client.Transact(ctx, func(ctx context.Context) error {
		request, _ := http.NewRequestWithContext(ctx, "POST", inventory.URL, nil)
		response, err := caller.Do(request)
		if err != nil {
			return err
		}
		fmt.Println(response.Status)
		// The order can do without this item.
		return synod.Discard(ctx, response.Header.Get(synod.CallHeader))
	})
	fmt.Println(err)
	// Output:
	// 409 Conflict
	// <nil>
}

func ExampleClient_Consume() {
	ctx, client, pool := connect()
	received := make(chan string, 1)
	client.Consume(synod.Consumer{Topic: "orders.placed", Handle: func(ctx context.Context, message synod.Message) error {
		_, err := synodpgx.Enlist(ctx, pool)
		if err == nil {
			received <- string(message.Body)
		}
		return err
	}})
	defer client.StartWorkers(ctx)()

	err := client.Transact(ctx, func(ctx context.Context) error {
		tx, err := synodpgx.Enlist(ctx, pool)
		if err != nil {
			return err
		}
		return synodpgx.Publish(ctx, tx, synod.Event{Topic: "orders.placed", Key: "customer-7", Body: map[string]int{"id": 17}})
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(<-received)
	// Output: {"id":17}
}

func ExampleRegisterStep() {
	ctx, client, _ := connect()
	finished := make(chan string, 1)
	pay := synod.RegisterStep(client, synod.Step[int, string]{
		Name: "payment",
		Try: func(_ context.Context, _ synod.StepInfo, cents int) (string, error) {
			return fmt.Sprint("an authorization of ", cents), nil
		},
		Confirm: func(_ context.Context, _ synod.StepInfo, _ int, authorization string) error {
			finished <- "captured " + authorization
			return nil
		},
		Cancel: func(context.Context, synod.StepInfo, int) error { return nil },
	})
	defer client.StartWorkers(ctx)()

	if err := client.Transact(ctx, func(ctx context.Context) error { _, err := pay(ctx, 1999); return err }); err != nil {
		log.Fatal(err)
	}
	fmt.Println(<-finished)
	// Output: captured an authorization of 1999
}

func ExampleError() {
	client := synod.New(synod.Config{Agent: "unix:///nowhere"})
	err := client.TransactWith(context.Background(), synod.Options{MaxAttempts: 1}, func(context.Context) error { return nil })
	fmt.Println(errors.Is(err, synod.ErrRetryable), errors.Is(err, synod.ErrInDoubt), synod.HTTPStatus(err))
	// Output: true false 503
}
