package e2e

import (
	"net/http"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// writeLevel8 adds to a release's data what format level 8 introduced: warnings, the chunks that a clear has left,
// and the marks of an indexed and an unindexed compressed prompt. Moves add the third kind of mark.
func (c *Cluster) writeLevel8(instance string, firstToken int64) {
	c.t.Helper()
	prompt := tokenSequence(firstToken, 1024)
	c.startScriptedWorker(instance, prompt, map[string]simworker.Scripted{
		"CompressWorkerMsg": {Message: &lmcache.CompressWorkerRetMsg{NumTokens: 512}},
	})
	send := func(path string, body map[string]any) {
		body["instance_id"], body["location"] = instance, rareLocation
		c.mustPost(c.replicas[1], http.StatusOK, path, body)
	}
	send("/pin", map[string]any{"tokens": prompt[:512]})
	send("/clear", map[string]any{})
	send("/compress", map[string]any{"method": "cachegen", "tokens": prompt[:512]})
	send("/compress", map[string]any{"method": "cachegen", "tokens": prompt[512:]})
}
