package api

import (
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// This file explains the cases in which the fleet holds a prefix of the diagnosed prompt for the requested model.

// explainHit reports whether a lookup finds a prefix of the prompt. If so, it sets d.holders and adds a reason that
// describes the longest prefix. It adds further reasons if that prefix depends on an engine's GPU memory, or if the
// MP server is draining.
func (d *diagnoser) explainHit() bool {
	d.holders = slices.DeleteFunc(slices.Clone(d.allHolders), func(holder prefixHolder) bool {
		return !holder.isRequested || !holder.registered
	})
	if len(d.holders) == 0 {
		return false
	}
	heldInScope := slices.ContainsFunc(d.holders, func(holder prefixHolder) bool { return d.inScope(holder.Instance) })
	if heldInScope {
		d.holders = slices.DeleteFunc(d.holders, func(holder prefixHolder) bool { return !d.inScope(holder.Instance) })
	}
	best := slices.MaxFunc(d.holders, func(a, b prefixHolder) int { return a.Tokens - b.Tokens })
	name := best.holderName()
	if best.needsGPU {
		name += ", together with the GPU cache of an engine,"
	}
	numTokens := len(d.request.Tokens)
	cacheableTokens := numTokens - numTokens%d.Size // MP servers never store the last, partial chunk.
	switch {
	case !heldInScope:
		d.Add("held_elsewhere", "Route this prompt to the server that has it. If it is in a shared pool that this "+
			"server mounts, load it with kvctrld prefetch.",
			"%s has the first %d tokens, but MP server %q has none", name, best.Tokens, d.instance)
	case best.Tokens == cacheableTokens:
		d.Add("held", "No action needed: a lookup with this model, tenant and world size finds the prompt.",
			"%s has the whole prompt (%s)", name, best.describe())
	default:
		d.Add("held_partly", "No action needed if no engine has served the rest of the prompt yet. Otherwise the "+
			"rest was evicted: increase the servers' capacity (--l1-size-gb, --l2-adapter), or raise "+
			"the tenant's quota.",
			"%s has the first %d of %d tokens (%s)", name, best.Tokens, numTokens, best.describe())
	}
	if best.needsGPU {
		d.Add("continues_gpu", "Route the prompt to an engine that has its start in GPU memory. Any other engine "+
			"computes the missing chunks and stores them again.",
			"%s lacks the first chunks, so only an engine that has them in GPU memory can load the rest",
			best.holderName())
	}
	d.explainDraining(d.instance, best.Instance)
	return true
}

// explainDraining adds a reason for the first of the given MP servers that is being drained or has been drained.
func (d *diagnoser) explainDraining(serverIDs ...string) {
	for _, id := range serverIDs {
		mark := d.server.opts.Directory.CopyMark(id)
		if !mark.Drain {
			continue
		}
		_, description, nextStep := d.server.describeDrain(id, mark)
		advice := nextStep + ", or return it to service: kvctrld undrain " + id + "."
		d.Add("draining", strings.ToUpper(advice[:1])+advice[1:],
			"MP server %q %s: it is not used as a copy target, and ranks last among equal matches", id, description)
		return
	}
}

// explainMultiNodeShortfall adds a reason if a multi-node engine cannot load the whole prefix that one of its MP
// servers holds, because another of its servers holds less. If the lookup is a hit, only servers in scope count.
func (d *diagnoser) explainMultiNodeShortfall(isHit bool) bool {
	i := slices.IndexFunc(d.shortfalls, func(shortfall directory.Shortfall) bool {
		return d.inScope(shortfall.Server) || d.inScope(shortfall.Limiter)
	})
	if i < 0 && (isHit || len(d.shortfalls) == 0) {
		return false
	}
	shortfall := d.shortfalls[max(i, 0)]
	if _, registered := d.server.opts.Directory.Server(shortfall.Limiter); !registered {
		d.Add("server_gone", "Check that the server is running and can reach this port, and that the pod map "+
			"(--kv-events-map) has its current instance ID.",
			"MP server %q has its part of the first %d tokens, but its multi-node engine also needs MP server %q, "+
				"which is not registered", shortfall.Server, shortfall.Chunks*d.Size, shortfall.Limiter)
		return true
	}
	d.Add("ranks_missing", "A multi-node engine can load only the prefix that all of its MP servers hold. The "+
		"missing parts were evicted, or their events were lost. Lookups will find them after the engine stores "+
		"them again.",
		"MP server %q has its part of the first %d tokens, but MP server %q of the same multi-node engine has %d",
		shortfall.Server, shortfall.Chunks*d.Size, shortfall.Limiter, shortfall.LimiterChunks*d.Size)
	return true
}
