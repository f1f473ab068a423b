package replica

import (
	"context"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/cluster"
)

// This file has the problems of GET /admin/status?problems=detailed, with which the web UI marks each affected row.

// detailedProblem is a problem together with everything that has it.
type detailedProblem struct {
	Problem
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

// mergeProblems adds the problems of other replicas to all, except for the subjects that are already listed.
func mergeProblems(all []detailedProblem, reports []*peerReport[[]detailedProblem]) []detailedProblem {
	type key struct{ code, kind, nameOrDetail string }
	listed := map[key]bool{}
	isListed := func(k key) bool {
		was := listed[k]
		listed[k] = true
		return was
	}
	// isNew records a problem, and removes the subjects that were recorded before.
	isNew := func(p *detailedProblem) bool {
		if len(p.Subjects) == 0 {
			return !isListed(key{p.Code, "", p.Detail})
		}
		p.Subjects = slices.DeleteFunc(slices.Clone(p.Subjects),
			func(s subject) bool { return isListed(key{p.Code, p.Kind, s.Name}) })
		return len(p.Subjects) > 0
	}
	observed := map[[2]string]bool{} // Two replicas describe a third one's problem with different times.
	for _, p := range all {
		isNew(&p)
		observed[[2]string{p.Code, p.Node}] = p.Node != ""
	}
	for _, report := range reports {
		for _, p := range report.body {
			if !observed[[2]string{p.Code, p.Node}] && isNew(&p) {
				p.Detail += " (reported by replica " + displayName(report.from) + ")"
				all = append(all, p)
			}
		}
	}
	slices.SortStableFunc(all, func(a, b detailedProblem) int { return urgentFirst(a.Problem, b.Problem) })
	return all
}
