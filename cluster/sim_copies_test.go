package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// Three voters and two copies near the routers, 20 ms away, under load: the copies answer
// with a staleness that is true and small, and nothing that becomes of them is noticed.
// They are never counted for a majority and never lead, also when they are the most that
// are left.
func TestSim_Copies(t *testing.T) {
	first, last := simSeeds(min(*simRuns, 2))
	for seed := first; seed <= last; seed++ {
		t.Run(fmt.Sprintf("seed=%d", seed), func(t *testing.T) {
			simulated(t, func(t *testing.T) { copies(t, seed) })
		})
	}
}

// away puts copies at a distance from the voters.
func (c *simCluster) away(copies []*simReplica, d time.Duration) {
	c.setDelay(c.opts.delay)
	for _, r := range copies {
		for _, v := range c.all() {
			if !slices.Contains(copies, v) {
				c.net.Delay(r.id, v.id, d, d/10)
				c.net.Delay(v.id, r.id, d, d/10)
			}
		}
	}
}

func copies(t *testing.T, seed uint64) {
	const away = 20 * time.Millisecond
	c := startSim(t, simOptions{seed: seed, delay: time.Millisecond, events: true, wal: seed%2 == 0})
	c.mustLead()
	voters := c.all()
	var near []*simReplica // to the routers
	for i := range 2 {
		r := c.add(fmt.Sprintf("r%d", i+1))
		r.join, r.expect, r.noVote = []string{"n1", "n2", "n3"}, 1, true
		c.load.readers = append(c.load.readers,
			&simReader{c: c, home: 3 + i, rand: rand.New(rand.NewPCG(seed, 300+uint64(i)))})
		near = append(near, r)
	}
	c.away(near, away)
	c.load.start()
	for _, r := range near {
		r.start()
	}
	whole := func() error { return c.copiesStand(3, near) }
	awaitLong(t, "three voters and two copies", whole)
	c.wait(2 * promoteAfter) // long enough for a vote
	if err := whole(); err != nil {
		t.Errorf("after a while: %v", err)
	}

	// Under load, asked all the time. What the readers are told is held against the truth.
	var stale []time.Duration
	for range 1000 {
		c.wait(5 * time.Millisecond)
		for _, r := range near {
			f, err := r.now().Read(context.Background(), Read{})
			if err != nil || f.Staleness == StalenessUnknown {
				t.Fatalf("%s: a staleness of %v, %v", r.id, f.Staleness, err)
			}
			stale = append(stale, f.Staleness)
		}
	}
	slices.Sort(stale)
	t.Logf("seed %d: staleness of copies %v away: p50 %v, p99 %v, worst %v", seed, away, stale[len(stale)/2],
		stale[len(stale)*99/100], stale[len(stale)-1])
	if worst := stale[len(stale)-1]; worst > 400*time.Millisecond {
		t.Errorf("a staleness of %v where all is well", worst)
	}

	// Copies come and go: nobody waits for them.
	longest := c.h.watchGap()
	for _, r := range near {
		r.crash()
		c.wait(2 * time.Second)
	}
	if d := longest(); d > 500*time.Millisecond {
		t.Errorf("%v without an acknowledgement while copies were killed", d)
	}
	// Two of five are up, and two of three voters: that is a majority.
	lost := c.followers()[0].replica
	lost.crash()
	longest = c.h.watchGap()
	c.wait(3 * time.Second)
	if d := longest(); d > 500*time.Millisecond {
		t.Errorf("%v without an acknowledgement with two of three voters and no copy", d)
	}
	c.heal()
	c.away(near, away)
	awaitLong(t, "all are back", whole)

	// The leader dies: a voter is the next.
	c.mustLead().replica.crash()
	c.wait(3 * time.Second)
	if l := c.mustLead(); slices.Contains(near, l.replica) {
		t.Errorf("%s leads, a copy", l.NodeID())
	}
	c.heal()
	c.away(near, away)
	awaitLong(t, "all are back", whole)
	c.load.stop()
	c.settle()

	// Three of five are up, and one of three voters: no majority. Lookups go on.
	for _, v := range voters[:2] {
		v.crash()
	}
	c.wait(5 * time.Second)
	if l := c.leader(); l != nil {
		t.Errorf("%s leads with one voter and two copies", l.NodeID())
	}
	reader := &simReader{c: c}
	for _, r := range near {
		reader.read(r.now(), Read{}, time.Second)
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		_, err := r.now().Read(ctx, Read{Consistency: Bounded, MaxStaleness: time.Second})
		if !errors.Is(err, ErrStale) && !retryable(err) {
			t.Errorf("%s, which has not heard of a leader for 5 s, confirms one: %v", r.id, err)
		}
		cancel()
	}
	c.heal()
	c.away(near, away)
	awaitLong(t, "all are back", whole)
	c.load.start()
	c.wait(time.Second)
	c.load.stop()
	c.settle()
	for _, l := range c.members() {
		c.load.verify(l)
	}
	c.h.mu.Lock()
	defer c.h.mu.Unlock()
	for term, id := range c.h.leaders {
		if id[0] == 'r' {
			t.Errorf("%s, a copy, led term %d", id, term)
		}
	}
}

