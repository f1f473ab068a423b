package e2e

import (
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// writeLevel9 adds to a release's data what format level 9 introduced: a worker with the engine plugin.
func (c *Cluster) writeLevel9(instance string, firstToken int64) {
	c.t.Helper()
	c.startWorkerWith(tokenSequence(firstToken, 512), simworker.Options{Instance: instance, Plugin: 1})
}
