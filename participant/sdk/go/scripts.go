package synod

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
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

	// Whether the application has started a statement on it.
	hasStatements atomic.Bool
}

// IndependentBy declares that the context's route or initiator touches only the data of this key, such as an item's id.
// Branches of one transaction can share a database only if all have keys, and these differ. Synod cannot check that
// different keys touch different data.
//
// Call it once, before enlisting a pool. An error aborts the scope.
func IndependentBy(ctx context.Context, key string) error {
	s, err := transactionOf(ctx)
	if err != nil {
		return err
	}
	s.requesting.Lock()
	defer s.requesting.Unlock()
	if len(s.reports) > 0 {
		return s.fail(misuse("IndependentBy was called after the scope had used a database; call it before Enlist"))
	}
	r, err := s.requestLocked(s.ctx, request{"op": "independent", "key": key})
	s.rejected = r.Rejected
	return s.fail(err)
}

// sendCall sends `call` with the branches that precede it. Each later branch must ask the agent.
func (s *scope) sendCall(method, target string) (reply, error) {
	s.requesting.Lock()
	defer s.requesting.Unlock()
	s.hasCalled = true
	branches := map[string]*branchReport{}
	for database, report := range s.reports {
		branches[database] = &branchReport{StartUS: report.StartUS}
	}
	// The call's own context must not interrupt the agent, or the call could not be discarded.
	return s.requestLocked(s.ctx, request{"op": "call", "method": method, "target": target, "branches": branches})
}

// sendLock sends `lock` with the branches that precede it, which may have a snapshot.
func (s *scope) sendLock(ctx context.Context, name string) (reply, error) {
	s.enlisting.Lock()
	defer s.enlisting.Unlock()
	s.requesting.Lock()
	defer s.requesting.Unlock()
	branches := map[string]any{}
	for database, report := range s.reports {
		branches[database] = map[string]any{"start_us": report.StartUS, "has_statements": report.hasStatements.Load()}
	}
	return s.requestLocked(ctx, request{"op": "lock", "name": name, "branches": branches})
}

// noteStatement records that the application starts a statement, which may take a snapshot. The first one waits for a lock
// that the scope has requested.
func (e *enlistment) noteStatement() {
	if !e.report.hasStatements.Load() {
		e.scope.requesting.Lock()
		defer e.scope.requesting.Unlock()
		e.report.hasStatements.Store(true)
	}
}

// database returns the agent's name for the pool's database, or "" if that is unknown.
func (e *enlistment) database() string {
	if e.pool.Database == "" && len(e.scope.offers) == 1 {
		for only := range e.scope.offers {
			return only
		}
	}
	return e.pool.Database
}

// isRejected reports whether the agent is known to reject this branch.
func (e *enlistment) isRejected() bool {
	e.scope.requesting.Lock()
	defer e.scope.requesting.Unlock()
	return slices.Contains(e.scope.rejected, e.database())
}

// takeScripts gives the enlistment its scripts, unless it has them. The caller holds the scope's enlisting lock.
func (e *enlistment) takeScripts(ctx context.Context) error {
	if e.scripts.Begin != nil {
		return nil
	}
	s := e.scope
	// A concurrent call must either report this branch, or expire its offer.
	s.requesting.Lock()
	defer s.requesting.Unlock()
	database := e.database()
	if s.reports[database] != nil {
		return misuse(fmt.Sprintf("this scope has enlisted another connection to the database `%s`; "+
			"use that one, or name the other database", database))
	}

	haveOffersExpired := s.hasCalled || time.Since(s.openedAt) >= offerLifetime
	if offer := s.offers[database]; offer != nil && !haveOffersExpired && !slices.Contains(s.rejected, database) {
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
	req := withDatabase(e.pool.Database, request{"op": "branch"})
	// Anything but the agent must be told the engine.
	if _, isLazy := e.scope.channel.(*lazyChannel); isLazy || e.scope.standInConn() != nil {
		req["engine"] = e.pool.Engine
	}
	r, err := e.scope.requestLocked(ctx, req)
	if err == nil {
		e.scripts = r.branchScripts
	}
	return err
}
