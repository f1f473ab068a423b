package e2e

import (
	"errors"
	"net/http"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// writeLevel10 adds to a release's data what format level 10 introduced: a worker that releases pins, a pin with a TTL,
// an unpin, and the mark of a removed worker's disk. The pin of writeLevel8 adds the marks of a permanent pin.
func (c *Cluster) writeLevel10(instance string, firstToken int64) {
	c.t.Helper()
	prompt := tokenSequence(firstToken, 512)
	c.startWorkerWith(prompt, simworker.Options{Instance: instance, Plugin: pluginwire.Current})
	pin := map[string]any{"instance_id": instance, "location": rareLocation, "tokens": prompt, "ttl_seconds": 3600}
	c.mustPost(c.replicas[1], http.StatusOK, "/pin", pin)
	delete(pin, "ttl_seconds")
	c.mustPost(c.replicas[1], http.StatusOK, "/unpin", pin)

	at, stored := newClient(c.t, c.replicas[0]), tokenSequence(firstToken+1000, 512)
	removed := engine(c.t, c.replicas[0], simworker.Options{Instance: instance + "-removed"})
	removed.StoreKeys(simworker.LocalDisk, removed.Chunks(stored))
	awaitIndexed := func(want bool) {
		Eventually(c.t, readyTimeout, "the disk of "+removed.Instance(), func() error {
			hits, err := at.lookup(stored)
			if err == nil && (len(hits) > 0) != want {
				err = errors.New("the index has not changed")
			}
			return err
		})
	}
	awaitIndexed(true)
	removed.Deregister()
	awaitIndexed(false)
}
