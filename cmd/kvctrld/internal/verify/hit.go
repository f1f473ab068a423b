package verify

import (
	"context"

	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
)

// This file has the hit check.

const (
	installPlugin = "Install version " + supported.Plugin + " or later of the engine plugin kvctrl-lmcache, " +
		"and restart the engine."
	stopTraffic   = "Take the engine out of service, because its cache hits give wrong answers. "
	retryWhenIdle = "Run the command again when the engine is idle."
)

// checkHit checks that the engine gives the same output when it loads the prompts that it has stored.
func (v *verifier) checkHit(ctx context.Context, e *engine) Check {
	c := comparison{name: hitCheck, when: "after a cache hit",
		damaged: e.damageAdvice(), noisy: retryWhenIdle, notLoaded: e.notLoadedAdvice()}
	if f := e.compare(ctx, &c, func(round int) (*trial, *finding) { return v.trialFor(ctx, e, round) }); f != nil {
		return f.check(hitCheck)
	}
	check := c.check()
	if check.Result == Passed {
		return check.withTimes(c.loaded, c.computed)
	}
	return check
}

func (e *engine) damageAdvice() string {
	switch {
	case !e.hasPlugin() && e.usesMPServer:
		return stopTraffic + installPlugin
	case !e.hasPlugin():
		return stopTraffic + "The likely cause is LMCache issue 4463, which copies only half of each block. " +
			installPlugin
	case e.usesMPServer:
		return stopTraffic + "Check that it has the current engine plugin, and that its MP server runs a supported " +
			"version of LMCache, with working GPU kernels and no lossy serde, and restart both. If this repeats, " +
			"report it as a bug."
	}
	return stopTraffic + "Check that it runs a supported pair of vLLM and LMCache, and restart it without the " +
		"files in its local_disk, which it would recover. If this repeats, report it as a bug."
}

func (e *engine) notLoadedAdvice() string {
	switch {
	case !e.hasPlugin():
		return installPlugin + " If it has that, check its --kv-transfer-config, and that its log says that " +
			"kvctrl-lmcache is active."
	case e.usesMPServer:
		return "Check in the engine's log that it is connected to its MP server, and in the server's log that it " +
			"has room for new chunks."
	}
	return "Check in the engine's log that LMCache stores chunks. Its cache must have room for a few dozen, and " +
		"it must load short prompts, which min_retrieve_tokens prevents."
}
