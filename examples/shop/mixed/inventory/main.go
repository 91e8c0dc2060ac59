// The stock, on MySQL or MariaDB. A reservation joins its caller's transaction, so there is no code to undo it. Do not expose
// this service to the public: the transaction context is not authenticated.
//
// Environment: LISTEN, DATABASE_URL, SYNOD_AGENT.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"net/url"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/go-sql-driver/mysql"

	"synod.example/synod"
	"synod.example/synod/synodhttp"
	"synod.example/synod/synodmysql"
	"synod.example/synod/synodsql"
)

// One statement, so that only the instance that creates the table fills it.
const schema = `CREATE TABLE IF NOT EXISTS stock (sku VARCHAR(64) COLLATE utf8mb4_bin PRIMARY KEY, available INT NOT NULL)
	SELECT 'bolt' AS sku, 10 AS available UNION ALL SELECT 'nut', 1000`

type inventory struct{ db *sql.DB }

type reservation struct {
	SKU      string
	Quantity uint32
}

// A 2xx status prepares the branch, and the row stays locked until the transaction's outcome arrives.
func (inv inventory) reserve(w http.ResponseWriter, r *http.Request) {
	var item reservation
	if err := json.NewDecoder(r.Body).Decode(&item); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
	} else if isReserved, err := inv.take(r.Context(), item.SKU, item.Quantity); err != nil {
		synod.Fail(r.Context(), err) // After a deadlock, this lets the caller retry.
	} else if !isReserved {
		http.Error(w, "out of stock", http.StatusUnprocessableEntity)
	} else {
		w.WriteHeader(http.StatusOK)
	}
}

func (inv inventory) take(ctx context.Context, sku string, quantity uint32) (bool, error) {
	db, err := synodsql.Enlist(ctx, inv.db)
	if err != nil {
		return false, err
	}
	update := "UPDATE stock SET available = available - ? WHERE sku = ? AND available >= ?"
	result, err := db.ExecContext(ctx, update, quantity, sku, quantity)
	if err != nil {
		return false, err
	}
	count, err := result.RowsAffected()
	return count == 1, err
}

func (inv inventory) putBack(w http.ResponseWriter, r *http.Request) {
	var item reservation
	if err := json.NewDecoder(r.Body).Decode(&item); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	db, err := synodsql.Enlist(r.Context(), inv.db)
	if err == nil {
		_, err = db.ExecContext(r.Context(), "UPDATE stock SET available = available + ? WHERE sku = ?", item.Quantity, item.SKU)
	}
	if err != nil {
		synod.Fail(r.Context(), err)
		return
	}
	w.WriteHeader(http.StatusOK)
}

func (inv inventory) show(w http.ResponseWriter, r *http.Request) {
	var available int
	row := inv.db.QueryRowContext(r.Context(), "SELECT COALESCE(MAX(available), 0) FROM stock WHERE sku = ?", r.PathValue("sku"))
	if err := row.Scan(&available); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	fmt.Fprint(w, available)
}

// open takes the agent's kind of URL, which the driver does not.
func open(address string) (*sql.DB, error) {
	target, err := url.Parse(address)
	if err != nil {
		return nil, fmt.Errorf("DATABASE_URL is not a URL")
	}
	config := mysql.NewConfig()
	config.Net, config.Addr, config.DBName = "tcp", target.Host, strings.TrimPrefix(target.Path, "/")
	config.User = target.User.Username()
	config.Passwd, _ = target.User.Password()
	return synodmysql.Register(config.FormatDSN())
}

func main() {
	db, err := open(os.Getenv("DATABASE_URL"))
	if err == nil {
		_, err = db.Exec(schema)
	}
	if err != nil {
		log.Fatal(err)
	}
	defer exportTraces()()
	inv := inventory{db}
	http.HandleFunc("POST /reservations", inv.reserve)
	http.HandleFunc("POST /returns", inv.putBack)
	http.HandleFunc("GET /stock/{sku}", inv.show)

	client := synod.New(synod.Config{InjectTrace: injectTrace})
	middleware := synodhttp.Middleware(client, synod.Routes{"POST /reservations": synod.Required, "POST /returns": synod.Required})
	server := &http.Server{Addr: os.Getenv("LISTEN"), Handler: traced(middleware(http.DefaultServeMux))}
	go func() {
		if err := server.ListenAndServe(); err != http.ErrServerClosed {
			log.Fatal(err)
		}
	}()
	stopped, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	<-stopped.Done()
	server.Shutdown(context.Background())
}
