package api

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// This file finds out when a withdrawn server can be stopped. The other servers drop it at their next poll of
// GET /instances. If it stops earlier, each of their lookups waits 3 s for it, one lookup at a time.

const (
	// peerDropTime is the time after which a peer that does not reveal its peers is assumed to have dropped a drained
	// server. It is five of LMCache's default polls.
	peerDropTime = 25 * time.Second
	// peerCheckInterval is the shortest time between two checks of one server's peers.
	peerCheckInterval = 300 * time.Millisecond
	// peerCheckBatch is the number of peers that are asked at a time. A check ends with the first batch in which a peer
	// still has the server, so a large fleet is not polled while it waits.
	peerCheckBatch = 16
	// peerCheckWindow is the time in which a check may start batches, and peerCheckTimeout limits each of them.
	peerCheckWindow  = time.Second
	peerCheckTimeout = 2 * time.Second
)

// isP2PPeer reports whether a server takes part in P2P.
func isP2PPeer(s directory.Server) bool { return s.HasP2P() && !s.Unverified() }

// p2pPeersOf returns the registered servers that may use a server as their peer.
func p2pPeersOf(dir *directory.Directory, serverID string) []directory.Server {
	return slices.DeleteFunc(dir.State().Servers, func(s directory.Server) bool {
		return s.ID == serverID || !isP2PPeer(s)
	})
}

// withdrawalTracker checks, on request, which peers still use a drained server. Each replica has its own, and
// measures time from the moment when it was first asked.
//
// Concurrency: peersLeft may be called from any goroutine.
type withdrawalTracker struct {
	directory *directory.Directory
	client    *client.Client

	mu          sync.Mutex
	withdrawals map[string]*withdrawal // by server ID
}

// withdrawal is what a replica knows about the peers of one drained server.
type withdrawal struct {
	cause withdrawalCause
	*peerSurvey
}

// withdrawalCause identifies one period of withdrawal. Another drain or move offers the server again, which
// invalidates what was known about its peers.
type withdrawalCause struct{ drainID, latestJobID string }

// peersLeft returns the IDs of the servers that may still use a drained server as a P2P peer.
func (t *withdrawalTracker) peersLeft(ctx context.Context, serverID, drainID string) []string {
	server, _ := t.directory.Server(serverID)
	if !isP2PPeer(server) {
		return nil
	}
	peers := p2pPeersOf(t.directory, serverID)
	if t.directory.WithdrawnFromP2P(serverID) {
		peers = t.find(server, drainID).ask(ctx, peers)
	}
	var ids []string
	for _, peer := range peers {
		ids = append(ids, peer.ID)
	}
	return ids
}

// find returns the record of a server's current withdrawal, and discards those of servers that are back in service.
func (t *withdrawalTracker) find(server directory.Server, drainID string) *withdrawal {
	serverID := server.ID
	cause := withdrawalCause{drainID: drainID}
	for _, job := range t.directory.NewestJobs(func(j *directory.Job) bool { return j.Server.ID == serverID }, 1) {
		cause.latestJobID = job.ID
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	maps.DeleteFunc(t.withdrawals, func(id string, _ *withdrawal) bool { return !t.directory.Draining(id) })
	w := t.withdrawals[serverID]
	if w == nil || w.cause != cause {
		w = &withdrawal{cause: cause, peerSurvey: newPeerSurvey(t.directory, t.client, server, peerDropTime)}
		t.withdrawals[serverID] = w
	}
	return w
}

// peerSurvey asks the peers of one withdrawn server whether they have dropped it.
//
// Concurrency: any goroutine may call the methods.
type peerSurvey struct {
	directory *directory.Directory
	client    *client.Client
	server    directory.Server
	// assumeFrom is the time from which a peer that does not reveal its peers is assumed to have dropped the server.
	assumeFrom time.Time

	mu        sync.Mutex
	checkedAt time.Time
	dropped   map[string]bool // by peer ID
	assumed   bool            // true if any entry of dropped is an assumption
}

// newPeerSurvey returns a survey that waits for patience for the peers that do not reveal their peers.
func newPeerSurvey(dir *directory.Directory, c *client.Client, server directory.Server,
	patience time.Duration) *peerSurvey {
	return &peerSurvey{directory: dir, client: c, server: server, assumeFrom: time.Now().Add(patience),
		dropped: map[string]bool{}}
}

// isCertain reports whether every peer that ask has ruled out has confirmed the drop or has left the fleet.
func (s *peerSurvey) isCertain() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.assumed
}

// ask returns the peers that are not known to have dropped the server. It asks them first, if a check is due.
func (s *peerSurvey) ask(ctx context.Context, peers []directory.Server) []directory.Server {
	began := time.Now()
	hasDropped := func(peer directory.Server) bool { return s.dropped[peer.ID] }
	s.mu.Lock()
	peers = slices.DeleteFunc(peers, hasDropped)
	due := began.Sub(s.checkedAt) >= peerCheckInterval
	if due {
		s.checkedAt = began
	}
	s.mu.Unlock()
	if !due {
		return peers
	}

	for batch := range slices.Chunk(peers, peerCheckBatch) {
		if !s.askBatch(ctx, batch) || time.Since(began) >= peerCheckWindow {
			break
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(peers, hasDropped)
}

// askBatch records which of some peers have dropped the server, and reports whether all of them have. A peer that has
// left the fleet is not asked, so servers that stop together do not wait for each other.
func (s *peerSurvey) askBatch(ctx context.Context, batch []directory.Server) bool {
	requestCtx, cancel := context.WithTimeout(ctx, peerCheckTimeout)
	defer cancel()
	all := true
	var requests panics.Group
	for _, peer := range batch {
		requests.Go(func() {
			uses := false
			known := true
			if current, registered := s.directory.Server(peer.ID); registered {
				uses, known = client.UsesPeer(requestCtx, s.client, current, s.server)
			}
			assumed := !known && ctx.Err() == nil && !time.Now().Before(s.assumeFrom)
			confirmed := known && !uses
			dropped := confirmed || assumed
			s.mu.Lock()
			defer s.mu.Unlock()
			s.dropped[peer.ID] = s.dropped[peer.ID] || dropped
			s.assumed = s.assumed || assumed
			all = all && dropped
		})
	}
	requests.Wait()
	return all
}
