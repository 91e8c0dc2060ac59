package synod_test

import (
	"log"
	"os"
	"testing"

	"synod.example/synod/synodtest"
)

func TestMain(m *testing.M) {
	dev, err := synodtest.Run(os.Stderr)
	if err != nil {
		log.Fatal(err)
	}
	defer dev.Stop()
	os.Setenv("SYNOD_AGENT", dev.Agent)
	m.Run()
}