// A message of the leader brings 64 entries and the next waits for its answer, so a copy
// that is too far away for the number of entries falls behind (docs/sizing.md#scaling). It says so,
// holds nobody up, and has everything soon after the load ends.
func TestSim_CopyTooFarAway(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: 100 * time.Microsecond, tune: func(o *Options) {
			o.SnapshotThreshold, o.TrailingLogs, o.SnapshotInterval = 0, 0, 0 // the defaults
		}})
		r := c.add("r1")
		r.join, r.expect, r.noVote = []string{"n1", "n2", "n3"}, 1, true
		c.away([]*simReplica{r}, 80*time.Millisecond)
		r.start()
		awaitLong(t, "a copy", func() error { return c.copiesStand(3, []*simReplica{r}) })
		l, entries := c.mustLead(), 0
		longest := c.h.watchGap()
		for end := time.Now().Add(3 * time.Second); time.Now().Before(end); entries++ {
			e := fsm.EncodeLivenessReport(registry.LivenessReport{At: now()})
			a, err := l.Propose(context.Background(), e)
			if err != nil {
				t.Fatal(err)
			}
			c.h.ack(l.NodeID(), e, a)
		}
		f, err := r.now().Read(context.Background(), Read{})
		behind := l.machine.Applied() - r.now().machine.Applied()
		t.Logf("%d entries in 3 s: %d behind, %v old, %v", entries, behind, f.Staleness, err)
		if gap := longest(); gap > 50*time.Millisecond || err != nil || f.Staleness < 200*time.Millisecond {
			t.Errorf("a voter's entry took %v, the copy says %v, %v", gap, f.Staleness, err)
		}
		c.settle()
	})
}

// copiesStand wants so many voters and these copies, all of them ready.
func (c *simCluster) copiesStand(voters int, copies []*simReplica) error {
	if c.leader() == nil {
		return errors.New("nobody leads")
	}
	if m, v := c.voters(); m != voters+len(copies) || v != voters {
		return fmt.Errorf("%d members, %d of them vote, want %d and %d", m, v, voters+len(copies), voters)
	}
	for _, l := range c.up() {
		if err := l.Ready(); err != nil {
			return fmt.Errorf("%s: %w", l.NodeID(), err)
		}
	}
	for _, r := range copies {
		if s, ok := members.Find(c.leader().configuration(), r.id); !ok || s.Suffrage != raft.Nonvoter {
			return fmt.Errorf("%s is %+v, want a member without a vote", r.id, s)
		}
	}
	return nil
}

// The same list on all five: three of them found the cluster, whatever the ids, and the
// two that do not vote wait for it and join.
func TestForm_CopiesFoundNothing(t *testing.T) {
	virtually(t, func(t *testing.T, w *virtualCluster) {
		names := []string{"a1", "a2", "n3", "n4", "n5"}
		for _, id := range names {
			h := w.virtualReplica(id, 3, names...)
			if id[0] == 'a' { // the smallest ids, which would found
				h.expect, h.tweak = 1, func(o *Options) { o.NoVote = true }
			}
			h.start()
		}
		await(t, "five members, three votes", func() error {
			votes := map[string]bool{}
			for _, s := range w.leader().node.configuration().Servers {
				votes[string(s.ID)] = s.Suffrage == raft.Voter
			}
			want := map[string]bool{"a1": false, "a2": false, "n3": true, "n4": true, "n5": true}
			if fmt.Sprint(votes) != fmt.Sprint(want) {
				return fmt.Errorf("votes %v, want %v", votes, want)
			}
			return nil
		})
	})
}

func TestOptions_NoVote(t *testing.T) {
	discover := func(context.Context, string) (Identity, error) { return Identity{}, nil }
	for _, tt := range []struct {
		o    Options
		want string
	}{
		{Options{}, "list the replicas of the cluster"},
		{Options{Join: []string{"http://a", "http://b", "http://c"}, BootstrapExpect: 3},
			"replicas that form a cluster must vote"},
	} {
		tt.o.FSM, tt.o.Discover, tt.o.NoVote = &ledger{}, discover, true
		wantError(t, "options", tt.o.withDefaults().Validate(), ErrOptions, tt.want)
	}
	alone := Options{NoVote: true, BootstrapExpect: 1, URL: "http://a", Join: []string{"http://a"}}
	if alone.formsAlone() {
		t.Error("a replica without a vote forms a cluster of one")
	}
}
