package verify

import (
	"context"
	"fmt"
	"net/http"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/internal/encoding/pluginwire"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file has the move check. Its result belongs to the destination, where the output is compared.

// maxCopyAttempts limits the attempts of a copy that exceeds the replicas' --changes-per-second.
const maxCopyAttempts = 10

// route is a pair of engines between which prompts are copied.
type route struct{ source, destination *engine }

// checkMoves adds the move check to every engine that has had its other checks.
func (v *verifier) checkMoves(ctx context.Context, engines []*engine) {
	var candidates []*engine
	for _, e := range engines {
		switch {
		case e.nextCheck() != moveCheck:
		case v.NoMove:
			e.skipMove("--no-move is set")
		case e.usesMPServer || e.holder.isMPServer:
			e.skipMove("it is checked only between in-process engines")
		case worstOf(e.checks) != Passed:
			e.skipMove("the other checks must pass first")
		default:
			candidates = append(candidates, e)
		}
	}
	if len(candidates) == 0 || ctx.Err() != nil {
		return
	}
	workers, err := v.Cluster.Workers()
	if err != nil {
		for _, e := range candidates {
			e.record(ctx, explainQuery(err).check(moveCheck))
		}
		return
	}
	for _, wave := range schedule(groupForMoves(candidates, workers)) {
		inParallel(wave, func(_ int, r route) {
			if ctx.Err() != nil {
				return
			}
			v.Progress(fmt.Sprintf("copying from %s to %s", r.source.holder.instance, r.destination.holder.instance))
			r.destination.record(ctx, v.checkMove(ctx, r))
		})
	}
}

func (e *engine) skipMove(reason string) {
	e.checks = append(e.checks, skip("%s", reason).check(moveCheck))
}

// groupForMoves returns the groups of at least two engines that appear to run the same model. It skips the check of
// all other engines.
func groupForMoves(engines []*engine, workers httpapi.Workers) [][]*engine {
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
				hasPlugin = hasPlugin && w.Plugin
			}
		}
		switch {
		case k.ranks == 0 || !hasP2P:
			e.skipMove("the engine has no P2P")
		case !e.hasCPUCache:
			e.skipMove("the engine has no CPU cache")
		case !hasPlugin:
			e.skipMove("without the engine plugin, a copy takes memory until the engine restarts")
		case slices.ContainsFunc(groups[k], func(o *engine) bool { return o.holder.instance == e.holder.instance }):
			e.skipMove("an earlier URL leads to the same engine")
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
			group[0].skipMove("it needs a second engine that has passed, with P2P and the same model and ranks")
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

// checkMove checks that the destination gives the source's output for the prompts that are copied to it.
func (v *verifier) checkMove(ctx context.Context, r route) Check {
	source := r.source.holder.instance
	if r.destination.fit(r.source.prefixTokens) < r.source.prefixTokens {
		return skip("the prompts of %s exceed this engine's --max-model-len", source).check(moveCheck)
	}
	c := comparison{wording: wording{
		name: moveCheck, when: "after a copy from " + source,
		damaged: "Do not move prompts between these engines. Check that they have the same versions of LMCache and " +
			"NIXL, and the same parallelism, and check the network between them. If this repeats, report it as a bug.",
		noisy:     "Check that both engines have the same weights, and run the command again when they are idle.",
		notLoaded: "Check that both engines have the same settings, and that this one's cache has room for the copies.",
	}}
	f := r.destination.compare(ctx, &c, func(round int) (*trial, *finding) { return v.copyTrial(ctx, r, round) })
	if f != nil {
		return f.check(moveCheck)
	}
	return c.check()
}

// copyTrial copies the prompts of a trial to the destination. The first round uses those that the source has stored
// for an earlier check, unless it has evicted them since.
func (v *verifier) copyTrial(ctx context.Context, r route, round int) (*trial, *finding) {
	t := r.source.trial
	isEvicted := func(p prompt) bool {
		s, _ := v.lookUp(r.source, p.tokens)
		return !s.isInMemory()
	}
	if round > 0 || slices.ContainsFunc(t.prompts, isEvicted) {
		var f *finding
		t, f = v.storeTrial(ctx, r.source)
		if f != nil {
			return nil, doubt("the source %s failed: %s", r.source.holder.instance, f.detail).advise(f.advice)
		}
	}
	for _, p := range t.prompts {
		if err := v.copyPrompt(ctx, r, p); err != nil {
			return nil, explainCopy(r.source.holder.instance, err)
		}
	}
	return t, nil
}

func (v *verifier) copyPrompt(ctx context.Context, r route, p prompt) error {
	tokens := p.tokens[:r.source.prefixTokens]
	for attempt := 1; ; attempt++ {
		err := v.Cluster.Copy(r.source.holder.instance, r.destination.holder.instance, tokens)
		isLimited := asClusterError(err).Status == http.StatusTooManyRequests
		if !isLimited || attempt == maxCopyAttempts || !backoff.Sleep(ctx, v.IndexWait/maxCopyAttempts) {
			return err
		}
	}
}

// explainCopy returns the finding for a copy that kvctrl has refused, or that has failed.
func explainCopy(source string, err error) *finding {
	const detail = "cannot copy from %s: %v"
	switch refusal := asClusterError(err); {
	case refusal.Status == http.StatusForbidden:
		return doubt("this API token may not move prompts").
			advise("Use an API token that has the role operate, or skip this check with --no-move.")
	case pluginwire.IsIncompatible(refusal.Detail):
		return skip(detail, source, err)
	case slices.Contains([]string{"unreachable", "timeout", "not_arrived", "wrong_p2p_address"}, refusal.Code):
		return failure(detail, source, err).
			advise("Check each engine's p2p_host. The replicas must be able to reach its lmcache_worker_ports, " +
				"p2p_init_ports and p2p_lookup_ports, and the engines must be able to reach each other on all ports.")
	case slices.Contains([]string{"worker_error", "partial", "no_effect", "disagree", "bad_answer"}, refusal.Code):
		return failure(detail, source, err).
			advise("See the logs of both engines. They must be able to reach each other on all ports.")
	}
	return doubt(detail, source, err).advise("Check kvctrld status, and run the command again.")
}
