package replica

import (
	"context"
	"math"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/history"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// maxHistoryAfter is the largest value of the "after" parameter, in Unix milliseconds.
const maxHistoryAfter = math.MaxInt32 * 1000

// activityHistory is this replica's activity in the last hour, for the charts of the web UI.
type activityHistory struct {
	history.Recorder
	readCounters func() history.Counters // returns the counters to sample; nil until HistoryRoute is called
}

// HistoryRoute returns the route of the history, which Serve samples while it runs. count returns the plane's counters.
// The server fills in the token counts from its HitCounters, and the leader.
func (s *Server) HistoryRoute(count func() history.Counters) Route {
	s.history.readCounters = func() history.Counters {
		f := count()
		f.PromptTokens, f.FoundTokens = s.hits.totals()
		status := s.opts.Node.Status()
		f.Leader = history.Mark{Kind: history.MarkLeader, Subject: status.Leader.NodeID, Term: status.Term,
			Time: time.Now().UnixMilli() - status.LeaderKnownMs}
		return f
	}
	return Route{Method: "GET", Path: "/admin/history", Handle: s.handleHistory,
		Summary: "Get the rates, p99 latencies and L2 usage for the last hour",
		Params:  []string{"after", "scope"}, Response: "History", Errors: []int{422}}
}

// The values of the scope parameter.
const (
	scopeReplica = "replica"
	scopeCluster = "cluster"
)

// handleHistory handles GET /admin/history, which returns one array per time series.
func (s *Server) handleHistory(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	after := time.UnixMilli(q.Within("after", 0, 0, maxHistoryAfter))
	scope := q.Choice("scope", []string{scopeReplica, scopeCluster})
	if err := q.Err(); err != nil {
		return err
	}
	if scope == scopeCluster {
		return s.WriteJSON(w, http.StatusOK, s.clusterHistory(r.Context(), after))
	}
	return s.WriteJSON(w, http.StatusOK, s.history.Series(after))
}

// historyRequest asks another replica for the history of one plane. Both times are by the sender's clock, in Unix
// milliseconds, and so are those of the response.
type historyRequest struct {
	Plane Plane `json:"plane"`
	After int64 `json:"after_ms"`
	Now   int64 `json:"now_ms"`
}

// clusterHistory returns the combined history of all replicas that respond.
func (s *Server) clusterHistory(ctx context.Context, after time.Time) history.Series {
	now := time.Now()
	since := after.Add(-history.Lookback)
	all := []history.Series{s.history.Series(since)}
	request := historyRequest{Plane: s.plane, After: since.UnixMilli(), Now: now.UnixMilli()}
	nodes := s.opts.Node.Status().Nodes
	for _, report := range collectReports[history.Series](ctx, s.opts.Node, nodes, historyReportPath, request) {
		all = append(all, report.body)
	}
	return history.Merge(all, after, now)
}

// reportHistory responds to a historyRequest, which may be for the other plane of this process.
func (s *Server) reportHistory(_ context.Context, request historyRequest) history.Series {
	clockOffset := time.Since(time.UnixMilli(request.Now))
	series := history.SeriesOf(nil)
	for _, p := range s.opts.Planes.reporters {
		if p.plane == request.Plane {
			series = p.history.Series(time.UnixMilli(request.After).Add(clockOffset))
		}
	}
	series.Shift(-clockOffset)
	return series
}
