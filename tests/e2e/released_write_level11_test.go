package e2e

import (
	"net/http"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// writeLevel11 adds to a release's data what format level 11 introduced: workers that separate scopes, and the options
// of a copy and of an unpin of everything. The pin of writeLevel10 adds a TTL.
func (c *Cluster) writeLevel11(instance string, firstToken int64) {
	c.t.Helper()
	prompt, destination := tokenSequence(firstToken, 512), instance+"-destination"
	opts := simworker.Options{Instance: instance, Plugin: pluginwire.Current, Peers: &simworker.Peers{}}
	c.startWorkerWith(prompt, opts)
	opts.Instance = destination
	c.startWorkerWith(tokenSequence(firstToken+1000, 512), opts)

	c.mustPost(c.replicas[1], http.StatusOK, "/move", map[string]any{"old_position": []string{instance, rareLocation},
		"new_position": []string{destination, rareLocation}, "tokens": prompt, "copy": true})
	c.mustPost(c.replicas[1], http.StatusOK, "/pin",
		map[string]any{"instance_id": instance, "location": rareLocation, "tokens": prompt})
	c.mustPost(c.replicas[1], http.StatusOK, "/unpin", map[string]any{"instance_id": instance, "all": true})
}
