// Package synodtest runs a real cluster and agent for an application's tests.
package synodtest

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"synod"
)

// Start runs an agent with [Run] until the test ends, and returns a client for it.
func Start(t testing.TB, databases ...string) *synod.Client {
	t.Helper()
	agent, stop, err := Run(t.Output(), databases...)
	if err != nil {
		t.Fatal(err)
	}
	client := synod.New(synod.Config{Agent: agent})
	t.Cleanup(func() { client.Close(); stop() })
	return client
}

// Run runs `synod dev` on free ports, for example in TestMain, and returns the address of its agent. Each database is a URL,
// or NAME=URL. The binary is SYNOD_BINARY, or synod in the path. stop finishes all branches, and stops the cluster.
func Run(log io.Writer, databases ...string) (agent string, stop func(), err error) {
	dev := exec.Command(cmp.Or(os.Getenv("SYNOD_BINARY"), "synod"), "dev", "--ports=0,0,0", "--listen=127.0.0.1:0")
	for _, database := range databases {
		dev.Args = append(dev.Args, "--database="+database)
	}
	dev.Stderr = log
	output, err := dev.StdoutPipe()
	if err == nil {
		err = dev.Start()
	}
	if err != nil {
		return "", nil, fmt.Errorf("cannot run `synod dev`; set SYNOD_BINARY: %w", err)
	}
	stop = func() {
		dev.Process.Signal(syscall.SIGTERM)
		io.Copy(io.Discard, output)
		dev.Wait()
	}
	for lines := bufio.NewScanner(output); lines.Scan(); {
		if agent, ok := strings.CutPrefix(lines.Text(), "export SYNOD_AGENT="); ok {
			return agent, stop, nil
		}
	}
	stop()
	return "", nil, errors.New("`synod dev` exited; its error is in the log")
}
