package replica

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// unreachedCodes are the problems of an engine, a server or a replica that cannot connect to this replica.
var unreachedCodes = []string{
	problem.Forming.Code, problem.WorkerSuspect.Code, problem.WorkerExpired.Code, problem.EventsMissing.Code,
	problem.Unrepaired.Code, problem.Silent.Code,
}

// DefaultHostAdvice returns the sentence that explains Status.DefaultHost.
func DefaultHostAdvice(host string) string {
	return "Without authentication, this replica listens only on " + host + "; to accept connections to its other " +
		"addresses, set --host"
}

// DefaultHost returns Planes.DefaultHost.
func (s *Server) DefaultHost() string { return s.opts.Planes.DefaultHost }

// addHostAdvice extends the advice for the findings that the default listen address can cause.
func (p *Planes) addHostAdvice(findings []problem.Finding) {
	for i, f := range findings {
		if p.DefaultHost != "" && slices.Contains(unreachedCodes, f.Code) {
			findings[i].Advice += ". " + DefaultHostAdvice(p.DefaultHost)
		}
	}
}
