package replica

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// This file lets every replica report the problems of the fleet that only the leader can observe. Followers fetch them
// in the background, so that a status request never waits for the leader.

const (
	leaderProblemsPath = peerPrefix + "/reports/leader-problems"
	// leaderProblemsLifetime is how long a follower keeps the leader's findings if it cannot renew them.
	leaderProblemsLifetime = 5 * clusterCheckInterval
	// maxLeaderProblems keeps the leader's response small. It applies to each check, so that none crowds out another.
	maxLeaderProblems = 1000
)

// AddLeaderCheck adds a source of problems that only the leader can observe, and that all replicas report. check must
// not block, and must find nothing on a follower. Call AddLeaderCheck before any server starts serving.
func (s *Server) AddLeaderCheck(check func() []problem.Finding) {
	s.opts.Planes.leaderChecks = append(s.opts.Planes.leaderChecks, check)
}

// LeaderFinds reports whether the leader checks find a type of problem, even if it is too recent to be reported.
func (s *Server) LeaderFinds(t *problem.Type) bool {
	return slices.ContainsFunc(s.leaderProblems(), func(f problem.Finding) bool { return f.Code == t.Code })
}

// reportLeaderProblems returns the findings of this replica's leader checks, for a follower.
func (s *Server) reportLeaderProblems(context.Context, struct{}) (findings []problem.Finding) {
	for _, check := range s.opts.Planes.leaderChecks {
		found := check()
		findings = append(findings, found[:min(len(found), maxLeaderProblems)]...)
	}
	return findings
}

// fetchLeaderProblems renews a follower's copy of the leader's findings.
func (s *Server) fetchLeaderProblems(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, leaderrpc.Timeout)
	defer cancel()
	response, err := s.opts.Node.CallLeader(ctx, leaderProblemsPath, []byte("{}"))
	fetched := &fleetCheck{at: time.Now()}
	if err == nil {
		err = json.Unmarshal(response, &fetched.findings)
	}
	if err == nil || errors.Is(err, cluster.ErrIsLeader) {
		s.opts.Planes.watch.ofLeader.Store(fetched)
	}
}

// leaderProblems returns the findings of the leader checks, on any replica.
func (s *Server) leaderProblems() []problem.Finding {
	var own []problem.Finding
	for _, check := range s.opts.Planes.leaderChecks {
		own = append(own, check()...)
	}
	if len(own) > 0 {
		return own
	}
	fetched := s.opts.Planes.watch.ofLeader.Load()
	if fetched != nil && time.Since(fetched.at) < leaderProblemsLifetime {
		return fetched.findings
	}
	return nil
}

// addLeaderProblems adds the findings of the leader checks. Each replaces this replica's finding with the same code and
// subject, which may be only a notice.
func (s *Server) addLeaderProblems(problems *Problems) {
	type key struct{ code, kind, name string }
	ofLeader := s.leaderProblems()
	found := map[key]bool{}
	for _, f := range ofLeader {
		found[key{f.Code, f.Kind, f.Name}] = true
	}
	own := slices.DeleteFunc(problems.findings,
		func(f problem.Finding) bool { return found[key{f.Code, f.Kind, f.Name}] })
	problems.findings = append(own, ofLeader...)
}
