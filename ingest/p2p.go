package ingest

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// peerWait is how long a peer lookup waits to learn whether a holder answers. Ports that refuse
// say so within a round trip.
const peerWait = 200 * time.Millisecond

// lookup answers from which peer the worker should fetch the hashes, from the local state.
func (s *Server) lookup(m *lmcache.BatchedP2PLookupMsg) answer {
	asker, keys := worker(m.InstanceID, m.WorkerID), toKeys(nil, m.Hashes)
	s.heardFrom(asker, micros(s.opts.Now()), false)
	return func(context.Context) lmcache.Message {
		until := time.Now().Add(peerWait)
		layout := s.bestPeer(until, asker, keys)
		if !time.Now().Before(until) {
			s.stats.count(func(n *Stats) { n.LateAnswers++ })
		}
		return &lmcache.BatchedP2PLookupRetMsg{LayoutInfo: []lmcache.P2PLayout{layout}}
	}
}

// bestPeer returns the best holder that answers, or an empty layout if there is none, or none is found in time.
//
// It never names a peer that is gone, as its ports say: the worker would wait for it
// without limit, and could not contact any other new peer until its engine restarts.
func (s *Server) bestPeer(until time.Time, asker registry.WorkerRef, keys []registry.Key) (none lmcache.P2PLayout) {
	for len(keys) > 0 {
		hit, ok := s.opts.State.Registry().P2PLookup(asker, keys)
		if !ok {
			break
		}
		answers, tried := s.peers.ask(until, peer{hit.Instance, hit.PeerInitURL})
		if answers {
			return lmcache.P2PLayout{InstanceID: hit.Instance, Location: hit.Location, HitChunks: int64(hit.Chunks),
				PeerInitURL: hit.PeerInitURL}
		}
		if !tried {
			break
		}
	}
	return none
}

const (
	portFresh = 2 * time.Second // a port that answered is not tried again for this long
	portAgain = 5 * time.Second // how often ports that did not answer are tried
	portVague = time.Minute     // how long a peer of which nothing can be known is named
	portGone  = time.Minute     // how long a silent worker's ports have to be tried in vain before it expires
	portTime  = 2 * time.Second // the longest attempt; the second SYN is sent after 1 s

	maxPortTries = 64  // at the same time
	maxIdleTries = 32  // of them, those that no lookup waits for
	maxPortWaits = 256 // lookups that wait for an attempt; each keeps its hashes, 1 MB at most
)

// peer is an engine's P2P port, or with url "" the engine whose workers have none. The address
// alone may mean another machine for each engine.
type peer struct{ instance, url string }

// peerPorts knows which peers answer, at their P2P ports or those for commands. It tries the
// ports of an engine when a peer lookup would name it, when it may expire, and once a minute
// while it is quiet. Those that do not answer are marked in the registry, which then names others
// first, and tried again until they do.
//
// Concurrency: any goroutine. mu is not held while the registry is called.
type peerPorts struct {
	opts  Options
	tries sync.WaitGroup // the attempts, owned by Server.Serve, which ends them through ctx

	// reached is set once any peer has answered. Until then, silence says nothing: a firewall
	// may keep this replica from all engines.
	reached atomic.Bool

	mu      sync.Mutex
	ctx     context.Context // of the attempts; nil before serve
	ports   map[peer]*peerPort
	trying  int
	waiting int

	looked time.Time // when look last did something; belongs to everySecond
}

type peerPort struct {
	until  time.Time     // until then, the port counts as one that answers
	gone   bool          // written by the attempt that runs, under mu
	since  time.Time     // if gone: since when
	trying chan struct{} // closed when the attempt that runs has ended; nil if none does
}

// ask reports whether a peer that the registry offers can be named. If that has to be found out, ask waits
// until it has been tried, and then the registry knows. It is neither if too much is going on, or that takes
// too long.
func (p *peerPorts) ask(until time.Time, which peer) (answers, tried bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	port := p.ports[which]
	if port == nil {
		port = &peerPort{}
		p.ports[which] = port
	}
	// The registry does not offer a peer that is gone, unless it has registered anew.
	if !port.gone && p.opts.Now().Before(port.until) {
		return true, false
	}
	if p.waiting >= maxPortWaits || port.trying == nil && !p.try(which, port, maxPortTries) {
		return false, false
	}
	trying := port.trying
	p.waiting++
	p.mu.Unlock()
	select {
	case <-trying:
		tried = true
	case <-time.After(time.Until(until)):
	}
	p.mu.Lock()
	p.waiting--
	return false, tried
}

