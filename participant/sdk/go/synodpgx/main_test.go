package synodpgx_test

import (
	"log"
	"os"
	"testing"

	"synod.example/synod/synodtest"
)

func TestMain(m *testing.M) {
	// The core module's tests share their `synod dev`.
	if os.Getenv("SYNOD_TEST_ENDPOINTS") == "" {
		dev, err := synodtest.Run(os.Stderr)
		if err != nil {
			log.Fatal(err)
		}
		defer dev.Stop()
		os.Setenv("SYNOD_AGENT", dev.Agent)
		os.Setenv("DATABASE_URL", dev.DatabaseURL)
	}
	m.Run()
}
