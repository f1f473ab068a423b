package reports

import (
	"bytes"
	"context"
	"encoding/gob"
	"encoding/json"
	"net/http"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the requests between replicas. One that fails is not repeated, because the next makes up for it.

const (
	// PeerPrefix is the path on the peer port under which PeerHandler must be registered.
	PeerPrefix      = "/engine-reports/"
	reportsPath     = PeerPrefix + "reports"
	ledgerPath      = PeerPrefix + "ledger"
	connectionsPath = PeerPrefix + "connections"

	exchangeInterval = 2 * time.Second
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
	started := time.Now()
	hasCopied := false
	for backoff.Sleep(ctx, exchangeInterval) {
		c.passOn(ctx)
		c.expire()
		if c.opts.Registry().Totals().Workers == 0 {
			c.setUnconnected(false)
			continue
		}
		if !hasCopied && time.Since(started) < hitrate.Window {
			hasCopied = c.copyLedger(ctx)
		}
		c.setUnconnected(c.opts.EventConnections() == 0 && c.areOthersUnconnected(ctx))
	}
	return nil
}

func (c *Collector) callOthers(ctx context.Context, path string, request []byte) []leaderrpc.Reply[[]byte] {
	return leaderrpc.CallAll(ctx, c.opts.Members, c.opts.Members.OtherMembers(), path, request)
}

// passOn sends the reports that this replica has received to the others.
func (c *Collector) passOn(ctx context.Context) {
	var reports []envelope
	for id, report := range c.outbox.Take() {
		reports = append(reports, envelope{id.WorkerRef, report})
	}
	for part := range slices.Chunk(reports, reportsPerRequest) {
		if request, err := json.Marshal(part); err == nil {
			c.callOthers(ctx, reportsPath, request)
		}
	}
}

// copyLedger adopts the oldest ledger of all replicas, and reports whether any has responded.
func (c *Collector) copyLedger(ctx context.Context) (hasResponse bool) {
	for _, reply := range c.callOthers(ctx, ledgerPath, nil) {
		other := newLedger()
		if reply.Err == nil && gob.NewDecoder(bytes.NewReader(reply.Value)).Decode(other) == nil {
			c.adopt(other)
			hasResponse = true
		}
	}
	return hasResponse
}

// adopt replaces the ledger if the other one is older, and enters the reports that the other one lacks.
func (c *Collector) adopt(other *ledger) {
	c.lock()
	defer c.mu.Unlock()
	if other.Now <= c.ledger.Now {
		return
	}
	for id, r := range c.ledger.Runs {
		other.enter(id.WorkerRef, pluginwire.Report{Run: id.Run, UptimeMs: r.Uptime.Milliseconds(), Usage: &r.Usage})
	}
	c.ledger, c.origin = other, time.Now().Add(-other.Now)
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
	mux.HandleFunc("POST "+reportsPath, func(w http.ResponseWriter, r *http.Request) {
		var reports []envelope
		if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxRequestBytes)).Decode(&reports); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		c.enter(reports)
	})
	mux.HandleFunc("POST "+ledgerPath, func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write(c.encodeLedger()) // After an error, the other replica asks again.
	})
	mux.HandleFunc("POST "+connectionsPath, func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(c.opts.EventConnections())
	})
	return mux
}

// encodeLedger uses gob, which takes a fifth of the bytes of JSON.
func (c *Collector) encodeLedger() []byte {
	c.lock()
	defer c.mu.Unlock()
	var encoded bytes.Buffer
	if err := gob.NewEncoder(&encoded).Encode(c.ledger); err != nil {
		panic("bug: encode the ledger: " + err.Error())
	}
	return encoded.Bytes()
}
