package jobs

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/evidence"
	"github.com/kvctrl/kvctrl/coordinator/plan"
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
func (d *drain) probeServers(t *plan.Task) error {
	d.enter(phaseProbe)
	d.freshAfter = d.Now().Add(-recentReport)
	held := map[string][]*wantedChunk{} // by server ID
	for w := range d.tracked() {
		if w.copy != nil {
			held[w.copy.server] = append(held[w.copy.server], w)
		}
	}
	probes := t.NewGroup()
	for _, peer := range d.targets {
		reliedOn := len(held[peer.ID]) > 0 && peer.status.Reachable
		if reliedOn && d.streams.tracker(peer.ID).LastReport().Before(d.freshAfter) {
			probes.Go(func(t *plan.Task) error {
				d.probePeer(t, peer, held[peer.ID])
				return nil
			})
		}
	}
	if d.sourceNeedsProbe() {
		probes.Go(d.probeSource)
	}
	return probes.Wait()
}

// probePeer probes a peer with the prompts of the chunks that it holds for the drained server. A peer that never
// evicts is not probed, because a prompt that it lacks after all would stay in its buffer.
func (d *drain) probePeer(t *plan.Task, peer *target, held []*wantedChunk) {
	var prefixes []*prefix
	if !peer.status.BufferOnly {
		prefixes, _ = groupIntoPrefixes(held[:min(len(held), maxProbeChunks)], d.tokens())
	}
	d.peers[peer.ID].cannotProbe = !d.probe(t, peer.Server, prefixes)
}

// probeSource probes the drained server.
func (d *drain) probeSource(t *plan.Task) error {
	d.source.probes++
	// If the first attempt has failed, only other replicas may have the token IDs.
	if err := resolveParents(t, plan.ResolveParents{Fetch: d.source.probes == 2}); err != nil {
		return err
	}
	prefixes := d.prefixesInL1(d.server.ID, withoutWindow(d.scope), byValue, nil)
	requests := d.heldParts(d.server.ID, prefixes)
	if len(requests) == 0 {
		requests = d.smallestLoads(prefixes)
	}
	d.streams.probeServer(t, d.server, requests)
	return nil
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
		resolved := &resolvedPrefix{prefix: p}
		var known bool
		resolved.hashes, known = d.chain(p.wanted[len(p.wanted)-1].Hash) // the earliest of the server's chunks
		if known {
			resolved.tokens, known = d.tokenIDs(resolved.hashes)
		}
		if !known {
			continue
		}
		heads = append(heads, resolved.request(1))
		if len(resolved.hashes) > 1 {
			longer = append(longer, resolved.request(len(resolved.hashes)))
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
		if !isSuperseded(d.Directory, d.server.ID, &c.Family) {
			selected.add(&wantedChunk{Candidate: *c})
		}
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
func (d *drain) probe(t *plan.Task, server directory.Server, prefixes []*prefix) (possible bool) {
	outcome := d.streams.probeServer(t, server, d.heldParts(server.ID, prefixes))
	return outcome == probeExecuted || outcome == probeFailed // After a failure, the next pass tries again.
}

// heldParts returns requests for the first few prefixes whose beginning a server has in L1.
func (d *drain) heldParts(server string, prefixes []*prefix) (requests []plan.Prompt) {
	for _, p := range prefixes {
		if request, held := d.heldPart(server, p); held {
			requests = append(requests, request)
			if len(requests) == promptsPerProbe {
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
	if stream.TimelySince(d.freshAfter) {
		return true
	}
	return p.cannotProbe && silent && stream.State() != evidence.Delayed
}