// look tries those engines again that did not answer, because the registry no longer offers them, and those that
// have been quiet for long. It forgets those that nobody has asked for in a while. It is called all the time.
func (p *peerPorts) look() {
	now := p.opts.Now()
	if now.Sub(p.looked) < portAgain {
		return
	}
	p.looked = now
	p.mu.Lock()
	for which, port := range p.ports {
		switch {
		case port.trying != nil:
		case port.gone:
			p.try(which, port, maxIdleTries)
		case now.Sub(port.until) > portVague:
			delete(p.ports, which)
		}
	}
	p.mu.Unlock()
	quiet := micros(now) - registry.DefaultSuspectAfter
	speaks := func(w registry.WorkerInfo) bool { return w.LastHeard > quiet }
	p.gone(slices.DeleteFunc(p.opts.State.Registry().Workers(""), speaks))
}

// gone returns those of the workers whose ports have not answered for long, and has those of
// others tried, a few at a time. A worker that has only one port is never returned, because a
// firewall may refuse connections to it.
func (p *peerPorts) gone(workers []registry.WorkerInfo) map[registry.WorkerRef]bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	gone := make(map[registry.WorkerRef]bool)
	for _, i := range rand.Perm(len(workers)) { // everybody's turn comes
		w := workers[i]
		which := peer{w.Instance, peerURL(w)}
		switch port := p.ports[which]; {
		case which.url == "" && (w.Port <= 0 || onManyMachines(w.IP)): // it says nothing
		case port == nil:
			if port = new(peerPort); p.try(which, port, maxIdleTries) {
				p.ports[which] = port
			}
		case port.gone && which.url != "" && p.opts.Now().Sub(port.since) >= portGone:
			gone[w.WorkerRef] = true
		}
	}
	return gone
}

// try begins an attempt, unless there are as many as most. The caller holds mu.
func (p *peerPorts) try(which peer, port *peerPort, most int) bool {
	if p.trying >= most || p.ctx == nil || p.ctx.Err() != nil {
		return false
	}
	p.trying++
	port.trying = make(chan struct{})
	p.tries.Go(func() { // ends after portTime, or with p.ctx
		ctx, cancel := context.WithTimeout(p.ctx, portTime)
		defer cancel()
		err := p.knock(ctx, which)
		if p.ctx.Err() != nil {
			err = errNoEvidence
		}
		p.tried(which, port, err)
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

func (p *peerPorts) knock(ctx context.Context, which peer) error {
	for _, w := range p.opts.State.Registry().Workers(which.instance) {
		if peerURL(w) != which.url || w.Unverified {
			continue
		}
		err := p.opts.PeerAnswers(ctx, which.url, w.Address())
		if err != nil && which.url == "" && micros(p.opts.Now())-w.LastHeard <= registry.DefaultSuspectAfter {
			return errNoEvidence // it speaks: only its port is closed
		}
		return err
	}
	return errNoEvidence
}

// tried records the result of an attempt, and tells those who wait for it.
func (p *peerPorts) tried(which peer, port *peerPort, err error) {
	if err == nil {
		p.reached.Store(true)
	}
	gone := errors.Is(err, syscall.ECONNREFUSED) || err != nil && err != errNoEvidence && p.reached.Load()
	if gone || port.gone {
		p.opts.State.Registry().SetPeerRefuses(which.instance, which.url, gone)
	}
	if gone && !port.gone {
		p.opts.Logger.Info(
			"engine is unreachable on its P2P port; ranking the engine last in lookups and excluding it from P2P "+
				"transfers",
			"instance", which.instance, "peer_init_url", which.url, "error", err)
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	if gone && !port.gone {
		port.since = p.opts.Now()
	}
	port.gone = gone
	switch {
	case err == nil:
		port.until = p.opts.Now().Add(portFresh)
	case err == errNoEvidence:
		delete(p.ports, which)
	case !gone:
		port.until = p.opts.Now().Add(portVague)
	}
	close(port.trying)
	port.trying = nil
	p.trying--
}

// serve allows attempts until ctx ends.
func (p *peerPorts) serve(ctx context.Context) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.ctx = ctx
}

// Gone returns those of the silent workers that are gone, as far as it is known by now.
func (s *Server) Gone(silent []registry.WorkerInfo) map[registry.WorkerRef]bool {
	return s.peers.gone(silent)
}
