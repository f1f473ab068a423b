package ingest

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// probeWaitTimeout limits how long a peer lookup waits for the probe of a holder. A closed port refuses the connection
// within one round trip.
const probeWaitTimeout = 200 * time.Millisecond

// maxSkippedPeers limits the addresses that a peer lookup can exclude. If the response names one of the others, the
// reader treats it as a miss.
const maxSkippedPeers = 1024

// peerQuery is a worker's request for a peer that holds a prefix of the keys.
type peerQuery struct {
	asker    registry.WorkerRef
	keys     []registry.Key
	isReader bool            // the engine plugin asks, and not LMCache's asynchronous loading
	skip     map[string]bool // the peer addresses that a reader cannot use
}

func (q peerQuery) run(reg *registry.Registry) (registry.P2PHit, bool) {
	if q.isReader {
		return reg.P2PLookupForReader(q.asker, q.keys, q.skip)
	}
	return reg.P2PLookup(q.asker, q.keys)
}

// lookup handles a P2P lookup from the local state: it tells the worker from which peer to fetch the chunks.
func (s *Server) lookup(m *lmcache.BatchedP2PLookupMsg) responder {
	asker := worker(m.InstanceID, m.WorkerID)
	keys := toKeys(nil, m.Hashes)
	s.recordContact(asker, micros(s.opts.Now()), false)
	if !m.Reader {
		s.opts.State.Registry().RecordP2PLookup(asker)
	}
	query := peerQuery{asker: asker, keys: keys, isReader: m.Reader, skip: parseSkippedPeers(m.Skip)}
	return func(context.Context) lmcache.Message {
		until := time.Now().Add(s.probeWait)
		layout := s.bestPeer(until, query)
		isLate := !time.Now().Before(until)
		s.stats.count(func(n *Stats) {
			if layout.HitChunks > 0 {
				n.P2PHits++
			} else {
				n.P2PMisses++
			}
			if isLate {
				n.LateResponses++
			}
		})
		return &lmcache.BatchedP2PLookupRetMsg{LayoutInfo: []lmcache.P2PLayout{layout}}
	}
}

// parseSkippedPeers returns the first maxSkippedPeers addresses of a space-separated list.
func parseSkippedPeers(list string) map[string]bool {
	addresses := make(map[string]bool)
	for address := range strings.FieldsSeq(list) {
		if len(addresses) == maxSkippedPeers {
			break
		}
		addresses[address] = true
	}
	return addresses
}

// bestPeer returns the best responsive holder of the keys. It returns an empty layout if it finds none by the deadline.
//
// It never returns a peer whose ports are closed: the worker would wait for that peer forever, and could contact no
// other new peer until its engine restarts.
func (s *Server) bestPeer(deadline time.Time, query peerQuery) (none lmcache.P2PLayout) {
	for len(query.keys) > 0 {
		hit, ok := query.run(s.opts.State.Registry())
		if !ok {
			break
		}
		responsive, probed := s.peers.check(deadline, peer{hit.Instance, hit.PeerInitURL})
		if responsive {
			return lmcache.P2PLayout{InstanceID: hit.Instance, Location: hit.Location, HitChunks: int64(hit.Chunks),
				PeerInitURL: hit.PeerInitURL}
		}
		if !probed {
			break
		}
	}
	return none
}

const (
	responsiveTTL       = 2 * time.Second // a responsive port is not probed again for this long
	reprobeInterval     = 5 * time.Second // shortest interval between probes of an unresponsive port
	inconclusiveTTL     = time.Minute     // how long a peer is offered after an inconclusive probe
	silentProbeInterval = time.Minute     // interval between probes of a silent engine that responds
	probeTimeout        = 2 * time.Second // limits one probe; the second SYN is sent after 1 s

	maxProbes           = 192 // concurrent probes
	maxBackgroundProbes = 128 // concurrent probes that no lookup waits for
	maxProbeWaiters     = 256 // lookups that wait for a probe; each holds up to 1 MB of hashes
)

// peer identifies an engine's P2P port, or the engine itself if url is "". The URL alone is ambiguous, because engines
// on different machines can advertise the same address.
type peer struct{ instance, url string }

// peerPorts tracks which engines respond at their P2P or command ports. It probes an engine when a peer lookup would
// return it, and once a minute while it is silent. An unresponsive engine is marked in the registry, which then ranks
// it last, and is probed until it responds.
//
// Concurrency: any goroutine. mu is not held while the registry is called.
type peerPorts struct {
	opts   Options
	probes sync.WaitGroup // running probes; Server.Serve owns them and cancels them through ctx

	// anyReached is set once any peer has responded. Until then, a failed probe proves nothing, because a firewall may
	// separate this replica from all engines.
	anyReached atomic.Bool

	mu         sync.Mutex
	ctx        context.Context // context of the probes; nil before serve is called
	ports      map[peer]*peerPort
	queue      []peer // background probes that have yet to start
	numProbes  int    // number of running probes
	numWaiters int    // number of lookups that wait for a probe

	lastReprobe time.Time // last pass of reprobe; used only by runPeriodicTasks
}

