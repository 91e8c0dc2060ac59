package synodpgx_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"

	"github.com/jackc/pgx/v5/pgxpool"

	"synod.example/synod"
	"synod.example/synod/synodpgx"
)

// The examples run against `synod dev` and the database at DATABASE_URL; see TestMain.
func connect() (context.Context, *synod.Client, *pgxpool.Pool) {
	pool, err := synodpgx.Register(context.Background(), os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	return context.Background(), synod.New(synod.Config{}), pool
}

func ExampleEnlist() {
	ctx, client, pool := connect()
	errChangedMind := errors.New("changed my mind")
	_, err := client.Transact(ctx, func(ctx context.Context) error {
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

func ExamplePublish() {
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

	_, err := client.Transact(ctx, func(ctx context.Context) error {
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

func ExampleRegister() {
	ctx, client, pool := connect()
	_, err := client.Transact(ctx, func(ctx context.Context) error {
		_, err := pool.Exec(synod.Outside(ctx), "CREATE TABLE audit (event TEXT)")
		fmt.Println(err)
		_, err = pool.Exec(ctx, "INSERT INTO audit VALUES ('neither enlisted nor outside')")
		return err
	})
	fmt.Println(errors.Is(err, synod.ErrUsage))
	// Output:
	// <nil>
	// true
}
