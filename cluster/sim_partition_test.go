package cluster

import (
	"context"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// A partition, with the leader on either side: the majority goes on, the minority
// acknowledges nothing and confirms nothing, and after it all agree.
func TestSim_Partition(t *testing.T) {
	for _, tc := range []struct {
		name     string
		replicas int
		minority int // replicas in it
		leader   bool
	}{
		{"three, a follower is cut off", 3, 1, false},
		{"three, the leader is cut off", 3, 1, true},
		{"five, two followers are cut off", 5, 2, false},
		{"five, the leader and a follower are cut off", 5, 2, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, replicas: tc.replicas, delay: time.Millisecond, events: true})
				c.load.pace = 2
				leader := c.mustLead()
				minority := c.followers()[:tc.minority]
				if tc.leader {
					minority[0] = leader
				}
				var names []string
				for _, l := range minority {
					names = append(names, l.NodeID())
				}
				c.load.start()
				c.wait(time.Second)
				term, before := leader.Term(), c.h.seen()
				c.net.Partition(names, c.others(names...))
				c.wait(700 * time.Millisecond) // the lease is over, if it was theirs
				for _, l := range minority {
					wantCutOff(t, c, l)
				}
				c.wait(5 * time.Second)
				after := c.h.seen()
				if n := after.acked - before.acked; n < 100 {
					t.Errorf("%d acknowledgements in six seconds of a majority", n)
				}
				if now := c.mustLead(); !tc.leader && (now != leader || now.Term() != term) {
					t.Errorf("%s leads term %d, %s led term %d and was not cut off", now.NodeID(), now.Term(),
						leader.NodeID(), term)
				}
				c.heal()
				c.wait(time.Second)
				c.load.stop()
				c.settle()
				c.load.verify(c.mustLead())
				for _, l := range minority {
					await(t, "ready again", l.Ready)
				}
				if n := c.h.seen().terms - after.terms; n > 0 {
					t.Errorf("%d elections after the partition: who comes back does not disturb", n)
				}
			})
		})
	}
}

// wantCutOff wants a replica without a majority to acknowledge nothing, to prove
// nothing, and to be honest about the age of its state.
func wantCutOff(t *testing.T, c *simCluster, l *simLife) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	defer cancel()
	if a, err := l.Propose(ctx, fsm.EncodeLivenessReport(registry.LivenessReport{At: now()})); err == nil {
		t.Errorf("%s, cut off, acknowledges index %d", l.NodeID(), a.Index)
	} else if !retryable(err) {
		t.Errorf("%s, cut off: propose: %v", l.NodeID(), err)
	}
	if f, err := l.Read(ctx, Read{Consistency: Linearizable}); err == nil {
		t.Errorf("%s, cut off, reads linearizably at index %d", l.NodeID(), f.Index)
	}
	if f, err := l.Read(ctx, Read{Consistency: Bounded, MaxStaleness: 100 * time.Millisecond}); err == nil {
		t.Errorf("%s, cut off, reads within 100ms: %+v", l.NodeID(), f)
	}
	f, err := l.Read(ctx, Read{})
	if err != nil {
		t.Errorf("%s, cut off: stale read: %v", l.NodeID(), err)
	}
	if f.Staleness < 500*time.Millisecond {
		t.Errorf("%s, cut off for a second and more, says that its state is %v old", l.NodeID(), f.Staleness)
	}
}

// Links that fail in one direction, or for a pair only. Whoever has a majority that
// it hears and that hears it leads on, or somebody does soon; a replica that hears
// nobody deposes nobody.
func TestSim_AsymmetricLinks(t *testing.T) {
	for _, tc := range []struct {
		name  string
		cut   func(c *simCluster, leader, a, b string)
		stays bool // the leader does, and its term
		down  bool // nobody can commit
	}{
		{"a follower is not heard", func(c *simCluster, leader, a, b string) { c.deafen(a, true) }, true, false},
		{"a follower hears nobody", func(c *simCluster, leader, a, b string) { c.deafen(a, false) }, true, false},
		{"the leader does not hear a follower", func(c *simCluster, leader, a, b string) { c.net.Cut(a, leader) },
			true, false},
		{"a follower does not hear the leader", func(c *simCluster, leader, a, b string) { c.net.Cut(leader, a) },
			true, false},
		{"followers do not hear each other",
			func(c *simCluster, leader, a, b string) { c.net.Partition([]string{a}, []string{b}) }, true, false},
		{"leader and a follower are apart, the other is between", func(c *simCluster, leader, a, b string) {
			c.net.Partition([]string{leader}, []string{a})
		}, true, false},
		{"the leader hears nobody", func(c *simCluster, leader, a, b string) { c.deafen(leader, false) }, false, false},
		{"nobody hears the leader", func(c *simCluster, leader, a, b string) { c.deafen(leader, true) }, false, false},
		{"each hears one other, in a ring", func(c *simCluster, leader, a, b string) {
			c.net.Cut(leader, a)
			c.net.Cut(a, b)
			c.net.Cut(b, leader)
		}, false, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, events: true})
				c.load.pace = 3
				leader := c.mustLead()
				f := c.followers()
				term := leader.Term()
				c.load.start()
				c.wait(time.Second)
				tc.cut(c, leader.NodeID(), f[0].NodeID(), f[1].NodeID())
				c.wait(5 * time.Second)
				before := c.h.seen().acked
				c.wait(5 * time.Second)
				n := c.h.seen().acked - before
				switch {
				case tc.down && n > 0:
					t.Errorf("%d acknowledgements without a majority", n)
				case !tc.down && n < 100:
					t.Errorf("%d acknowledgements in five seconds", n)
				}
				if tc.stays {
					if now := c.mustLead(); now != leader || now.Term() != term {
						t.Errorf("%s leads term %d, it was %s and term %d", now.NodeID(), now.Term(),
							leader.NodeID(), term)
					}
				}
				c.heal()
				c.wait(time.Second)
				c.load.stop()
				c.settle()
				c.load.verify(c.mustLead())
				if now := c.mustLead(); tc.stays && now.Term() != term {
					t.Errorf("term %d after the links were healed, it was %d", now.Term(), term)
				}
			})
		})
	}
}

