package reports

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the requests between replicas. One that fails is not repeated, because the next makes up for it.

const (
	// PeerPrefix is the path on the peer port under which PeerHandler must be registered.
	PeerPrefix      = "/engine-reports/"
	reportsPath     = PeerPrefix + "reports"
	talliesPath     = PeerPrefix + "tallies"
	ledgerPath      = PeerPrefix + "ledger"
	connectionsPath = PeerPrefix + "connections"

	exchangeInterval  = 2 * time.Second
	startTime         = 10 * time.Second
	startPollInterval = 20 * time.Millisecond
	// reportsPerRequest keeps a request at about 1 MB.
	reportsPerRequest = 4096
	maxRequestBytes   = reportsPerRequest * (pluginwire.MaxReportBytes + fsm.MaxName)
)

// envelope is a report with its sender.
type envelope struct {
	Worker registry.WorkerRef
	Report pluginwire.Report
}

// Serve exchanges reports with the other replicas until ctx ends.
func (c *Collector) Serve(ctx context.Context) error {
	// A replica usually has a leader at once, and should not lack its totals for much longer.
	for began := time.Now(); !c.opts.IsCurrent() && time.Since(began) < startTime; {
		if !backoff.Sleep(ctx, startPollInterval) {
			return nil
		}
	}
	var progress catchingUp
	for c.catchUp(ctx, &progress); backoff.Sleep(ctx, exchangeInterval); c.catchUp(ctx, &progress) {
		c.passOn(ctx)
		c.expire()
		hasWorkers := c.opts.Registry().Totals().Workers > 0
		c.setUnconnected(hasWorkers && c.opts.EventConnections() == 0 && c.areOthersUnconnected(ctx))
	}
	return nil
}

func (c *Collector) callOthers(ctx context.Context, path string, request []byte) []leaderrpc.Reply[[]byte] {
	return leaderrpc.CallAll(ctx, c.opts.Members, c.opts.Members.OtherMembers(), path, request)
}

// passOn sends the reports that this replica has received, and its tallies, to the others. Only then does it enter them
// in its own ledger, so that it exports nothing that it would not get back after a restart.
func (c *Collector) passOn(ctx context.Context) {
	var reports []envelope
	for id, report := range c.outbox.Take() {
		reports = append(reports, envelope{id.WorkerRef, report})
	}
	tallies := c.comparer.take()
	sendAll(ctx, c, talliesPath, tallies)
	sendAll(ctx, c, reportsPath, reports)
	c.enterTallies(tallies)
	c.enterReports(reports)
	c.isAlone.Store(c.HasTotals() && len(c.opts.Members.OtherMembers()) == 0)
}

func sendAll[T any](ctx context.Context, c *Collector, path string, items []T) {
	for part := range slices.Chunk(items, reportsPerRequest) {
		if request, err := json.Marshal(part); err == nil {
			c.callOthers(ctx, path, request)
		}
	}
}

// areOthersUnconnected reports whether every other replica says that it has no connection for cache events.
func (c *Collector) areOthersUnconnected(ctx context.Context) bool {
	members := c.opts.Members
	replies := leaderrpc.CallAllJSON[int](ctx, members, members.OtherMembers(), connectionsPath, nil)
	return !slices.ContainsFunc(replies, func(r leaderrpc.Reply[int]) bool { return r.Err != nil || r.Value > 0 })
}

func (c *Collector) setUnconnected(isUnconnected bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case !isUnconnected:
		c.unconnectedSince = time.Time{}
	case c.unconnectedSince.IsZero():
		c.unconnectedSince = time.Now()
	}
}

// PeerHandler responds to the other replicas.
func (c *Collector) PeerHandler() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("POST "+reportsPath, receiveAll(func(reports []envelope) {
		c.observe(reports)
		c.enterReports(reports)
	}))
	mux.Handle("POST "+talliesPath, receiveAll(c.enterTallies))
	mux.HandleFunc("POST "+ledgerPath, c.serveLedger)
	mux.HandleFunc("POST "+connectionsPath, func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(c.opts.EventConnections())
	})
	return mux
}

// receiveAll handles the requests of sendAll.
func receiveAll[T any](enter func([]T)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var items []T
		if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxRequestBytes)).Decode(&items); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		enter(items)
	}
}
