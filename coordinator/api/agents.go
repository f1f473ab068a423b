package api

import (
	"maps"
	"math"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// This file turns the reports of agents into problems. An agent that is in trouble reports to every replica every few
// seconds, and a healthy one not at all. The reports are not replicated.

// agentReportTTL is how long a report counts unless the agent renews it.
const agentReportTTL = 30 * time.Second

// bodyAgentReport is the body of PUT /instances/{id}/agent.
var bodyAgentReport = rest.Schema{
	{Name: "backlog_seconds", Kind: rest.KindInt, Max: math.MaxInt32,
		Doc: "Age of the oldest undelivered cache event, if delivery is late."},
	{Name: "rejects_events", Kind: rest.KindBool, Doc: "Whether the agent has recently dropped events."},
	{Name: "scan_error", Kind: rest.KindString, MaxBytes: 1 << 10, Doc: "Why the server's disk cannot be scanned."},
}

func (s *Server) agentReportRoute() replica.Route {
	return replica.Route{
		Method: "PUT", Path: pathInstance + "/agent", Fleet: true, Fields: s.handleAgentReport, Body: bodyAgentReport,
		Response: "Heartbeat", Errors: []int{400, 404, 422},
		Summary: "Tell this replica about the problems of an MP server's agent, for 30 seconds",
	}
}

type agentReport struct {
	backlog       time.Duration
	rejectsEvents bool
	scanError     string
	receivedAt    time.Time
}

// agentReports holds the latest report for each registration, so a restart of the server discards it.
type agentReports struct {
	mu      sync.Mutex
	byLease map[uint64]agentReport
}

func (a *agentReports) put(lease uint64, report agentReport) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.byLease == nil || len(a.byLease) >= maxTrackedServers {
		a.byLease = map[uint64]agentReport{}
	}
	a.byLease[lease] = report
}

// current drops the expired reports, and returns a copy of the others.
func (a *agentReports) current(now time.Time) map[uint64]agentReport {
	a.mu.Lock()
	defer a.mu.Unlock()
	maps.DeleteFunc(a.byLease, func(_ uint64, r agentReport) bool { return now.Sub(r.receivedAt) > agentReportTTL })
	return maps.Clone(a.byLease)
}

// handleAgentReport handles PUT /instances/{id}/agent.
func (s *Server) handleAgentReport(w http.ResponseWriter, r *http.Request, body rest.Values) error {
	id := mux.Vars(r)["instance_id"]
	server, known := s.opts.Directory.Server(id)
	if !known {
		return rest.Problemf(codeUnknownServer, "no such MP server: %.80q", id)
	}
	s.agents.put(server.RegistrationID, agentReport{
		backlog: time.Duration(body["backlog_seconds"].Int()) * time.Second, scanError: body["scan_error"].Str,
		rejectsEvents: body["rejects_events"].Boolean, receivedAt: s.opts.Now(),
	})
	return s.WriteJSON(w, http.StatusOK, map[string]string{"instance_id": id})
}

// addAgentProblems adds the problems that agents have reported.
func (s *Server) addAgentProblems(registered []directory.Server, problems *replica.Problems) {
	reports := s.agents.current(s.opts.Now())
	for _, server := range registered {
		report := reports[server.RegistrationID]
		add := func(f problem.Finding) { problems.AddFinding(f.Of(problem.Server, server.ID)) }
		switch {
		case report.rejectsEvents:
			add(problem.AgentRejectsEvents.New("its agent has dropped cache events that it could not queue or deliver"))
		case report.backlog > 0:
			add(problem.AgentBacklog.Newf("cache events have waited at its agent for %s, so its index is out of date",
				replica.Ago(report.backlog)))
		}
		if report.scanError != "" && s.expectsScans(server.ID) {
			add(problem.ScanFails.New("its agent cannot scan the disk: " + report.scanError))
		}
	}
}

// expectsScans reports whether a server has a disk that its agent should be able to find. An agent that cannot read the
// server's status does not know whether there is one, and a closed port is a problem of its own.
func (s *Server) expectsScans(id string) bool {
	if s.opts.Probe != nil && s.opts.Probe(id).PortError != "" {
		return false
	}
	isScannable := func(backend string) bool { return l2type.Of(backend).Scannable }
	return slices.ContainsFunc(s.opts.Directory.Adapters(id), isScannable)
}
