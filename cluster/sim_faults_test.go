package cluster

import "time"

// simFault is a fault of the network or of replicas. simCluster.heal ends it.
type simFault struct {
	name   string
	inject func(c *simCluster)
}

var simFaults = []simFault{
	{"isolate a replica", func(c *simCluster) { c.isolate(c.randomReplica().id) }},
	{"isolate the leader", func(c *simCluster) { c.isolate(c.leaderOrRandom().id) }},
	{"isolate all replicas", (*simCluster).isolateAll},
	{"cut the leader's inbound links", func(c *simCluster) { c.cutInbound(c.leaderOrRandom().id) }},
	{"cut the leader's outbound links", func(c *simCluster) { c.cutOutbound(c.leaderOrRandom().id) }},
	{"cut a replica's inbound links", func(c *simCluster) { c.cutInbound(c.randomReplica().id) }},
	{"cut a link in one direction", func(c *simCluster) {
		a, b := c.randomPair()
		c.net.Cut(a.id, b.id)
	}},
	{"cut a link in both directions", func(c *simCluster) {
		a, b := c.randomPair()
		c.net.Partition([]string{a.id}, []string{b.id})
	}},
	{"slow down two links", func(c *simCluster) {
		for range 2 {
			a, b := c.randomPair()
			d := time.Duration(c.rand.IntN(200)) * time.Millisecond
			c.net.Delay(a.id, b.id, d, d)
		}
	}},
	{"reset connections", func(c *simCluster) {
		a, b := c.randomPair()
		c.net.Reset(a.id, b.id)
	}},
	{"transfer leadership", func(c *simCluster) {
		if leader := c.leader(); leader != nil {
			_ = leader.Transfer(timeoutContext(c.t, 2*time.Second), "") // Other faults can make it fail.
		}
	}},
	{"crash a replica", func(c *simCluster) { c.randomReplica().crash() }},
	{"crash the leader", func(c *simCluster) { c.leaderOrRandom().crash() }},
	{"crash all replicas", (*simCluster).crashAll},
}

// injectRandom injects one of the faults, and returns its name.
func (c *simCluster) injectRandom(faults []simFault) string {
	fault := faults[c.rand.IntN(len(faults))]
	fault.inject(c)
	return fault.name
}

// heal restores all links and restarts the replicas that are down. As with TCP, data that was sent over a cut link is
// then delivered.
func (c *simCluster) heal() {
	c.net.HealAll()
	c.setLatency(c.opts.latency)
	c.startAll()
}

// setLatency sets the latency of every link.
func (c *simCluster) setLatency(d time.Duration) {
	for _, from := range c.replicas() {
		for _, to := range c.idsExcept(from.id) {
			c.net.Delay(from.id, to, d, d/2)
		}
	}
}

// isolate cuts all links to and from a replica.
func (c *simCluster) isolate(id string) { c.net.Partition([]string{id}, c.idsExcept(id)) }

func (c *simCluster) isolateAll() {
	for _, r := range c.replicas() {
		c.isolate(r.id)
	}
}

// cutInbound lets a replica send but not receive.
func (c *simCluster) cutInbound(id string) {
	for _, other := range c.idsExcept(id) {
		c.net.Cut(other, id)
	}
}

// cutOutbound lets a replica receive but not send.
func (c *simCluster) cutOutbound(id string) {
	for _, other := range c.idsExcept(id) {
		c.net.Cut(id, other)
	}
}

func (c *simCluster) crashAll() {
	for _, r := range c.replicas() {
		r.crash()
	}
}

func (c *simCluster) randomReplica() *simReplica {
	all := c.replicas()
	return all[c.rand.IntN(len(all))]
}

// randomPair returns two different replicas.
func (c *simCluster) randomPair() (a, b *simReplica) {
	all := c.replicas()
	i := c.rand.IntN(len(all))
	j := (i + 1 + c.rand.IntN(len(all)-1)) % len(all)
	return all[i], all[j]
}

// leaderOrRandom returns the leader, or a random replica if there is none.
func (c *simCluster) leaderOrRandom() *simReplica {
	if leader := c.leader(); leader != nil {
		return leader.replica
	}
	return c.randomReplica()
}

func (c *simCluster) randomDuration(limit time.Duration) time.Duration {
	return time.Duration(c.rand.Int64N(int64(limit)))
}
