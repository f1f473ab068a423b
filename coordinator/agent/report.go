package agent

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// reportInterval is how often the agent renews a report. The replicas keep one for 30 s.
	reportInterval = 5 * time.Second
	// lateAfter is the age of the oldest queued event from which delivery counts as late. It exceeds a failover.
	lateAfter = 30 * time.Second
	// rejectionWindow is how long rejected events are reported.
	rejectionWindow = time.Minute
	// maxErrorRunes keeps a report within the replicas' limit of 1 KiB.
	maxErrorRunes = 250
)

// report is the body of PUT /instances/{id}/agent. The zero value means that all is well.
type report struct {
	BacklogSeconds int64  `json:"backlog_seconds,omitempty"`
	RejectsEvents  bool   `json:"rejects_events,omitempty"`
	ScanError      string `json:"scan_error,omitempty"`
}

// sendReports tells the replicas about the agent's problems, and once about their end, so that kvctrld status shows
// them. Every replica gets the report, because the log may be the very thing that is stuck.
func (a *Agent) sendReports(ctx context.Context, s *server) {
	path := "/instances/" + url.PathEscape(s.id) + "/agent"
	var previous report
	for backoff.Sleep(ctx, reportInterval) {
		current := a.reportFor(s)
		if current == (report{}) && previous == (report{}) {
			continue
		}
		previous = current
		call := diskscan.Call{Method: http.MethodPut, Path: path, Body: current}
		sendCtx, cancel := context.WithTimeout(ctx, pollTimeout)
		var requests sync.WaitGroup
		for _, replica := range a.relay.CurrentReplicas() {
			requests.Go(func() {
				if _, err := send(sendCtx, a.toReplicas, replica, s.credentials, call); err != nil {
					a.logger.Debug("cannot report to a replica", "replica", replica, "error", err)
				}
			})
		}
		requests.Wait()
		cancel()
	}
}

func (a *Agent) reportFor(s *server) (r report) {
	age, rejectedAt := a.relay.Backlog()
	if age >= lateAfter {
		r.BacklogSeconds = int64(age.Seconds())
	}
	r.RejectsEvents = time.Since(rejectedAt) < rejectionWindow

	a.mu.Lock()
	defer a.mu.Unlock()
	if s.failure.isLasting {
		r.ScanError = s.failure.err.Error()
	}
	for _, d := range a.disks {
		if trouble := d.troubleLocked(); d.address == s.address {
			r.ScanError = max(r.ScanError, trouble) // Of several errors, always the same one.
		}
	}
	firstLine, _, _ := strings.Cut(r.ScanError, "\n")
	r.ScanError = fmt.Sprintf("%.*s", maxErrorRunes, firstLine)
	return r
}
