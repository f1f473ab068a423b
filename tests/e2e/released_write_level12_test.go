package e2e

import (
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// writeLevel12 adds to a release's data what format level 12 introduced: the protocol version of a worker's plugin. The
// worker of writeLevel9 adds an outdated version.
func (c *Cluster) writeLevel12(instance string, firstToken int64) {
	c.t.Helper()
	opts := simworker.Options{Instance: instance, Plugin: pluginwire.Current}
	c.startWorkerWith(tokenSequence(firstToken, 512), opts)
}
