package synod

import (
	"context"
	"fmt"
	"time"
)

// The scripts in a scope's opening reply contain relative timeouts, so they must start within this time.
const offerLifetime = time.Second

// Scripts is what a [Branch] needs to begin, and to undo that. "Scripts" in participant/sdk/protocol.md specifies the fields.
type Scripts struct {
	Begin, Rollback []string
	Compound        bool
}

// branchScripts is the agent's whole description of a branch.
type branchScripts struct {
	Scripts
	Database string
	Engine   Engine
	End      []string
	Receipt  string
}

// branchReport tells the agent of a branch whose scripts the scope has taken.
type branchReport struct {
	StartUS int64  `json:"start_us"`
	Receipt string `json:"receipt,omitempty"`
}

// takeScripts gives the enlistment its scripts. The caller holds the scope's enlisting lock.
func (e *enlistment) takeScripts(ctx context.Context) error {
	s := e.scope
	database := e.pool.Database
	if database == "" && len(s.offers) == 1 {
		for only := range s.offers {
			database = only
		}
	}
	if s.reports[database] != nil {
		return misuse(fmt.Sprintf("this scope has enlisted another connection to the database `%s`; "+
			"use that one, or name the other database", database))
	}

	if offer := s.offers[database]; offer != nil && time.Since(s.openedAt) < offerLifetime {
		e.scripts = *offer
	} else if err := e.requestScripts(ctx); err != nil {
		return err
	}
	e.report.StartUS = time.Since(s.openedAt).Microseconds()
	s.reports[database] = &e.report
	if e.scripts.Engine != e.pool.Engine {
		return misuse(fmt.Sprintf("the pool is for %s, but the agent's database is %s; "+
			"check the database name with which the pool is registered", e.pool.Engine, e.scripts.Engine))
	}
	return nil
}

func (e *enlistment) requestScripts(ctx context.Context) error {
	r, err := e.scope.request(ctx, withDatabase(e.pool.Database, request{"op": "branch"}))
	if err == nil {
		e.scripts = r.branchScripts
	}
	return err
}
