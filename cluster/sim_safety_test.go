package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

const (
	// simCheckInterval is the time between two consistency checks in the simulations that run them.
	simCheckInterval = 2 * time.Second
	// convergenceLimit is how long the replicas may take to agree again after the faults have ended.
	convergenceLimit = 30 * time.Second
)

// safetyFaults are the additional faults of TestSim_Everything: log erasure and clock jumps. Like simFaults, they must
// not lose a write or cause a divergence.
var safetyFaults = []simFault{
	{"a replica erases its history", func(c *simCluster) { c.randomReplica().erase() }},
	{"all erase their history", func(c *simCluster) {
		for _, r := range c.replicas() {
			r.erase()
		}
	}},
	{"an erasure follows lost acknowledgments", func(c *simCluster) {
		leader, follower := c.leaderOrRandom(), c.randomReplica()
		c.net.Delay(follower.id, leader.id, 300*time.Millisecond, 0) // The follower then receives committed entries.
		time.Sleep(time.Second + c.randomDuration(300*time.Millisecond))
		c.net.Cut(follower.id, leader.id)
		time.Sleep(50 * time.Millisecond)
		follower.erase()
		c.net.Reset(follower.id, leader.id)
	}},
	{"a clock jumps", func(c *simCluster) {
		c.randomReplica().skew.Store(int64(c.slept + c.randomDuration(8*time.Hour)))
	}},
	{"all machines are suspended", func(c *simCluster) { c.suspend(c.randomDuration(8 * time.Hour)) }},
	{"a machine is suspended", func(c *simCluster) { // Its cluster time stays behind, while the others' moves on.
		c.isolate(c.randomReplica().id)
		c.suspend(c.randomDuration(8 * time.Hour))
	}},
}

// suspend has the effect that a suspend has on a process: the wall clocks jump, and the monotonic clocks do not.
func (c *simCluster) suspend(d time.Duration) {
	c.slept += d
	for _, r := range c.replicas() {
		r.skew.Add(int64(d))
	}
}

// erase takes a snapshot and deletes the log and the snapshots before it, as a replica does after a purge.
func (r *simReplica) erase() {
	if node := r.node(); node != nil {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = node.EraseHistory(ctx) // It fails if the replica has applied nothing since its start.
	}
}

// snapshotVolume returns an atomic copy of the disk.
func (d *simDisk) snapshotVolume(seed uint64) *simDisk {
	volume := newSimDisk(seed)
	d.mu.Lock()
	defer d.mu.Unlock()
	volume.log, volume.vars, volume.snaps = maps.Clone(d.log), maps.Clone(d.vars), slices.Clone(d.snaps)
	volume.committed, volume.monotonic = d.committed, d.monotonic
	return volume
}

// rollBack restores the volumes of some replicas from snapshots that were taken one after the other. That may lose
// earlier writes, so it replaces the clients, and suspends the history's checks.
func (c *simCluster) rollBack(count int) {
	volumes := map[*simReplica]*simDisk{}
	for _, i := range c.rand.Perm(len(c.replicas()))[:count] {
		volumes[c.replicas()[i]] = c.replicas()[i].disk.snapshotVolume(c.opts.seed)
		time.Sleep(c.randomDuration(time.Second))
	}
	c.load.stop()
	c.history.suspended.Store(true)
	for r := range volumes {
		r.crash()
	}
	for r, volume := range volumes {
		r.disk = volume
	}
	for _, i := range c.rand.Perm(len(c.replicas())) {
		if r := c.replicas()[i]; r.node() == nil {
			r.start()
			time.Sleep(c.randomDuration(1500 * time.Millisecond))
		}
	}
	for i, w := range c.load.writers {
		c.load.writers[i] = newSimWriter(c, w.home+len(c.load.writers), c.opts.seed)
	}
	c.load.start()
}

// checkAgreement returns an error unless all replicas are ready, and have the same state at the same index.
func (c *simCluster) checkAgreement() error {
	if err := c.checkVoters(len(c.replicas())); err != nil {
		return err
	}
	index, digest := c.nodes()[0].state.Digest()
	for _, node := range c.nodes() {
		if err := node.monitor.CheckState(); err != nil {
			return fmt.Errorf("%s: %w", node.NodeID(), err)
		}
		if i, d := node.state.Digest(); i != index || d != digest {
			return fmt.Errorf("%s: got digest %s at index %d, want %s at %d", node.NodeID(), d, i, digest, index)
		}
	}
	return nil
}

// StartEverything starts the cluster of TestSim_Everything.
func StartEverything(t *testing.T, seed uint64, app SimApp) SimCluster {
	s := startApps(t, simOptions{
		seed: seed, latency: time.Millisecond, wal: seed%2 == 0, checks: true, app: app, frequentCommits: true,
	})
	s.c.load.slowdown = 4
	return s
}

// RunEverything runs one cycle of TestSim_Everything: it injects faults under load, ends them, and checks that the
// replicas converge.
func (s SimCluster) RunEverything(cycle int, rollBack bool) {
	c := s.c
	var faults []string
	c.load.start()
	switch {
	case rollBack:
		count := 1 + c.rand.IntN(len(c.replicas()))
		faults = append(faults, fmt.Sprintf("%d volumes are restored", count))
		c.rollBack(count)
	case c.rand.IntN(4) == 0:
		faults = append(faults, "a replica is replaced")
		r := c.randomReplica()
		r.crash()
		r.disk.wipe()
		c.joinEmpty(r)
	}
	for _, list := range [][]simFault{safetyFaults, simFaults, safetyFaults} {
		faults = append(faults, c.injectRandom(list))
		time.Sleep(c.randomDuration(time.Second))
	}
	c.heal()
	for _, r := range c.replicas() {
		r.skew.Store(int64(c.slept))
	}
	c.load.stop()
	err := testutil.Poll(convergenceLimit, c.checkAgreement)
	if err == nil && rollBack {
		c.history.resume(c.waitConverged())
		for _, r := range c.replicas() {
			r.lastReadIndex.Store(0)
		}
	}
	if err == nil {
		for _, node := range c.nodes() {
			c.load.verify(node)
		}
	}
	if err != nil || c.t.Failed() {
		c.t.Fatalf("cycle %d (%s): %v\n%s", cycle, strings.Join(faults, ", "), err, c.describe())
	}
}

// allReady returns an error unless every running replica is ready.
func (c *simCluster) allReady() (err error) {
	for _, node := range c.nodes() {
		if notReady := node.Ready(); notReady != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", node.id, notReady))
		}
	}
	return err
}
