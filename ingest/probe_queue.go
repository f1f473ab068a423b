package ingest

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// This file schedules the probes that no lookup waits for. Without heartbeats, dead engines may never expire, so any
// number of them must not delay the detection of the next death.

// The limits of one pass of reprobe.
const (
	maxSilentProbes    = 1024 // of silent engines that lookups still offer
	maxRecoveryProbes  = 256  // of unresponsive engines
	maxReferenceProbes = 4    // of engines that send messages, until one has responded
)

// reprobe replaces the queue of background probes, and discards unused probe state. It is called on every periodic
// pass.
func (p *peerPorts) reprobe() {
	now := time.Now()
	if now.Sub(p.lastReprobe) < reprobeInterval {
		return
	}
	p.lastReprobe = now
	silent, active := probeTargets(p.opts.State.Registry().Workers(""), p.opts.Now())

	p.mu.Lock()
	defer p.mu.Unlock()
	p.discardUnused(silent, now)
	if len(silent) > 0 && !p.anyReached.Load() {
		for _, target := range active[:min(len(active), maxReferenceProbes)] {
			p.startReferenceProbe(target)
		}
	}
	p.queue = append(p.due(silent, now), p.unresponsivePeers(active)...)
	p.startQueuedProbes()
}

// startReferenceProbe probes an engine that is known to be alive, because timeouts prove nothing until some engine has
// responded. A failure does not count against it. The caller holds mu.
func (p *peerPorts) startReferenceProbe(target peer) {
	if p.ctx == nil || p.ctx.Err() != nil {
		return
	}
	p.probes.Go(func() { // ends before the next pass
		ctx, cancel := context.WithTimeout(p.ctx, probeTimeout)
		defer cancel()
		if err := p.probe(ctx, target); err == nil {
			p.anyReached.Store(true)
		}
	})
}

// probeTargets returns the peers that have been silent for a long time, and the others. Low ranks come first, because
// one unresponsive rank makes its engine suspect. Otherwise, the order is random.
func probeTargets(workers []registry.WorkerInfo, now time.Time) (silent, active []peer) {
	order := rand.Perm(len(workers))
	slices.SortFunc(order, func(a, b int) int { return cmp.Compare(workers[a].Worker, workers[b].Worker) })
	listed := make(map[peer]bool, len(workers))
	for _, i := range order {
		target, ok := probeTarget(workers[i])
		if !ok || listed[target] {
			continue
		}
		listed[target] = true
		if micros(now)-workers[i].LastSeen > registry.DefaultSuspectAfter {
			silent = append(silent, target)
		} else {
			active = append(active, target)
		}
	}
	return silent, active
}

// probeTarget returns the peer that stands for a worker. ok is false if a probe would prove nothing.
func probeTarget(w registry.WorkerInfo) (target peer, ok bool) {
	target = peer{w.Instance, peerURL(w)}
	if w.Unverified {
		return target, false
	}
	if target.url != "" {
		return target, true
	}
	// Only the command port is left, and an ambiguous address may lead to another machine.
	return target, w.Port > 0 && !isAmbiguousHost(w.IP)
}

// discardUnused deletes outdated results. Those of silent peers stay, because their age decides whose turn is next.
// The caller holds mu.
func (p *peerPorts) discardUnused(silent []peer, now time.Time) {
	isSilent := setOf(silent)
	for target, port := range p.ports {
		if !isSilent[target] && p.isDue(port, now) {
			delete(p.ports, target)
		}
	}
}

// isDue reports whether a peer that is not known to be unresponsive needs a new probe. port may be nil.
func (p *peerPorts) isDue(port *peerPort, now time.Time) bool {
	switch {
	case port == nil:
		return true
	case port.probeDone != nil, port.unresponsive:
		return false
	}
	isOutdated := now.Sub(port.probedAt) > silentProbeInterval
	canBeDecidedNow := port.inconclusive && p.anyReached.Load()
	return isOutdated || canBeDecidedNow
}

// due returns the silent peers to probe next, the least recently probed first. The caller holds mu.
func (p *peerPorts) due(silent []peer, now time.Time) []peer {
	var unknown, known []peer
	for _, target := range silent {
		if port := p.ports[target]; port == nil {
			unknown = append(unknown, target)
		} else if p.isDue(port, now) {
			known = append(known, target)
		}
	}
	slices.SortFunc(known, p.compareLastProbes)
	due := append(unknown, known...)
	return due[:min(len(due), maxSilentProbes)]
}

// unresponsivePeers returns the unresponsive peers to probe again. Those that send messages come first, because they
// have probably recovered. The caller holds mu.
func (p *peerPorts) unresponsivePeers(active []peer) []peer {
	isActive := setOf(active)
	var first, rest []peer
	for target, port := range p.ports {
		switch {
		case !port.unresponsive || port.probeDone != nil:
		case isActive[target]:
			first = append(first, target)
		default:
			rest = append(rest, target)
		}
	}
	slices.SortFunc(first, p.compareLastProbes)
	slices.SortFunc(rest, p.compareLastProbes)
	all := append(first[:min(len(first), maxRecoveryProbes/2)], rest...)
	return all[:min(len(all), maxRecoveryProbes)]
}

func (p *peerPorts) compareLastProbes(a, b peer) int {
	return p.ports[a].probedAt.Compare(p.ports[b].probedAt)
}

// startQueuedProbes starts as many probes from the queue as the limit allows. The caller holds mu.
func (p *peerPorts) startQueuedProbes() {
	for ; len(p.queue) > 0; p.queue = p.queue[1:] {
		target := p.queue[0]
		port := cmp.Or(p.ports[target], new(peerPort))
		if port.probeDone == nil {
			started := p.startProbe(target, port, maxBackgroundProbes)
			if !started {
				return
			}
		}
		p.ports[target] = port
	}
}

func setOf(peers []peer) map[peer]bool {
	set := make(map[peer]bool, len(peers))
	for _, target := range peers {
		set[target] = true
	}
	return set
}
