package api

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
)

// This file finds out when a drained server can be stopped. The other servers drop it at their next poll of
// GET /instances, or at the fourth if they use gRPC. If it stops earlier, each of their lookups waits 3 s for it, one
// lookup at a time.

const (
	// peerDropTime is the time after which a peer that does not reveal its peers is assumed to have dropped a withdrawn
	// server. It is five of LMCache's default polls.
	peerDropTime = 25 * time.Second
	// peerCheckInterval is the shortest time between two checks of one server's peers. It also limits when a check
	// may start another batch.
	peerCheckInterval = time.Second
	// peerCheckBatch is the number of peers that are asked at a time. A check ends with the first batch in which a peer
	// still has the server, so a large fleet is not polled while it waits.
	peerCheckBatch = 16
	// peerCheckTimeout limits the requests of one batch.
	peerCheckTimeout = 2 * time.Second
)

// withdrawalTracker checks, on request, which peers still use a drained server. Each replica has its own, and
// measures time from the moment when it was first asked.
//
// Concurrency: peersLeft may be called from any goroutine.
type withdrawalTracker struct {
	directory *directory.Directory
	client    *servers.Client

	mu          sync.Mutex
	withdrawals map[string]*withdrawal // by server ID
}

// withdrawal is what a replica knows about the peers of one drained server. withdrawalTracker.mu guards it.
type withdrawal struct {
	cause     withdrawalCause
	since     time.Time
	checkedAt time.Time
	dropped   map[string]bool // IDs of the peers that no longer use the server
}

// withdrawalCause identifies one period of withdrawal. Another drain or move offers the server again, which
// invalidates what was known about its peers.
type withdrawalCause struct{ drainID, latestJobID string }

// peersLeft returns the IDs of the servers that may still use a drained server as a P2P peer.
func (t *withdrawalTracker) peersLeft(ctx context.Context, serverID, drainID string) []string {
	hasP2P := func(s directory.Server) bool { return s.P2PURL != "" && s.MQPort != 0 && !s.Unverified() }
	if server, _ := t.directory.Server(serverID); !hasP2P(server) {
		return nil
	}
	peers := slices.DeleteFunc(t.directory.State().Servers, func(s directory.Server) bool {
		return s.ID == serverID || !hasP2P(s)
	})
	if t.directory.WithdrawnFromP2P(serverID) {
		peers = t.check(ctx, serverID, t.find(serverID, drainID), peers)
	}
	var ids []string
	for _, peer := range peers {
		ids = append(ids, peer.ID)
	}
	return ids
}

// find returns the record of a server's current withdrawal, and discards those of servers that are back in service.
func (t *withdrawalTracker) find(serverID, drainID string) *withdrawal {
	cause := withdrawalCause{drainID: drainID}
	for _, job := range t.directory.NewestJobs(func(j *directory.Job) bool { return j.Server.ID == serverID }, 1) {
		cause.latestJobID = job.ID
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	maps.DeleteFunc(t.withdrawals, func(id string, _ *withdrawal) bool { return !t.directory.Draining(id) })
	w := t.withdrawals[serverID]
	if w == nil || w.cause != cause {
		w = &withdrawal{cause: cause, since: time.Now(), dropped: map[string]bool{}}
		t.withdrawals[serverID] = w
	}
	return w
}

// check returns the peers that are not known to have dropped the server. It asks them first, if a check is due.
func (t *withdrawalTracker) check(ctx context.Context, serverID string, w *withdrawal,
	peers []directory.Server) []directory.Server {
	began := time.Now()
	hasDropped := func(peer directory.Server) bool { return w.dropped[peer.ID] }
	t.mu.Lock()
	peers = slices.DeleteFunc(peers, hasDropped)
	due := began.Sub(w.checkedAt) >= peerCheckInterval
	if due {
		w.checkedAt = began
	}
	t.mu.Unlock()
	if !due {
		return peers
	}

	for batch := range slices.Chunk(peers, peerCheckBatch) {
		if !t.askBatch(ctx, serverID, w, batch) || time.Since(began) >= peerCheckInterval {
			break
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.DeleteFunc(peers, hasDropped)
}

// askBatch records which of some peers have dropped the server, and reports whether all of them have.
func (t *withdrawalTracker) askBatch(ctx context.Context, serverID string, w *withdrawal,
	batch []directory.Server) bool {
	requestCtx, cancel := context.WithTimeout(ctx, peerCheckTimeout)
	defer cancel()
	all := true
	var requests sync.WaitGroup
	for _, peer := range batch {
		requests.Go(func() {
			ids, known := t.client.P2PPeers(requestCtx, peer)
			dropped := known && !slices.Contains(ids, serverID) ||
				!known && ctx.Err() == nil && time.Since(w.since) >= peerDropTime
			t.mu.Lock()
			defer t.mu.Unlock()
			w.dropped[peer.ID] = w.dropped[peer.ID] || dropped
			all = all && dropped
		})
	}
	requests.Wait()
	return all
}
