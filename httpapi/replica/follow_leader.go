package replica

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/registry"
)

// A follower with a slow disk would learn the outcome of a command seconds after the leader. While it lags, it asks the
// leader for the record instead.

const (
	outcomeReportPath = peerPrefix + "/reports/outcome"

	// maxFollowLag is the staleness beyond which a follower asks the leader.
	maxFollowLag = 400 * time.Millisecond
	// maxOutcomeRequests limits a plane's concurrent requests for records. Thousands of commands may be waiting.
	maxOutcomeRequests = 4
)

// outcomeReport is the leader's response. It is empty until the operation has finished.
type outcomeReport struct {
	Operation *registry.Event
	Index     uint64 // covers the operation's last entry
}

// reportOutcome returns the record of a finished operation to another replica.
func (s *Server) reportOutcome(ctx context.Context, id string) outcomeReport {
	operation, known := s.opts.State.Registry().Event(id)
	if !known || !operation.State.Final() {
		return outcomeReport{}
	}
	fresh, err := s.opts.Node.Read(ctx, cluster.Read{Consistency: cluster.Linearizable})
	if err != nil {
		return outcomeReport{}
	}
	return outcomeReport{Operation: &operation, Index: fresh.Index}
}

// lagsBehindLeader reports whether this replica is a follower whose state is older than maxFollowLag.
func (s *Server) lagsBehindLeader(ctx context.Context) bool {
	if s.opts.Node.IsLeader() {
		return false
	}
	fresh, err := s.opts.Node.Read(ctx, cluster.Read{})
	return err != nil || fresh.Staleness > maxFollowLag
}

// askForOutcome asks the leader whether an operation has finished. After any failure the report is empty, and the
// caller keeps following its own record.
func (s *Server) askForOutcome(ctx context.Context, id string) (report outcomeReport) {
	select {
	case s.outcomeRequests <- struct{}{}:
		defer func() { <-s.outcomeRequests }()
	default:
		return report
	}
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	body, _ := json.Marshal(id) // A string is always valid.
	const target = "http://leader" + outcomeReportPath
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		return report
	}
	resp, err := s.opts.Node.LeaderTransport().RoundTrip(req)
	if err != nil {
		return report
	}
	defer resp.Body.Close()
	err = json.NewDecoder(io.LimitReader(resp.Body, maxForwardedResponseBytes)).Decode(&report)
	if err != nil || resp.StatusCode != http.StatusOK {
		return outcomeReport{}
	}
	return report
}
