package replica

import (
	"context"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// This file has the problems of GET /admin/status?problems=detailed, with which the web UI marks each affected row.

// detailedProblem is a problem together with everything that has it.
type detailedProblem struct {
	problem.Problem
	Kind     string    `json:"kind,omitempty"` // type of the subjects, such as "MP server"
	Subjects []subject `json:"subjects,omitempty"`
	// SubjectDetail is the default for subject.Detail. Repeating it for a large fleet would take a megabyte.
	SubjectDetail string `json:"subject_detail,omitempty"`
}

// subject is an instance, a tenant or a pool that has a problem.
type subject struct {
	Name   string `json:"name"`
	Detail string `json:"detail,omitempty"`
	// Advice is set only if it differs from the problem's advice, because it contains the name.
	Advice string `json:"advice,omitempty"`
}

// detailed returns the problems with their subjects, in the order in which they were added.
func (p *Problems) detailed() []detailedProblem {
	groups := p.groups()
	all := make([]detailedProblem, len(groups))
	for i, group := range groups {
		all[i] = detailedProblem{Problem: group.merged(), Kind: group.kind}
		for k, name := range group.names {
			all[i].SubjectDetail = group.Detail
			s := subject{Name: name}
			if group.details[k] != group.Detail {
				s.Detail = group.details[k]
			}
			if advice := strings.ReplaceAll(group.Advice, "NAME", name); advice != all[i].Advice {
				s.Advice = advice
			}
			all[i].Subjects = append(all[i].Subjects, s)
		}
	}
	return all
}

// reportProblems returns the problems of this replica, for another one.
func (s *Server) reportProblems(ctx context.Context, _ struct{}) []detailedProblem {
	st, problems := s.statusAndProblems(ctx)
	isForeign := func(p detailedProblem) bool { return p.Node == "" || p.Node != st.NodeID }
	return slices.DeleteFunc(problems.detailed(), isForeign)
}

// clusterProblems returns this replica's problems and those that only other replicas observe, urgent ones first.
func (s *Server) clusterProblems(ctx context.Context, own *Problems, nodes []cluster.NodeStatus) []detailedProblem {
	return mergeProblems(own.detailed(),
		collectReports[[]detailedProblem](ctx, s.opts.Node, nodes, problemsReportPath, struct{}{}))
}

// listedProblems is the set of problems that a response already has.
type listedProblems map[listedProblem]bool

// listedProblem identifies a problem by its subject's name or, if it has no subject, by its detail.
type listedProblem struct{ code, kind, nameOrDetail string }

// add adds p to the set, and removes from p the subjects that were already there. It reports whether p was new, in
// whole or in part.
func (l listedProblems) add(p *detailedProblem) bool {
	if len(p.Subjects) == 0 {
		return l.addOne(listedProblem{code: p.Code, nameOrDetail: p.Detail})
	}
	p.Subjects = slices.DeleteFunc(slices.Clone(p.Subjects), func(s subject) bool {
		return !l.addOne(listedProblem{code: p.Code, kind: p.Kind, nameOrDetail: s.Name})
	})
	return len(p.Subjects) > 0
}

func (l listedProblems) addOne(p listedProblem) (isNew bool) {
	isNew = !l[p]
	l[p] = true
	return isNew
}

// mergeProblems adds the problems of other replicas to all, except for the subjects that are already listed.
func mergeProblems(all []detailedProblem, reports []*peerReport[[]detailedProblem]) []detailedProblem {
	// The problem of a replica is identified by its code and node, because its detail may contain a duration that
	// differs between observers.
	type replicaProblem struct{ code, node string }
	observedHere := map[replicaProblem]bool{}
	listed := listedProblems{}
	for _, p := range all {
		listed.add(&p)
		if p.Node != "" {
			observedHere[replicaProblem{p.Code, p.Node}] = true
		}
	}
	for _, report := range reports {
		for _, p := range report.body {
			if !observedHere[replicaProblem{p.Code, p.Node}] && listed.add(&p) {
				p.Detail += " (reported by replica " + displayName(report.from) + ")"
				all = append(all, p)
			}
		}
	}
	slices.SortStableFunc(all, func(a, b detailedProblem) int { return urgentFirst(a.Problem, b.Problem) })
	return all
}
