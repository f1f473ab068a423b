package verify

import (
	"context"
	"fmt"
)

// This file has the peer check. The source stores new prompts, and the destination can load them only by reading them.

// checkPeers adds the peer check to every engine that has had all other checks. It sends no request to an engine that
// does not read from its peers.
func (v *verifier) checkPeers(ctx context.Context, engines []*engine) {
	var candidates []*engine
	for _, e := range engines {
		switch {
		case e.nextCheck() != peerCheck:
		case e.usesMPServer || e.holder.isMPServer:
			e.skipCheck("it is checked only between in-process engines")
		case !e.readsPeers:
			e.skipCheck("the plugin's reads from peers are off")
		case !e.hasPassedOwnChecks():
			e.skipCheck("the other checks must pass first")
		default:
			candidates = append(candidates, e)
		}
	}
	v.checkPairs(ctx, candidates,
		pairedCheck{name: peerCheck, step: "checking reads", needs: "reads from peers", run: v.checkPeer})
}

// checkPeer checks that the destination gives the source's output for the prompts that it reads from the source.
func (v *verifier) checkPeer(ctx context.Context, r route) Check {
	reader := r.destination
	source := r.source.holder.instance
	if reader.incompatible == r.source {
		return skip("%s has other weights or settings", source).check(peerCheck)
	}
	c := comparison{wording: wording{
		name: peerCheck, when: "after a read from " + source,
		damaged: "Remove enable_async_loading from these engines, and restart them without the files in their " +
			"local_disk, because wrong chunks spread. " + damagedTransferAdvice,
		noisy: noisyPairAdvice,
		notLoaded: fmt.Sprintf("This engine's log says why it does not read from %s. Both engines need the same "+
			"weights and settings, and must be able to reach each other on all ports. "+
			"After a failure, wait 30 s before you run the command again.", source),
	}}
	before := reader.readCounters(ctx)
	if f := reader.compare(ctx, &c, func(int) (*trial, *finding) { return v.storeOnSource(ctx, r) }); f != nil {
		return f.check(peerCheck)
	}
	check := c.check()
	if check.Result != Passed {
		return check
	}
	// A remote store that both engines use serves the prompts even if every read fails.
	reads, ok := peerReadsBetween(before, reader.readCounters(ctx))
	reads /= reader.ranks // Each rank counts its own.
	if ok && 2*reads < len(c.loaded) {
		return doubt("the engine has read only %d of the %d loaded prompts, so the others came from a shared store",
			reads, len(c.loaded)).advise(c.notLoaded).check(peerCheck)
	}
	return check.withTimes(c.loaded, reader.trial.computed) // The source may have another GPU, or another load.
}
