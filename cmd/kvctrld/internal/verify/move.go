package verify

import (
	"context"
	"net/http"
	"slices"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file has the move check.

// maxCopyAttempts limits the attempts of a copy that exceeds the replicas' --changes-per-second.
const maxCopyAttempts = 10

// checkMoves adds the move check to every engine that has had its own checks.
func (v *verifier) checkMoves(ctx context.Context, engines []*engine) {
	var candidates []*engine
	for _, e := range engines {
		switch {
		case e.nextCheck() != moveCheck:
		case v.NoMove:
			e.skipCheck("--no-move is set")
		case e.usesMPServer || e.holder.isMPServer:
			e.skipCheck("it is checked only between in-process engines")
		case !e.hasPassedOwnChecks():
			e.skipCheck("the other checks must pass first")
		default:
			candidates = append(candidates, e)
		}
	}
	v.checkPairs(ctx, candidates, pairedCheck{name: moveCheck, step: "copying", needs: "P2P", run: v.checkMove})
}

// checkMove checks that the destination gives the source's output for the prompts that are copied to it.
func (v *verifier) checkMove(ctx context.Context, r route) Check {
	source := r.source.holder.instance
	c := comparison{
		name: moveCheck, when: "after a copy from " + source,
		damaged:   "Do not move prompts between these engines. " + damagedTransferAdvice,
		noisy:     noisyPairAdvice,
		notLoaded: "Check that both engines have the same settings, and that this one's cache has room for the copies."}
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
		t, f = v.storeOnSource(ctx, r)
		if f != nil {
			return nil, f
		}
	}
	for _, p := range t.prompts {
		if err := v.copyPrompt(ctx, r, p); err != nil {
			if pluginwire.IsIncompatible(asClusterError(err).Detail) {
				r.destination.incompatible = r.source
			}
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
