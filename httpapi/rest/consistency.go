package rest

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
)

// Consistencies are the valid values of the consistency query parameter.
var Consistencies = []string{"stale", "bounded", "linearizable"}

// parseReadOptions parses the parameters consistency, max_staleness, min_index and timeout. It returns the required
// freshness and the maximum time to wait for it. Errors are recorded in q.
func (s *Server) parseReadOptions(q *query) (read cluster.Read, wait time.Duration) {
	consistency := q.Choice("consistency", Consistencies)
	switch consistency {
	case "bounded":
		read.Consistency = cluster.Bounded
	case "linearizable":
		read.Consistency = cluster.Linearizable
	}
	bound, given := q.Duration("max_staleness", 24*time.Hour)
	switch {
	case given && read.Consistency != cluster.Bounded && consistency != "":
		q.Fault("max_staleness", "value_error", "max_staleness requires consistency=bounded", nil)
	case given:
		read.Consistency = cluster.Bounded
		read.MaxStaleness = bound
	case read.Consistency == cluster.Bounded:
		q.Fault("max_staleness", "missing", "Field required", nil)
	}
	if v, given := q.Integer("min_index"); given {
		if v < 0 {
			q.Fault("min_index", "greater_than_equal", "Input should be greater than or equal to 0", CtxOf("ge", 0))
		}
		read.MinIndex = uint64(max(v, 0))
	}
	wait = s.ReadWait
	if d, given := q.Duration("timeout", MaxTimeout); given {
		wait = d
	}
	return read, wait
}

// WaitForConsistency blocks until this replica's state satisfies the read options in q, and sets the freshness
// headers of the response. Call it before reading the state. The error includes any validation errors already in q.
func (s *Server) WaitForConsistency(w http.ResponseWriter, r *http.Request, q *query) error {
	_, err := s.WaitForFreshness(w, r, q)
	return err
}

// WaitForFreshness is like WaitForConsistency, and also returns the freshness that was reached.
func (s *Server) WaitForFreshness(w http.ResponseWriter, r *http.Request, q *query) (cluster.Freshness, error) {
	read, wait := s.parseReadOptions(q)
	if err := q.Err(); err != nil {
		return cluster.Freshness{}, err
	}
	freshness, err := s.readWithTimeout(r, read, wait)
	if err == nil {
		setFreshnessHeaders(w.Header(), freshness)
	}
	return freshness, err
}

// UpToDate waits, for at most wait, until this replica has applied every entry that was committed before the call.
// The caller can then perform a linearizable read.
func (s *Server) UpToDate(r *http.Request, wait time.Duration) error {
	_, err := s.readWithTimeout(r, cluster.Read{Consistency: cluster.Linearizable}, wait)
	return err
}

// readWithTimeout calls Node.Read for at most wait. A timeout is reported as cluster.ErrStale.
func (s *Server) readWithTimeout(r *http.Request, read cluster.Read, wait time.Duration) (cluster.Freshness, error) {
	ctx := r.Context()
	if read != (cluster.Read{}) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, wait)
		defer cancel()
	}
	freshness, err := s.Node.Read(ctx, read)
	if errors.Is(err, context.DeadlineExceeded) && r.Context().Err() == nil && !errors.Is(err, cluster.ErrStale) {
		err = fmt.Errorf("%w: %w", cluster.ErrStale, err)
	}
	return freshness, err
}
