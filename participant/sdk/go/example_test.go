package synod_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"time"

	"synod.example/synod"
	"synod.example/synod/synodhttp"
)

func ExampleDiscardable() {
	client := synod.New(synod.Config{})
	soldOut := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		http.Error(w, "sold out", http.StatusConflict)
	})
	inventory := httptest.NewServer(synodhttp.Middleware(client, synod.Routes{"POST /gifts": synod.Required})(soldOut))
	defer inventory.Close()

	caller := &http.Client{Transport: synodhttp.Transport(nil)}
	_, err := client.Transact(context.Background(), func(ctx context.Context) error {
		callCtx, discard := synod.Discardable(ctx)
		request, _ := http.NewRequestWithContext(callCtx, "POST", inventory.URL+"/gifts", nil)
		if response, err := caller.Do(request); err != nil || response.StatusCode != http.StatusOK {
			fmt.Println("the order goes without a gift")
			return discard()
		}
		return nil
	})
	fmt.Println(err)
	// Output:
	// the order goes without a gift
	// <nil>
}

func ExampleRegisterStep() {
	ctx := context.Background()
	client := synod.New(synod.Config{})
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

	_, err := client.Transact(ctx, func(ctx context.Context) error {
		_, err := pay(ctx, 1999)
		return err
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(<-finished)
	// Output: captured an authorization of 1999
}

func ExampleError() {
	client := synod.New(synod.Config{Agent: "unix:///nowhere"})
	options := synod.Options{Timeout: 100 * time.Millisecond}
	_, err := client.TransactWith(context.Background(), options, func(context.Context) error { return nil })
	fmt.Println(errors.Is(err, synod.ErrRetryable), errors.Is(err, synod.ErrInDoubt), synod.HTTPStatus(err))
	// Output: true false 503
}
