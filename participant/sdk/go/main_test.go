package synod_test

import (
	"log"
	"os"
	"testing"

	"synod/synodtest"
)

func TestMain(m *testing.M) {
	agent, stop, err := synodtest.Run(os.Stderr, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal("the examples need an empty PostgreSQL database in DATABASE_URL: ", err)
	}
	defer stop()
	os.Setenv("SYNOD_AGENT", agent)
	m.Run()
}
