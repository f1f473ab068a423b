package simulation

import (
	"time"

	"github.com/kvctrl/kvctrl/cluster/clustertime"
)

// replicas is the number of replicas. They differ only in their clocks.
const replicas = 3

// clocks has the wall clock and the real clustertime.Clock of each replica. A clustertime.Clock reads the process's
// monotonic clock, so synchronize first advances the synctest bubble to the time of the queue.
type clocks struct {
	w *world
	// wallOffsets and clusterOffsets are the differences of each replica's clocks from the true time.
	wallOffsets, clusterOffsets [replicas]time.Duration
	cluster                     [replicas]*clustertime.Clock
}

// start gives each replica a clustertime.Clock. Until then, cluster time is the true time, and needs no bubble.
func (c *clocks) start() {
	for i := range replicas {
		c.restart(i)
	}
	c.synchronize()
	c.w.every(fixed(time.Second), func() bool {
		c.synchronize()
		return true
	})
}

// restart gives a replica the clock of a new process.
func (c *clocks) restart(replica int) {
	c.cluster[replica] = clustertime.New(func() time.Time { return time.Now().Add(c.wallOffsets[replica]) })
}

// synchronize lets the replicas exchange their clock readings.
func (c *clocks) synchronize() {
	time.Sleep(time.Until(c.w.time()))
	var samples []clustertime.Sample
	for _, clock := range c.cluster {
		samples = append(samples, clock.Sample())
	}
	for i, clock := range c.cluster {
		clock.Adjust(samples, replicas/2+1, time.Time{})
		c.clusterOffsets[i] = clock.Now().Sub(c.w.time())
	}
}

// clusterTime returns the time that a replica writes to the log.
func (c *clocks) clusterTime(replica int) time.Time { return c.w.time().Add(c.clusterOffsets[replica]) }

// skew makes one replica's wall clock jump to an offset, and corrects the others, so that a majority is always right.
func (c *clocks) skew(replica int, offset time.Duration) {
	c.wallOffsets = [replicas]time.Duration{}
	c.wallOffsets[replica] = offset
}
