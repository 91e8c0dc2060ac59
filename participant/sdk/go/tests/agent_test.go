package tests

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"synod.example/synod"
)

func TestAgentMustProveThatItKnowsTheToken(t *testing.T) {
	impostor, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	defer impostor.Close()
	go func() {
		conn, err := impostor.Accept()
		if err != nil {
			return
		}
		defer conn.Close()
		for seq, requests := 1, bufio.NewScanner(conn); requests.Scan(); seq++ {
			fmt.Fprintf(conn, `{"seq": %d}`+"\n", seq)
		}
	}()
	expectFailure(t, synod.Config{Agent: "tcp://token@" + impostor.Addr().String()}, "does not know the token")
}

func TestAddressWithParametersIsRejected(t *testing.T) {
	expectFailure(t, synod.Config{Agent: "tcp://token@127.0.0.1:1?tls=true"}, "for TLS, use tls://")
}

func TestRequestFarBeyondTheLimitIsNamedAndNotRetried(t *testing.T) {
	f := newFixture(t, "pgx")
	attemptCount := 0
	_, err := f.client.TransactWith(context.Background(), synod.Options{}, func(ctx context.Context) error {
		attemptCount++
		_, err := synod.Lock(ctx, strings.Repeat("x", 32<<20))
		return err
	})
	if attemptCount != 1 || errors.Is(err, synod.ErrRetryable) || !strings.Contains(fmt.Sprint(err), "at most 2097152 bytes") {
		t.Errorf("got %v after %d attempts", err, attemptCount)
	}
}

func TestTLSAdmitsOnlyTheAgentsOwnIdentity(t *testing.T) {
	directory := t.TempDir()
	command := func(arguments string) *exec.Cmd {
		binary := exec.Command(synodBinary, strings.Fields(arguments)...)
		binary.Dir = directory
		return binary
	}
	for _, arguments := range []string{"init shop", "issue service orders --host 127.0.0.1", "issue service other"} {
		check(t, command("cert "+arguments).Run())
	}
	databaseURL, drop := createDatabase(urls[synod.Postgres])
	defer drop()
	agent := command("agent --name=a --listen=127.0.0.1:0 --tls-dir=certs/service/orders --database=" + databaseURL)
	output, err := agent.StdoutPipe()
	check(t, err)
	check(t, agent.Start())
	defer agent.Wait()
	defer agent.Process.Kill()
	var address string
	_, err = fmt.Fscanf(output, "listening %s", &address)
	check(t, err)

	for identity, message := range map[string]string{"orders": "has no coordinator", "other": "check SYNOD_AGENT"} {
		files := filepath.Join(directory, "certs/service", identity)
		certificate, err := tls.LoadX509KeyPair(files+"/tls.crt", files+"/tls.key")
		check(t, err)
		ca, err := os.ReadFile(files + "/ca.crt")
		check(t, err)
		settings := &tls.Config{Certificates: []tls.Certificate{certificate}, RootCAs: x509.NewCertPool()}
		settings.RootCAs.AppendCertsFromPEM(ca)
		expectFailure(t, synod.Config{Agent: address, TLS: settings}, message)
		t.Setenv("SYNOD_TLS_DIR", files)
		expectFailure(t, synod.Config{Agent: address}, message)
	}
}

func expectFailure(t *testing.T, config synod.Config, message string) {
	t.Helper()
	client := synod.New(config)
	defer client.Close()
	options := synod.Options{Timeout: 100 * time.Millisecond}
	_, err := client.TransactWith(context.Background(), options, func(context.Context) error { return nil })
	if err == nil || !strings.Contains(err.Error(), message) {
		t.Errorf("got %v; want an error with %q", err, message)
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
