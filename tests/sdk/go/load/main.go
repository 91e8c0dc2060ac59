// The load generator of `./tests/compare --sdk`; see tests/benchmarks/src/sdk.rs. It uses pgx, or database/sql for MariaDB.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodpgx"
	"synod.example/synod/synodsql"
)

type execute func(sql string, args ...any)

type database struct {
	statements []string
	borrow     func(ctx context.Context) (run execute, release func())
	enlist     func(ctx context.Context) execute
}

var (
	isPostgres = strings.HasPrefix(os.Getenv("SYNOD_DATABASES__SALES__URL"), "postgres")
	databases  = []database{
		open("sales", "INSERT INTO orders (customer, item) VALUES ($1, 0)", "UPDATE customers SET spent = spent + 5 WHERE id = $1"),
		open("warehouse", "INSERT INTO movements (customer, item) VALUES ($1, 0)", "UPDATE stock SET quantity = quantity - 1 WHERE item = $1"),
	}
	client        = synod.New(synod.Config{})
	purchaseCount atomic.Int64
)

// Each pool has a connection per customer, and the one that branches do not take.
func open(name string, statements ...string) database {
	url := os.Getenv("SYNOD_DATABASES__" + strings.ToUpper(name) + "__URL")
	if isPostgres {
		pool := internal.Must(synodpgx.Register(context.Background(), url+"?pool_max_conns=17", name))
		return database{statements, func(ctx context.Context) (execute, func()) {
			conn := internal.Must(pool.Acquire(ctx))
			return func(sql string, args ...any) { internal.Must(conn.Exec(ctx, sql, args...)) }, conn.Release
		}, func(ctx context.Context) execute {
			tx := internal.Must(synodpgx.Enlist(ctx, pool))
			return func(sql string, args ...any) { internal.Must(tx.Exec(ctx, sql, args...)) }
		}}
	}
	for index, sql := range statements {
		statements[index] = strings.ReplaceAll(sql, "$1", "?")
	}
	db := internal.Register("", url+"?interpolateParams=true", name, 17)
	return database{statements, func(ctx context.Context) (execute, func()) {
		conn := internal.Must(db.Conn(ctx))
		return func(sql string, args ...any) { internal.Must(conn.ExecContext(ctx, sql, args...)) }, func() { conn.Close() }
	}, func(ctx context.Context) execute {
		tx := internal.Must(synodsql.Enlist(ctx, db))
		return func(sql string, args ...any) { internal.Must(tx.ExecContext(ctx, sql, args...)) }
	}}
}

func (db database) buy(run execute, customer int) {
	for _, sql := range db.statements {
		run(sql, customer)
	}
}

func bare(customer int) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	name := fmt.Sprintf("'go-%d'", purchaseCount.Add(1))
	begin, phases := "BEGIN", [][]string{{"PREPARE TRANSACTION " + name}, {"COMMIT PREPARED " + name}}
	if !isPostgres {
		begin, phases = "XA START "+name, [][]string{{"XA END " + name, "XA PREPARE " + name}, {"XA COMMIT " + name}}
	}
	var branches []execute
	for _, db := range databases {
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
				for _, sql := range phase {
					run(sql)
				}
			})
		}
		running.Wait()
	}
}

func throughSynod(customer int) {
	internal.Must(client.TransactWith(context.Background(), synod.Options{MaxAttempts: 20}, func(ctx context.Context) error {
		for _, db := range databases {
			db.buy(db.enlist(ctx), customer)
		}
		return nil
	}))
}

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		buy, beganAt := map[string]func(int){"bare": bare, "synod": throughSynod}[lines.Text()], time.Now()
		var count atomic.Int64
		var customers sync.WaitGroup
		for customer := range 16 {
			customers.Go(func() {
				for ; time.Since(beganAt) < time.Second; count.Add(1) {
					buy(customer)
				}
			})
		}
		customers.Wait()
		fmt.Printf("[%d, %f]\n", count.Load(), time.Since(beganAt).Seconds())
	}
}