// Leadership moves, by request and by kill, again and again: everything acknowledged
// stays, nothing is applied twice, and clients wait as long as it takes and no longer.
func TestSim_LeaderChangesUnderLoad(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, events: true})
		c.load.pace = 2
		c.mustLead()
		c.load.start()
		c.wait(time.Second)
		for range 10 {
			longest := c.h.watchGap()
			from := c.mustLead()
			to := c.followers()[c.rand.IntN(2)]
			ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
			if err := from.Transfer(ctx, to.NodeID()); err != nil {
				t.Errorf("transfer: %v", err)
			}
			cancel()
			await(t, "new leader", isTrue(to.NodeID()+" does not lead", to.IsLeader))
			c.wait(500 * time.Millisecond)
			if d := longest(); d > 300*time.Millisecond {
				t.Errorf("%v without an acknowledgement while leadership was handed over", d)
			}
		}
		for range 10 {
			longest := c.h.watchGap()
			r := c.mustLead().replica
			r.crash()
			c.wait(2500 * time.Millisecond)
			c.mustLead()
			// 500 ms to 1 s of silence, an election that may be split, and who asked the dead
			if d := longest(); d > 2500*time.Millisecond {
				t.Errorf("%v without an acknowledgement after the leader was killed", d)
			}
			r.start()
			l := r.now()
			await(t, "ready again", l.Ready)
			c.wait(500 * time.Millisecond)
		}
		for range 3 { // a rolling restart
			for _, r := range c.all() {
				longest := c.h.watchGap()
				r.stop()
				c.wait(time.Second)
				r.start()
				await(t, "ready again", r.now().Ready)
				c.wait(200 * time.Millisecond)
				if d := longest(); d > 300*time.Millisecond {
					t.Errorf("%v without an acknowledgement while %s was restarted in order", d, r.id)
				}
			}
		}
		c.load.stop()
		c.settle()
		c.load.verify(c.mustLead())
		if n := c.h.seen(); n.acked < 1000 || n.finished < 50 || n.terms < 20 {
			t.Errorf("%+v: too little to mean anything", n)
		}
	})
}

// A follower that has missed more than the log keeps is sent a snapshot while load
// goes on, and follows. So does one that lost power while it took it.
func TestSim_SnapshotInstall(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, events: true})
		c.mustLead()
		c.load.start()
		for round := range 6 {
			c.wait(time.Second)
			leader, follower := c.mustLead(), c.followers()[0]
			r := follower.replica
			restores := c.h.seen().restores
			if round%2 == 0 {
				c.isolate(r.id)
			} else {
				r.crash()
			}
			has, err := follower.store.LastIndex() // more than it has applied
			if err != nil {
				t.Fatal(err)
			}
			await(t, "a log that begins later", isTrue("not yet", func() bool {
				first, err := leader.store.FirstIndex()
				return err == nil && first > has+50
			}))
			c.heal()
			if round == 4 { // and it dies in the middle of it
				c.wait(2 * time.Millisecond)
				r.crash()
				r.start()
			}
			l := r.now()
			await(t, "snapshot installed", isTrue("not yet", func() bool { return c.h.seen().restores > restores }))
			await(t, "ready", l.Ready)
			await(t, "caught up", isTrue("behind", func() bool {
				return l.machine.Applied()+20 > leader.machine.Applied()
			}))
		}
		c.load.stop()
		c.settle()
		c.load.verify(c.mustLead())
	})
}

// Power is lost everywhere at once: what was acknowledged is there when it is back.
func TestSim_AllLosePower(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, events: true})
		c.mustLead()
		for range 14 {
			c.load.start()
			c.wait(500*time.Millisecond + c.upTo(200*time.Millisecond))
			for _, r := range c.all() {
				r.crash()
			}
			c.wait(time.Second)
			c.heal()
			c.load.stop()
			c.settle()
			c.load.verify(c.mustLead())
		}
		if n := c.h.seen(); n.acked < 300 {
			t.Errorf("%+v: too little to mean anything", n)
		}
	})
}
