package jobs

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/evidence"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

const (
	// maxSourceProbes is how many passes probe the drained server before the drain gives up.
	maxSourceProbes = 5
	// promptsPerProbe is how many prompts a probe tries. The server may have evicted one without our knowledge.
	promptsPerProbe = 3
	// maxProbeChunks is enough chunks to find that many prompts.
	maxProbeChunks = 1024
	// recentReport is the age up to which a peer's report makes a probe unnecessary.
	recentReport = directory.ReportLag / 2
)

// probeServers probes the drained server if necessary, and the silent peers on whose copies the drain relies.
func (d *drain) probeServers(then func()) {
	d.enter(phaseProbe)
	d.freshAfter = d.Now().Add(-recentReport)
	held := map[string][]*wantedChunk{} // by server ID
	for w := range d.tracked() {
		if w.copy != nil {
			held[w.copy.server] = append(held[w.copy.server], w)
		}
	}
	var silent []*target
	for _, t := range d.targets {
		if len(held[t.ID]) > 0 && t.status.Reachable && d.streams.tracker(t.ID).LastReport().Before(d.freshAfter) {
			silent = append(silent, t)
		}
	}
	probed := joinAll(len(silent)+1, then)
	for _, t := range silent {
		d.probePeer(t, held[t.ID], probed)
	}
	d.probeSource(probed)
}

// probePeer probes a peer with the prompts of the chunks that it holds for the drained server. A peer that never
// evicts is not probed, because a prompt that it lacks after all would stay in its buffer.
func (d *drain) probePeer(t *target, held []*wantedChunk, then func()) {
	var prefixes []*prefix
	if !t.status.BufferOnly {
		prefixes, _ = groupIntoPrefixes(held[:min(len(held), maxProbeChunks)], d.tokens())
	}
	d.probe(t.Server, prefixes, func(possible bool) {
		d.peers[t.ID].cannotProbe = !possible
		then()
	})
}

// probeSource probes the drained server if sourceNeedsProbe is true.
func (d *drain) probeSource(then func()) {
	if !d.sourceNeedsProbe() {
		then()
		return
	}
	d.source.probes++
	// If the first attempt has failed, only other replicas may have the token IDs.
	resolve := &plan.ResolveParents{Fetch: d.source.probes == 2}
	d.Do(resolve, func() {
		if resolve.Err != nil {
			d.stop(resolve.Err)
			return
		}
		prefixes := d.prefixesInL1(d.server.ID, withoutWindow(d.scope), byValue, nil)
		requests := d.heldParts(d.server.ID, prefixes)
		if len(requests) == 0 {
			requests = d.smallestLoads(prefixes)
		}
		d.streams.probe(d.server, requests, func(probeOutcome) { then() })
	})
}

// smallestLoads returns probes for a drained server that has the beginning of no prompt in L1. That is common with
// P2P, because a server keeps no copy of a system prompt that it reads from a peer. The first probes load a single
// chunk from wherever it is. In case that fails, the others extend to a chunk that the server holds itself.
func (d *drain) smallestLoads(prefixes []*prefix) []plan.Prompt {
	if len(prefixes) == 0 { // The server has its chunks only in L2.
		prefixes = d.probePrefixes(chunks.WithoutDurableCopy)
	}
	if len(prefixes) == 0 { // It seems to have none, but can load another server's.
		prefixes = d.probePrefixes(chunks.MissingInL1)
	}
	var heads, longer []plan.Prompt
	for _, p := range prefixes {
		l := &load{prefix: p}
		var known bool
		if l.hashes, known = d.chain(p.wanted[len(p.wanted)-1].Hash); known { // the earliest of the server's chunks
			l.tokens, known = d.tokenIDs(l.hashes)
		}
		if !known {
			continue
		}
		if heads = append(heads, l.request(1)); len(l.hashes) > 1 {
			longer = append(longer, l.request(len(l.hashes)))
		}
		if len(heads) == promptsPerProbe {
			break
		}
	}
	return append(heads, longer...)
}

// probePrefixes returns prefixes that cover some of the chunks that a selection picks for the drained server.
func (d *drain) probePrefixes(selection chunks.Selection) []*prefix {
	selected := page{size: maxProbeChunks, order: byValue}
	for _, c := range d.Directory.Chunks().EachCandidate([]string{d.server.ID}, selection, withoutWindow(d.scope)) {
		selected.add(&wantedChunk{Candidate: *c})
	}
	prefixes, _ := groupIntoPrefixes(selected.chunks, d.tokens())
	return prefixes
}

// sourceNeedsProbe reports whether only a new report can show that the drained server's earlier ones have arrived.
// Equal key counts are enough for a drain without a minimum, unless the server has had a backlog.
func (d *drain) sourceNeedsProbe() bool {
	needsProof := d.job.Copy.MinSavedPPM > 0 && d.source.unverified && !d.progress.IndexIncomplete
	return (needsProof || d.source.behind) && d.source.probes < maxSourceProbes
}

// probe has a server prefetch what it holds of the first few prefixes, until one is found. possible is false if the
// server cannot be made to report: it has no engine, or there is no prompt that LMCache can prefetch.
func (d *drain) probe(server directory.Server, prefixes []*prefix, then func(possible bool)) {
	d.streams.probe(server, d.heldParts(server.ID, prefixes), func(outcome probeOutcome) {
		then(outcome == probeExecuted || outcome == probeFailed) // After a failure, the next pass tries again.
	})
}

// heldParts returns requests for the first few prefixes whose beginning a server has in L1.
func (d *drain) heldParts(server string, prefixes []*prefix) (requests []plan.Prompt) {
	for _, p := range prefixes {
		if request, held := d.heldPart(server, &load{prefix: p}); held {
			if requests = append(requests, request); len(requests) == promptsPerProbe {
				break
			}
		}
	}
	return requests
}

// isCurrent reports whether the index of a peer is known to be up to date. That takes a timely report from the latest
// phaseProbe or later. If the peer cannot be probed, its silence and its key count have to suffice.
func (d *drain) isCurrent(p *peer, stream *evidence.Tracker) bool {
	_, silent := stream.Surplus()
	return stream.TimelySince(d.freshAfter) || p.cannotProbe && silent && stream.State() != evidence.Delayed
}
