package tests

import (
	"context"
	"net/http/httptest"
	"os"
	"os/exec"
	"testing"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodsql"
)

// With this as its first argument, the test binary only runs [placeOrder].
const placeOrderCommand = "place-order"

// placeOrder is the guide's idempotent order. It returns the receipt of the first request that has committed.
func placeOrder(agent, databaseURL, inventoryURL, receipt string) (firstReceipt string, err error) {
	engine := internal.EngineOf(databaseURL)
	pool := internal.Register("pgx", databaseURL, string(engine), 2)
	defer pool.Close()
	client := synod.New(synod.Config{Agent: agent})
	defer client.Close()
	claim := "INSERT INTO orders VALUES ('A1', $1) ON CONFLICT DO NOTHING"
	if engine == synod.MySQL {
		claim = "INSERT IGNORE INTO orders VALUES ('A1', ?)"
	}

	// Without the wait, the agent's reply directly follows the decision.
	_, err = client.TransactWith(context.Background(), synod.Options{SkipVisibilityWait: true}, func(ctx context.Context) error {
		// Here the inventory shares the database.
		if err := synod.IndependentBy(ctx, "orders"); err != nil {
			return err
		}
		db := internal.Must(synodsql.Enlist(ctx, pool))
		claimed := internal.Must(db.Exec(claim, receipt))
		if internal.Must(claimed.RowsAffected()) == 0 {
			return db.QueryRow("SELECT receipt FROM orders WHERE id = 'A1' FOR UPDATE").Scan(&firstReceipt)
		}
		firstReceipt = receipt
		return postItem(ctx, inventoryURL, receipt)
	})
	return firstReceipt, err
}

func TestOrderThatIsRepeatedAfterAKillIsPlacedOnce(t *testing.T) {
	for _, driver := range []string{"pgx", "mysql"} {
		t.Run(driver, func(t *testing.T) {
			f := newFixture(t, driver)
			internal.Must(f.pool.Exec("DROP TABLE IF EXISTS orders"))
			internal.Must(f.pool.Exec("CREATE TABLE orders (id VARCHAR(50) PRIMARY KEY, receipt TEXT)"))
			inventory := httptest.NewServer(f.router("http", synod.Required, f.reserveByKey))
			defer inventory.Close()

			alive, kill := context.WithCancel(t.Context())
			defer kill()
			proxy := f.startProxy(onReplyTo("end", func(message) []message {
				kill()
				return []message{}
			}))
			first := exec.CommandContext(alive, os.Args[0], placeOrderCommand, proxy, urls[f.engine], inventory.URL, "first")
			if output, err := first.CombinedOutput(); err == nil || alive.Err() == nil {
				t.Fatalf("the application was not killed: %v\n%s", err, output)
			}

			receipt, err := placeOrder("unix://"+agentSocket, urls[f.engine], inventory.URL, "second")
			if receipt != "first" || err != nil {
				t.Errorf("the repeated order returned %q and %v", receipt, err)
			}
			f.expectRows("first")
		})
	}
}
