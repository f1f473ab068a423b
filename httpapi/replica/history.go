package replica

import (
	"math"
	"net/http"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/internal/history"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// maxHistoryAfter is the largest value of the "after" parameter, in Unix milliseconds.
const maxHistoryAfter = math.MaxInt32 * 1000

// HistoryCounters are the cumulative counters from which the history is sampled.
type HistoryCounters = history.Counters

// activityHistory is this replica's activity in the last hour, for the charts of the web UI.
type activityHistory struct {
	history.Recorder
	readCounters func() HistoryCounters // returns the counters to sample; nil until HistoryRoute is called
}

// HistoryRoute returns the route of the history, which Serve samples while it runs. count returns the plane's counters.
// The server fills in the token counts from its HitCounters.
func (s *Server) HistoryRoute(count func() HistoryCounters) Route {
	s.history.readCounters = func() HistoryCounters {
		f := count()
		f.PromptTokens, f.FoundTokens = s.hits.totals()
		return f
	}
	return Route{Method: "GET", Path: "/admin/history", Handle: s.handleHistory,
		Summary: "Get this replica's event rate, lookup rate, hit rates and p99 latencies for the last hour",
		Params:  []string{"after"}, Answer: "History", Errors: []int{422}}
}

// chartValue is a value in the activity history. Its JSON form has four significant digits, or is null for NaN.
type chartValue float64

// MarshalJSON is part of json.Marshaler.
func (f chartValue) MarshalJSON() ([]byte, error) {
	if math.IsNaN(float64(f)) {
		return []byte("null"), nil
	}
	return strconv.AppendFloat(nil, float64(f), 'g', 4, 64), nil
}

// handleHistory handles GET /admin/history, which returns one array per time series.
func (s *Server) handleHistory(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	after := q.Within("after", 0, 0, maxHistoryAfter)
	if err := q.Err(); err != nil {
		return err
	}
	response := struct {
		Time       []int64      `json:"time_ms"`
		Events     []chartValue `json:"events_per_second"`
		Lookups    []chartValue `json:"lookups_per_second"`
		Lookup     []chartValue `json:"lookup_ms"`
		Commit     []chartValue `json:"commit_ms"`
		Tokens     []chartValue `json:"lookup_tokens_per_second"`
		Found      []chartValue `json:"found_tokens_per_second"`
		Served     []chartValue `json:"served_hit_rate"`
		ServedL1   []chartValue `json:"served_l1_hit_rate"`
		Recomputed []chartValue `json:"recomputed_share"`
	}{
		// Empty series are encoded as [], not null.
		Time:       []int64{},
		Events:     []chartValue{},
		Lookups:    []chartValue{},
		Lookup:     []chartValue{},
		Commit:     []chartValue{},
		Tokens:     []chartValue{},
		Found:      []chartValue{},
		Served:     []chartValue{},
		ServedL1:   []chartValue{},
		Recomputed: []chartValue{},
	}
	for _, p := range s.history.Since(time.UnixMilli(after)) {
		response.Time = append(response.Time, p.At.UnixMilli())
		response.Events = append(response.Events, chartValue(p.Events))
		response.Lookups = append(response.Lookups, chartValue(p.Lookups))
		response.Lookup = append(response.Lookup, chartValue(p.LookupMs))
		response.Commit = append(response.Commit, chartValue(p.CommitMs))
		response.Tokens = append(response.Tokens, chartValue(p.PromptTokens))
		response.Found = append(response.Found, chartValue(p.FoundTokens))
		response.Served = append(response.Served, chartValue(p.Served))
		response.ServedL1 = append(response.ServedL1, chartValue(p.ServedL1))
		response.Recomputed = append(response.Recomputed, chartValue(p.Recomputed))
	}
	return s.WriteJSON(w, http.StatusOK, response)
}
