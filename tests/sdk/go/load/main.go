// The load generator of `./tests/compare --sdk`; see tests/benchmarks/src/sdk.rs. It uses pgx, or database/sql for MySQL and
// MariaDB. With `--older`, it is also built with that commit's SDK.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"io"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodmysql"
	"synod.example/synod/synodpgx"
	"synod.example/synod/synodsql"
)

const (
	// A connection per customer, and the one that branches do not take.
	poolSize = 17
	// The default deadline of a transaction.
	timeout = 30 * time.Second
	// Each line of a large order runs all statements of a purchase.
	orderLineCount = 5
)

type execute func(query string, args ...any)

type database struct {
	statements []string
	// This pool is not registered, so the baselines do not pay for its guard.
	borrow func(ctx context.Context) (run execute, release func())
	enlist func(ctx context.Context) execute
}

var (
	server    = os.Getenv("SERVER")
	databases = []database{
		open("sales", "INSERT INTO orders (customer, item) VALUES ($1, 0)", "UPDATE customers SET spent = spent + 5 WHERE id = $1"),
		open("warehouse", "INSERT INTO movements (customer, item) VALUES ($1, 0)", "UPDATE stock SET quantity = quantity - 1 WHERE item = $1"),
	}
	largeOrder    = []database{databases[0].withOrderLines(), databases[1].withOrderLines()}
	client        = synod.New(synod.Config{})
	purchaseCount atomic.Int64

	variants = map[string]func(customer int){
		"bare":         func(customer int) { bare(databases, customer) },
		"synod":        func(customer int) { throughSynod(databases, customer) },
		"bare-order":   func(customer int) { bare(largeOrder, customer) },
		"synod-order":  func(customer int) { throughSynod(largeOrder, customer) },
		"local":        local,
		"one-database": func(customer int) { throughSynod(databases[:1], customer) },
	}
)

func main() {
	for {
		var variant string
		var customerCount, durationMS int
		if _, err := fmt.Scanln(&variant, &customerCount, &durationMS); err == io.EOF {
			return
		} else if err != nil {
			panic(err)
		}
		buy := variants[variant]
		beganAt := time.Now()
		var count atomic.Int64
		var customers sync.WaitGroup
		for customer := range customerCount {
			customers.Go(func() {
				for ; time.Since(beganAt) < time.Duration(durationMS)*time.Millisecond; count.Add(1) {
					buy(customer)
				}
			})
		}
		customers.Wait()
		fmt.Printf("[%d, %f]\n", count.Load(), time.Since(beganAt).Seconds())
	}
}

func throughSynod(enlisted []database, customer int) {
	work := func(ctx context.Context) error {
		for _, db := range enlisted {
			db.buy(db.enlist(ctx), customer)
		}
		return nil
	}
	internal.Must(client.TransactWith(context.Background(), synod.Options{MaxAttempts: 20}, work))
}

func bare(used []database, customer int) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	name := fmt.Sprintf("'go-%d'", purchaseCount.Add(1))
	begin, phases := "BEGIN", [][]string{{"PREPARE TRANSACTION " + name}, {"COMMIT PREPARED " + name}}
	if server != "postgres" {
		begin, phases = "XA START "+name, [][]string{{"XA END " + name, "XA PREPARE " + name}, {"XA COMMIT " + name}}
	}
	var branches []execute
	for _, db := range used {
		run, release := db.borrow(ctx)
		defer release()
		run(begin)
		db.buy(run, customer)
		branches = append(branches, run)
	}
	for _, phase := range phases {
		var running sync.WaitGroup
		for _, run := range branches {
			running.Go(func() {
				for _, query := range phase {
					run(query)
				}
			})
		}
		running.Wait()
	}
}

func local(customer int) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	run, release := databases[0].borrow(ctx)
	defer release()
	run("BEGIN")
	databases[0].buy(run, customer)
	run("COMMIT")
}

func (db database) buy(run execute, customer int) {
	for _, query := range db.statements {
		run(query, customer)
	}
}

func (db database) withOrderLines() database {
	db.statements = slices.Repeat(db.statements, orderLineCount)
	return db
}

func open(name string, statements ...string) database {
	address := os.Getenv("SYNOD_DATABASES__" + strings.ToUpper(name) + "__URL")
	if server == "postgres" {
		return openPostgres(name, fmt.Sprint(address, "?pool_max_conns=", poolSize), statements)
	}
	for index, query := range statements {
		statements[index] = strings.ReplaceAll(query, "$1", "?")
	}
	target := internal.Must(url.Parse(address))
	const dsn = "%s@tcp(%s)%s?interpolateParams=true&multiStatements=%t"
	return openMySQL(name, fmt.Sprintf(dsn, target.User, target.Host, target.Path, server == "mysql"), statements)
}

func openPostgres(name, address string, statements []string) database {
	plain := internal.Must(pgxpool.New(context.Background(), address))
	registered := internal.Must(synodpgx.Register(context.Background(), address, name))
	return database{statements, func(ctx context.Context) (execute, func()) {
		conn := internal.Must(plain.Acquire(ctx))
		return func(query string, args ...any) { internal.Must(conn.Exec(ctx, query, args...)) }, conn.Release
	}, func(ctx context.Context) execute {
		tx := internal.Must(synodpgx.Enlist(ctx, registered))
		return func(query string, args ...any) { internal.Must(tx.Exec(ctx, query, args...)) }
	}}
}

func openMySQL(name, dsn string, statements []string) database {
	plain := internal.Must(sql.Open("mysql", dsn))
	registered := internal.Must(synodmysql.Register(dsn, name))
	for _, pool := range []*sql.DB{plain, registered} {
		pool.SetMaxOpenConns(poolSize)
		pool.SetMaxIdleConns(poolSize)
	}
	return database{statements, func(ctx context.Context) (execute, func()) {
		conn := internal.Must(plain.Conn(ctx))
		return func(query string, args ...any) { internal.Must(conn.ExecContext(ctx, query, args...)) }, func() { conn.Close() }
	}, func(ctx context.Context) execute {
		tx := internal.Must(synodsql.Enlist(ctx, registered))
		return func(query string, args ...any) { internal.Must(tx.ExecContext(ctx, query, args...)) }
	}}
}
