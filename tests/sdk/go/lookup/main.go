// The service and the clients of `read_only_route_ratio`; see tests/benchmarks/src/read_only_route.rs.
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodhttp"
	"synod.example/synod/synodpgx"
)

const (
	clientCount   = 16
	roundDuration = time.Second
	productCount  = 1000
	route         = "GET /price"
)

type querier interface {
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
}

func main() {
	ctx := context.Background()
	// A connection per client, and the one that branches do not take.
	url := fmt.Sprint(os.Getenv("SYNOD_DATABASE_URL"), "?pool_max_conns=", clientCount+1)
	plain := internal.Must(pgxpool.New(ctx, url))
	registered := internal.Must(synodpgx.Register(ctx, url, ""))
	internal.Must(plain.Exec(ctx, fmt.Sprintf(`CREATE TABLE products (id INT PRIMARY KEY, price INT NOT NULL);
		INSERT INTO products SELECT id, 5 FROM generate_series(1, %d) id; ANALYZE products`, productCount)))

	middleware := synodhttp.Middleware(synod.New(synod.Config{}), synod.Routes{route: synod.ReadOnly})
	addresses := map[string]string{
		"plain": serve(lookUp(func(context.Context) querier { return plain })),
		"read-only": serve(middleware(lookUp(func(ctx context.Context) querier {
			return internal.Must(synodpgx.Enlist(ctx, registered))
		}))),
	}
	for variants := bufio.NewScanner(os.Stdin); variants.Scan(); {
		fmt.Println(measure(addresses[variants.Text()]))
	}
}

func lookUp(database func(context.Context) querier) http.Handler {
	routes := http.NewServeMux()
	routes.HandleFunc(route, func(w http.ResponseWriter, r *http.Request) {
		var price int
		row := database(r.Context()).QueryRow(r.Context(), "SELECT price FROM products WHERE id = $1", 1+rand.N(productCount))
		if err := row.Scan(&price); err != nil {
			panic(err)
		}
		fmt.Fprint(w, price)
	})
	return routes
}

// serve returns the address of a new server.
func serve(handler http.Handler) string {
	listener := internal.Must(net.Listen("tcp", "127.0.0.1:0"))
	go http.Serve(listener, handler)
	return listener.Addr().String()
}

// measure returns the responses per second in one round. Its clients avoid http.Client, whose cost would be added to both
// variants, and would bring their ratio closer to 1.
func measure(address string) float64 {
	beganAt := time.Now()
	var count atomic.Int64
	var clients sync.WaitGroup
	for range clientCount {
		clients.Go(func() {
			conn := internal.Must(net.Dial("tcp", address))
			defer conn.Close()
			responses := bufio.NewReader(conn)
			for ; time.Since(beganAt) < roundDuration; count.Add(1) {
				internal.Must(io.WriteString(conn, route+" HTTP/1.1\r\nHost: shop\r\n\r\n"))
				response := internal.Must(http.ReadResponse(responses, nil))
				if body := internal.Must(io.ReadAll(response.Body)); string(body) != "5" {
					panic(fmt.Sprintf("status %d: %s", response.StatusCode, body))
				}
			}
		})
	}
	clients.Wait()
	return float64(count.Load()) / time.Since(beganAt).Seconds()
}
