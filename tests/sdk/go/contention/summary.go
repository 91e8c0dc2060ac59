package main

import (
	"strings"
	"time"
)

// summary is the output of a run. `RunSummary` in tests/benchmarks/src/contention/deployment.rs describes its fields.
type summary struct {
	Seconds          float64 `json:"seconds"`
	MeasuredCommits  int     `json:"measured_commits"`
	TimelyCommits    int     `json:"timely_commits"`
	Commits          int     `json:"commits"`
	Failures         int     `json:"failures"`
	AbortedAttempts  int     `json:"aborted_attempts"`
	Victims          int     `json:"victims"`
	Refusals         int     `json:"refusals"`
	CommittedChanges int     `json:"committed_changes"`
	InDoubtChanges   int     `json:"in_doubt_changes"`
	MeanSeconds      float64 `json:"mean_seconds"`
	SlowestSeconds   float64 `json:"slowest_seconds"`
	DelaySeconds     float64 `json:"delay_seconds"`
	LastFailure      string  `json:"last_failure,omitempty"`
	LastOtherError   string  `json:"last_other_error,omitempty"`
}

type interval struct{ start, end time.Time }

func (i interval) contains(t time.Time) bool { return !t.Before(i.start) && t.Before(i.end) }

func (s *summary) count(requests []*request, measured interval) {
	s.Seconds = measured.end.Sub(measured.start).Seconds()
	for _, r := range requests {
		s.SlowestSeconds = max(s.SlowestSeconds, r.latency().Seconds())
		s.MeanSeconds += r.latency().Seconds() / float64(len(requests))
		s.AbortedAttempts += max(r.AttemptCount-1, 0)
		messages := r.Errors
		switch r.Outcome {
		case committed:
			s.Commits++
			s.CommittedChanges += r.changeCount
			if measured.contains(r.endedAt) {
				s.MeasuredCommits++
				if r.latency() <= normalLatency {
					s.TimelyCommits++
				}
			}
		case inDoubt:
			s.InDoubtChanges += r.changeCount
			fallthrough
		case failed:
			s.Failures++
			s.AbortedAttempts++
			s.LastFailure = messages[len(messages)-1]
		case cancelled:
			messages = messages[:len(messages)-1]
		}
		for _, message := range messages {
			s.countError(message)
		}
	}
}

func (s *summary) countError(message string) {
	switch {
	case strings.Contains(message, "overloaded"):
		s.Refusals++
	case strings.Contains(message, "deadlock"):
		s.Victims++
	default:
		s.LastOtherError = message
	}
}
