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
)

const (
	// simCheckInterval is the time between two consistency checks in the simulations that run them.
	simCheckInterval = 2 * time.Second
	// convergenceLimit is how long the replicas may take to agree again after the faults have ended.
	convergenceLimit = 30 * time.Second
)

// safetyFaults involve the safety mechanisms. Like simFaults, they must not lose a write or cause a divergence.
var safetyFaults = []simFault{
	{"a replica erases its history", func(c *simCluster) { c.pick().erase() }},
	{"all erase their history", func(c *simCluster) {
		for _, r := range c.all() {
			r.erase()
		}
	}},
	{"an erasure follows lost acknowledgments", func(c *simCluster) {
		leader, follower := c.leaderOr(), c.pick()
		c.net.Delay(follower.id, leader.id, 300*time.Millisecond, 0) // The follower then receives committed entries.
		c.wait(time.Second + c.upTo(300*time.Millisecond))
		c.net.Cut(follower.id, leader.id)
		c.wait(50 * time.Millisecond)
		follower.erase()
		c.net.Reset(follower.id, leader.id)
	}},
	{"a clock jumps", func(c *simCluster) { c.pick().skew.Store(int64(c.slept + c.upTo(8*time.Hour))) }},
	{"all machines are suspended", func(c *simCluster) { c.suspend(c.upTo(8 * time.Hour)) }},
	{"a machine is suspended", func(c *simCluster) { // Its cluster time stays behind, while the others' moves on.
		c.isolate(c.pick().id)
		c.suspend(c.upTo(8 * time.Hour))
	}},
}

// suspend has the effect that a suspend has on a process: the wall clocks jump, and the monotonic clocks do not.
func (c *simCluster) suspend(d time.Duration) {
	c.slept += d
	for _, r := range c.all() {
		r.skew.Add(int64(d))
	}
}

// erase does what the hourly erasure does.
func (r *simReplica) erase() {
	if l := r.now(); l != nil {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = l.EraseHistory(ctx) // It fails if the replica has applied nothing since its start.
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
	for _, i := range c.rand.Perm(len(c.all()))[:count] {
		volumes[c.all()[i]] = c.all()[i].disk.snapshotVolume(c.opts.seed)
		c.wait(c.upTo(time.Second))
	}
	c.load.stop()
	c.h.suspended.Store(true)
	for r := range volumes {
		r.crash()
	}
	for r, volume := range volumes {
		r.disk = volume
	}
	for _, i := range c.rand.Perm(len(c.all())) {
		if r := c.all()[i]; r.now() == nil {
			r.start()
			c.wait(c.upTo(1500 * time.Millisecond))
		}
	}
	for i, w := range c.load.writers {
		c.load.writers[i] = newSimWriter(c, w.home+len(c.load.writers), c.opts.seed)
	}
	c.load.start()
}

// agree returns an error unless all replicas are ready, and have the same state at the same index.
func (c *simCluster) agree() error {
	if err := c.together(len(c.all())); err != nil {
		return err
	}
	index, digest := c.up()[0].machine.Digest()
	for _, l := range c.up() {
		if err := l.monitor.CheckState(); err != nil {
			return fmt.Errorf("%s: %w", l.NodeID(), err)
		}
		if i, d := l.machine.Digest(); i != index || d != digest {
			return fmt.Errorf("%s has digest %s at index %d, want %s at %d", l.NodeID(), d, i, digest, index)
		}
	}
	return nil
}

// within waits until check succeeds, and returns its last error if that takes longer than the limit.
func (c *simCluster) within(limit time.Duration, check func() error) error {
	for deadline := time.Now().Add(limit); ; c.wait(50 * time.Millisecond) {
		if err := check(); err == nil || time.Now().After(deadline) {
			return err
		}
	}
}

// StartEverything starts the cluster of TestSim_Everything.
func StartEverything(t *testing.T, seed uint64, app SimApp) SimCluster {
	s := startApps(t, simOptions{
		seed: seed, delay: time.Millisecond, wal: seed%2 == 0, checks: true, app: app, everything: true,
	})
	s.c.load.pace = 4
	return s
}

// RunEverything runs one cycle of TestSim_Everything: it injects faults under load, ends them, and checks that the
// replicas converge.
func (s SimCluster) RunEverything(cycle int, rollBack bool) { s.c.everythingOnce(cycle, rollBack) }

func (c *simCluster) everythingOnce(cycle int, rollBack bool) {
	var faults []string
	c.load.start()
	switch {
	case rollBack:
		count := 1 + c.rand.IntN(len(c.all()))
		faults = append(faults, fmt.Sprintf("%d volumes are restored", count))
		c.rollBack(count)
	case c.rand.IntN(4) == 0:
		faults = append(faults, "a replica is replaced")
		r := c.pick()
		r.crash()
		r.disk.wipe()
		c.joinEmpty(r)
	}
	for _, list := range [][]simFault{safetyFaults, simFaults, safetyFaults} {
		f := list[c.rand.IntN(len(list))]
		faults = append(faults, f.name)
		f.begin(c)
		c.wait(c.upTo(time.Second))
	}
	c.heal()
	for _, r := range c.all() {
		r.skew.Store(int64(c.slept))
	}
	c.load.stop()
	err := c.within(convergenceLimit, c.agree)
	if err == nil && rollBack {
		c.h.resume(c.settle())
		for _, r := range c.all() {
			r.answered.Store(0)
		}
	}
	if err == nil {
		for _, l := range c.up() {
			c.load.verify(l)
		}
	}
	if err != nil || c.t.Failed() {
		c.t.Fatalf("cycle %d (%s): %v\n%s", cycle, strings.Join(faults, ", "), err, c.state())
	}
}

// allReady returns an error unless every running replica is ready.
func (c *simCluster) allReady() (err error) {
	for _, l := range c.up() {
		err = errors.Join(err, l.Ready())
	}
	return err
}
