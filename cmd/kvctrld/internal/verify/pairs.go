package verify

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
)

// This file pairs engines for the move and peer checks. The result of such a check belongs to the destination, where
// the output is compared.

const (
	damagedTransferAdvice = "Check that they have the same versions of LMCache and NIXL, and the same parallelism, " +
		"and check the network between them. If this repeats, report it as a bug."
	noisyPairAdvice = "Check that both engines have the same weights, and run the command again when they are idle."
)

// route is a pair of engines between which prompts are transferred.
type route struct{ source, destination *engine }

// pairedCheck is a check that needs two engines.
type pairedCheck struct {
	name  string
	step  string // what it does, for the progress line
	needs string // what a second engine must have
	run   func(context.Context, route) Check
}

// checkPairs adds a check to each of the candidates, with another candidate as the source.
func (v *verifier) checkPairs(ctx context.Context, candidates []*engine, c pairedCheck) {
	if len(candidates) == 0 || ctx.Err() != nil {
		return
	}
	workers, err := v.Cluster.Workers()
	if err != nil {
		for _, e := range candidates {
			e.record(ctx, explainQuery(err).check(c.name))
		}
		return
	}
	for _, wave := range schedule(c.group(candidates, workers)) {
		inParallel(wave, func(_ int, r route) {
			source := r.source.holder.instance
			switch {
			case ctx.Err() != nil:
			case r.destination.fit(r.source.prefixTokens) < r.source.prefixTokens:
				r.destination.skipCheck(fmt.Sprintf("the prompts of %s exceed this engine's --max-model-len", source))
			default:
				v.Progress(fmt.Sprintf("%s from %s to %s", c.step, source, r.destination.holder.instance))
				r.destination.record(ctx, c.run(ctx, r))
			}
		})
	}
}

// group returns the groups of at least two engines that appear to run the same model. It skips the check of all other
// engines.
func (c pairedCheck) group(engines []*engine, workers httpapi.Workers) [][]*engine {
	type kind struct {
		name, path string // Pods often mount different models at the same path.
		ranks      int
	}
	var kinds []kind
	groups := map[kind][]*engine{}
	for _, e := range engines {
		k := kind{name: e.model.Name, path: e.model.Path}
		hasP2P := true
		hasPlugin := true
		for _, w := range workers.Workers {
			if w.Instance == e.holder.instance {
				k.ranks++
				hasP2P = hasP2P && w.PeerInitURL != nil && *w.PeerInitURL != ""
				hasPlugin = hasPlugin && w.PluginProtocol >= pluginwire.OldestSupported
			}
		}
		e.ranks = k.ranks
		switch {
		case k.ranks == 0 || !hasP2P:
			e.skipCheck("the engine has no P2P")
		case !e.hasCPUCache:
			e.skipCheck("the engine has no CPU cache")
		case !hasPlugin:
			e.skipCheck("without the engine plugin, a copy takes memory until the engine restarts")
		case slices.ContainsFunc(groups[k], func(o *engine) bool { return o.holder.instance == e.holder.instance }):
			e.skipCheck("an earlier URL leads to the same engine")
		default:
			if groups[k] == nil {
				kinds = append(kinds, k)
			}
			groups[k] = append(groups[k], e)
		}
	}
	var result [][]*engine
	for _, k := range kinds {
		if group := groups[k]; len(group) > 1 {
			result = append(result, group)
		} else {
			group[0].skipCheck(
				fmt.Sprintf("it needs a second engine that has passed, with %s and the same model and ranks", c.needs))
		}
	}
	return result
}

// schedule returns a route from each engine to the next of its group, in waves in which no engine appears twice.
func schedule(groups [][]*engine) (waves [3][]route) {
	for _, group := range groups {
		last := len(group) - 1
		for i := range last {
			waves[i%2] = append(waves[i%2], route{group[i], group[i+1]})
		}
		waves[2] = append(waves[2], route{group[last], group[0]})
	}
	return waves
}

// storeOnSource returns a new trial, whose prompts only the source has.
func (v *verifier) storeOnSource(ctx context.Context, r route) (*trial, *finding) {
	t, f := v.storeTrial(ctx, r.source)
	if f != nil {
		return nil, doubt("the source %s failed: %s", r.source.holder.instance, f.detail).advise(f.advice)
	}
	return t, nil
}