// peerPort is the probe state of one peer. Its times are monotonic, because cluster time can be set back.
type peerPort struct {
	responsiveUntil time.Time     // the peer counts as responsive until this time
	unresponsive    bool          // the last probe failed; written by the running probe, under mu
	inconclusive    bool          // the last probe timed out before any peer had responded
	probedAt        time.Time     // end of the last probe
	probeDone       chan struct{} // closed when the running probe ends; nil if no probe is running
}

// check reports whether a peer is known to be responsive. Otherwise it waits for a probe and returns probed; the
// registry then has the result, and the caller repeats its query. Both results are false if a limit is reached or the
// deadline passes.
func (p *peerPorts) check(deadline time.Time, target peer) (responsive, probed bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	port := p.ports[target]
	if port == nil {
		port = &peerPort{}
		p.ports[target] = port
	}
	// The registry offers an unresponsive peer only after the peer has registered again.
	if !port.unresponsive && time.Now().Before(port.responsiveUntil) {
		return true, false
	}
	if p.numWaiters >= maxProbeWaiters {
		return false, false
	}
	if port.probeDone == nil {
		started := p.startProbe(target, port, maxProbes)
		if !started {
			return false, false
		}
	}
	probeDone := port.probeDone
	p.numWaiters++
	p.mu.Unlock()
	select {
	case <-probeDone:
		probed = true
	case <-time.After(time.Until(deadline)):
	}
	p.mu.Lock()
	p.numWaiters--
	return false, probed
}

// startProbe starts a probe, unless limit probes are already running. The caller holds mu.
func (p *peerPorts) startProbe(target peer, port *peerPort, limit int) bool {
	if p.numProbes >= limit || p.ctx == nil || p.ctx.Err() != nil {
		return false
	}
	p.numProbes++
	port.probeDone = make(chan struct{})
	p.probes.Go(func() { // ends after probeTimeout, or with p.ctx
		ctx, cancel := context.WithTimeout(p.ctx, probeTimeout)
		defer cancel()
		err := p.probe(ctx, target)
		if p.ctx.Err() != nil {
			err = errNoEvidence
		}
		p.finishProbe(target, port, err)
	})
	return true
}

// errNoEvidence is the result if the peer is no longer registered, or this replica stops.
var errNoEvidence = errors.New("the probe was inconclusive")

// peerURL returns the address of a worker's P2P port, or "".
func peerURL(w registry.WorkerInfo) string {
	if w.PeerInitURL == nil {
		return ""
	}
	return *w.PeerInitURL
}

// probe connects to a peer, and returns nil if it responds.
func (p *peerPorts) probe(ctx context.Context, target peer) error {
	for _, w := range p.opts.State.Registry().Workers(target.instance) {
		if peerURL(w) != target.url || w.Unverified {
			continue
		}
		err := p.opts.PeerResponds(ctx, target.url, w.Address())
		if err != nil && target.url == "" && micros(p.opts.Now())-w.LastSeen <= registry.DefaultSuspectAfter {
			return errNoEvidence // The engine still sends messages; only its port is closed.
		}
		return err
	}
	return errNoEvidence
}

// finishProbe records the result of a probe, and wakes the lookups that wait for it.
func (p *peerPorts) finishProbe(target peer, port *peerPort, err error) {
	if err == nil {
		p.anyReached.Store(true)
	}
	// A refused connection always counts. Other failures count only once this replica has reached some engine.
	isRefused := errors.Is(err, syscall.ECONNREFUSED)
	hasFailed := err != nil && err != errNoEvidence
	gone := isRefused || (hasFailed && p.anyReached.Load())
	if gone || port.unresponsive {
		p.opts.State.Registry().SetPeerRefuses(target.instance, target.url, gone)
	}
	if gone && !port.unresponsive {
		p.opts.Logger.Info(
			"engine is unreachable on its P2P port; ranking the engine last in lookups and excluding it from P2P "+
				"transfers",
			"instance", target.instance, "peer_init_url", target.url, "error", err)
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	port.unresponsive = gone
	port.inconclusive = err != nil && !gone
	port.probedAt = time.Now()
	switch {
	case err == nil:
		port.responsiveUntil = time.Now().Add(responsiveTTL)
	case err == errNoEvidence:
		delete(p.ports, target)
	case !gone:
		port.responsiveUntil = time.Now().Add(inconclusiveTTL)
	}
	close(port.probeDone)
	port.probeDone = nil
	p.numProbes--
	p.startQueuedProbes()
}

// serve enables probes until ctx ends.
func (p *peerPorts) serve(ctx context.Context) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.ctx = ctx
}
