// Package synodtest has two levels of support for an application's tests. A [TestMode] needs no agent. [Start] runs a real
// cluster and agent, for which [Vote] and [CallRoute] stand for the other services.
package synodtest

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// Start runs an agent for these databases with [Run] until the test ends, and returns a client for it. It fails the
// test if a [TestMode] is on.
func Start(t testing.TB, database string, more ...string) *synod.Client {
	t.Helper()
	client, _ := start(t, append([]string{database}, more...))
	return client
}

// StartPostgres is like [Start], with a temporary PostgreSQL server. It also returns the URL of its empty database.
func StartPostgres(t testing.TB) (client *synod.Client, databaseURL string) {
	t.Helper()
	return start(t, nil)
}

func start(t testing.TB, databases []string) (*synod.Client, string) {
	t.Helper()
	if standin.IsOn() {
		t.Fatal("synodtest: a test mode is on, so no client would use this agent; move this test to a package without " +
			"EnableTestMode, or use StartTestMode in the other tests")
	}
	var log bytes.Buffer
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the log of `synod dev`:\n%s", &log)
		}
	})
	dev, err := Run(&log, databases...)
	if err != nil {
		t.Fatal(err)
	}
	client := synod.New(synod.Config{Agent: dev.Agent})
	t.Cleanup(func() { client.Close(); dev.Stop() })
	return client, dev.DatabaseURL
}

// Dev is a running `synod dev`.
type Dev struct {
	// Agent is the address for [synod.Config].
	Agent string
	// DatabaseURL names the database of the temporary PostgreSQL server, if there is one.
	DatabaseURL string
	// Endpoints has the addresses of the replicas, for `synod agent --endpoints`.
	Endpoints string

	process *exec.Cmd
	output  io.Reader
	// The directory of the URLs, which the agent reads for each connection.
	secrets string
}

// Run runs `synod dev` on free ports, for example in TestMain. Each database is a URL, or NAME=URL. Without one, it also runs
// a temporary PostgreSQL server. The binary is SYNOD_BINARY, or synod in the path.
func Run(log io.Writer, databases ...string) (_ *Dev, err error) {
	binary := cmp.Or(strings.TrimSpace(os.Getenv("SYNOD_BINARY")), "synod")
	process := exec.Command(binary, "dev", "--ports=0,0,0", "--listen=127.0.0.1:0")
	secrets, err := os.MkdirTemp("", "synodtest")
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			os.RemoveAll(secrets)
		}
	}()
	for index, database := range databases {
		argument, err := databaseArgument(database, filepath.Join(secrets, strconv.Itoa(index)))
		if err != nil {
			return nil, err
		}
		process.Args = append(process.Args, argument)
	}
	if len(databases) == 0 {
		process.Args = append(process.Args, "--postgres")
	}
	process.Stderr = log
	stopWithParent(process)
	output, err := process.StdoutPipe()
	if err == nil {
		err = process.Start()
	}
	if err != nil {
		return nil, fmt.Errorf("cannot run `synod dev`; put synod in PATH, or set SYNOD_BINARY: %w", err)
	}
	dev := &Dev{process: process, output: output, secrets: secrets}
	for lines := bufio.NewScanner(output); lines.Scan(); {
		if endpoints, ok := strings.CutPrefix(lines.Text(), "listening "); ok && dev.Endpoints == "" {
			dev.Endpoints = endpoints
		}
		if url, ok := strings.CutPrefix(lines.Text(), "export DATABASE_URL="); ok {
			dev.DatabaseURL = url
		}
		if agent, ok := strings.CutPrefix(lines.Text(), "export SYNOD_AGENT="); ok {
			dev.Agent = agent
			return dev, nil
		}
	}
	dev.Stop()
	return nil, errors.New("`synod dev` exited; its error is in the log")
}

// Stop finishes all branches, and stops the cluster.
func (d *Dev) Stop() {
	d.process.Process.Signal(syscall.SIGTERM)
	io.Copy(io.Discard, d.output)
	d.process.Wait()
	os.RemoveAll(d.secrets)
}

// databaseArgument passes a database's URL in a file, because other users can read a password on a command line.
func databaseArgument(database, path string) (string, error) {
	prefix := "--database="
	if name, url, found := strings.Cut(database, "="); found && !strings.Contains(name, "://") {
		prefix += name + "="
		database = url
	}
	return prefix + "@" + path, os.WriteFile(path, []byte(database), 0o600)
}
