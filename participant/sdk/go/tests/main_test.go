// Package tests has the SDK's tests. It is a module of its own, so that no published module depends on what they import.
package tests

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gin-gonic/gin"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodtest"
)

var (
	synodBinary = cmp.Or(os.Getenv("SYNOD_BINARY"), "synod")
	// The agent knows each of these databases by the name of its engine.
	urls        = map[synod.Engine]string{}
	agentSocket string
)

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == placeOrderCommand {
		internal.Must(placeOrder(os.Args[2], os.Args[3], os.Args[4], os.Args[5]))
		return
	}
	gin.SetMode(gin.TestMode)
	// Some tests queue dozens of transactions for a small pool, which can take longer than the default of 5 s.
	if err := os.Setenv("SYNOD_LOCK_TIMEOUT_MS", "120000"); err != nil {
		log.Fatal(err)
	}
	// The core module's tests share their `synod dev`.
	endpoints := os.Getenv("SYNOD_TEST_ENDPOINTS")
	servers := map[synod.Engine]string{synod.Postgres: os.Getenv("DATABASE_URL"), synod.MySQL: os.Getenv("MYSQL_URL")}
	if endpoints == "" {
		dev, err := synodtest.Run(os.Stderr)
		if err != nil {
			log.Fatal(err)
		}
		defer dev.Stop()
		endpoints, servers[synod.Postgres] = dev.Endpoints, dev.DatabaseURL
	}
	for engine, server := range servers {
		if server != "" {
			address, drop := createDatabase(server)
			defer drop()
			urls[engine] = address
		}
	}

	directory := internal.Must(os.MkdirTemp("", "synod"))
	defer os.RemoveAll(directory)
	agentSocket = filepath.Join(directory, "agent.sock")
	// It gets the hints of a publish while no test has a client.
	if err := os.Setenv("SYNOD_AGENT", "unix://"+agentSocket); err != nil {
		log.Fatal(err)
	}
	stop := startAgent(endpoints)
	defer stop()
	awaitCoordinator()
	m.Run()
}

// createDatabase creates an empty database on the server of this URL.
func createDatabase(server string) (address string, drop func()) {
	target := internal.Must(url.Parse(server))
	target.Path = cmp.Or(target.Path, "/")
	admin := internal.Register("pgx", target.String(), "", 2)
	name := fmt.Sprint("synod_go_", rand.Uint32())
	internal.Must(admin.Exec("CREATE DATABASE " + name))
	target.Path = "/" + name
	return target.String(), func() {
		defer admin.Close()
		// The PostgreSQL server is temporary.
		if internal.EngineOf(server) == synod.MySQL {
			internal.Must(admin.Exec("DROP DATABASE " + name))
		}
	}
}

func startAgent(endpoints string) (stop func()) {
	// The shell stops the agent when its input closes, which also happens if a test panics.
	const untilInputCloses = `"$0" "$@" & exec >&-; read _; kill $!; wait`
	agent := exec.Command("sh", "-c", untilInputCloses,
		synodBinary, "agent", "--name=tests", "--endpoints="+endpoints, "--listen="+agentSocket)
	for engine, address := range urls {
		agent.Env = append(agent.Environ(), "SYNOD_DATABASES__"+strings.ToUpper(string(engine))+"__URL="+address)
	}
	agent.Stderr = os.Stderr
	input := internal.Must(agent.StdinPipe())
	output := internal.Must(agent.StdoutPipe())
	if err := agent.Start(); err != nil {
		panic(err)
	}
	if !bufio.NewScanner(output).Scan() {
		panic("`synod agent` exited; its error is on stderr")
	}
	return func() {
		input.Close()
		agent.Wait()
	}
}

// awaitCoordinator waits until the agent can begin transactions.
func awaitCoordinator() {
	client := synod.New(synod.Config{Agent: "unix://" + agentSocket})
	defer client.Close()
	for giveUpAt := time.Now().Add(2 * time.Minute); ; {
		_, err := client.Transact(context.Background(), func(context.Context) error { return nil })
		if err == nil {
			return
		}
		if !errors.Is(err, synod.ErrRetryable) || time.Now().After(giveUpAt) {
			panic(err)
		}
	}
}
