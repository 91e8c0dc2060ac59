package synod_test

// `go test ./...` stops at a nested module, and this module must not depend on any driver. So TestMain builds the tests of
// the nested modules, and runs them with its own flags and the same `synod dev`.

import (
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"testing"

	"synod.example/synod/synodtest"
)

func TestMain(m *testing.M) {
	flag.Parse()
	// Without this log, Go does not cache the result. It would not notice a change in a nested module or in the agent.
	flag.Set("test.testlogfile", "")
	if err := runAllModules(m); err != nil {
		log.Fatal(err)
	}
}

func runAllModules(m *testing.M) error {
	dev, err := synodtest.Run(os.Stderr)
	if err != nil {
		return err
	}
	defer dev.Stop()
	os.Setenv("SYNOD_AGENT", dev.Agent)
	os.Setenv("DATABASE_URL", dev.DatabaseURL)
	// This also tells the nested modules that `synod dev` is running.
	os.Setenv("SYNOD_TEST_ENDPOINTS", dev.Endpoints)

	if m.Run() != 0 {
		err = errors.New("the tests of the core module failed")
	}
	manifests, _ := filepath.Glob("*/go.mod")
	for _, manifest := range manifests {
		module := filepath.Dir(manifest)
		if files, _ := filepath.Glob(filepath.Join(module, "*_test.go")); len(files) > 0 {
			err = errors.Join(err, runModule(module))
		}
	}
	return err
}

// runModule generates a module's code, and runs the tests in its top directory.
func runModule(module string) error {
	directory, err := os.MkdirTemp("", "synod-tests")
	if err != nil {
		return err
	}
	defer os.RemoveAll(directory)
	binary := filepath.Join(directory, module+".test")
	for _, arguments := range [][]string{
		{"go", "generate", "./..."},
		{"go", "test", "-c", "-vet=off", fmt.Sprint("-race=", hasRaceDetector()), "-o", binary},
		append([]string{binary}, sharedFlags()...),
	} {
		command := exec.Command(arguments[0], arguments[1:]...)
		command.Dir, command.Stdout, command.Stderr = module, os.Stdout, os.Stderr
		if err := command.Run(); err != nil {
			return fmt.Errorf("`%s` failed in the module %s: %w", command, module, err)
		}
	}
	return nil
}

func hasRaceDetector() bool {
	build, ok := debug.ReadBuildInfo()
	return ok && slices.Contains(build.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
}

// sharedFlags returns the flags that select tests and control their output. Profiles and coverage are for this module only.
func sharedFlags() (flags []string) {
	for _, name := range strings.Fields("count failfast list run shuffle skip timeout v") {
		flags = append(flags, fmt.Sprintf("-test.%s=%s", name, flag.Lookup("test."+name).Value))
	}
	return flags
}
