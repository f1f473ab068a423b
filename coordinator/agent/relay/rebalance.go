package relay

import (
	"context"
	"io"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// A relay stays with the replica that last responded, so a rolling restart drives a whole fleet to one replica, which
// then has to parse every report. Rebalancing undoes that.
const (
	// rebalanceInterval is the average time between two attempts to return to the home replica.
	rebalanceInterval = 15 * time.Second
	// reconnectInterval is the number of those intervals after which a load balancer gets to choose again.
	reconnectInterval = 4
)

// rebalance keeps the relays of a fleet spread across the replicas, until ctx ends.
func (s *replicaSet) rebalance(ctx context.Context) {
	for round := 1; backoff.Sleep(ctx, backoff.Jitter(rebalanceInterval)); round++ {
		list := s.list.Load()
		if list.preferred.Load() != list.home && s.isHomeReady(ctx, list) {
			list.preferred.Store(list.home)
		}
		if !list.hasMembers && round%reconnectInterval == 0 {
			s.closeIdleConnections()
		}
	}
}

func (s *replicaSet) isHomeReady(ctx context.Context, list *replicaList) bool {
	ctx, cancel := context.WithTimeout(ctx, membersTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "/readyz", http.NoBody)
	if err != nil {
		return false
	}
	c, _ := s.keys.own()
	c.addTo(req.Header)
	resp, err := s.send(list.urls[list.home], req)
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	_, _ = io.CopyN(io.Discard, resp.Body, maxResponseBytes) // Reading the body lets the connection be reused.
	return resp.StatusCode == http.StatusOK
}
