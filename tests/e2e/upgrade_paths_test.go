package e2e

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// oldCluster is a cluster of three coordinators that has begun below the base level.
type oldCluster struct {
	*Cluster
	t       *testing.T
	servers int // Each MP server has one key and one quota.
}

// startOldCluster starts a release at a format level, and leaves data in both the snapshots and the logs.
func startOldCluster(t *testing.T, release string, level int) *oldCluster {
	t.Helper()
	args := []string{"--raft-multiplier", "5", "--instance-timeout", "600"}
	c := &oldCluster{t: t, Cluster: StartCluster(t, 3, ClusterOptions{Binary: Released(t, release), Coordinator: true,
		Args: slices.Concat(args, holdAt(level))})}
	c.o.Args = args // A restart ends the hold, unless it repeats the flag.
	c.awaitLevel(level)
	c.write()
	for _, r := range c.replicas {
		c.mustPost(r, http.StatusOK, "/admin/snapshot", nil)
	}
	c.write()
	return c
}

func holdAt(level int) []string { return []string{"--format-level", fmt.Sprint(level)} }

// write adds an MP server with a key and a quota.
func (c *oldCluster) write() {
	c.t.Helper()
	c.servers++
	addMPServer(c.t, c.Leader().URL(""), c.servers)
}

// wantWhole checks that the live replicas are at a format level, accept a write, and have all data and equal digests.
func (c *oldCluster) wantWhole(level int) {
	c.t.Helper()
	c.Await()
	c.write()
	for _, r := range c.Live() {
		awaitMPServers(c.t, r.URL(""), c.servers)
		if s, err := c.Status(r); err != nil || s.FormatLevel != level {
			c.t.Fatalf("got level %d (%v) on %s, want %d", s.FormatLevel, err, r.URL(""), level)
		}
	}
	c.Converge()
}

// relaunch starts stopped replicas with a binary, without waiting for them.
func (c *oldCluster) relaunch(binary string, args []string, replicas ...*Replica) {
	c.t.Helper()
	for _, r := range replicas {
		r.Use(binary)
		r.Relaunch(slices.Concat(c.o.Args, args)...)
	}
}

func (c *oldCluster) terminate(replicas ...*Replica) {
	c.t.Helper()
	for _, r := range replicas {
		r.Terminate()
	}
}

// wantRefusedUpgrade restarts replicas with this build. They must exit, and leave the format of their directories.
func (c *oldCluster) wantRefusedUpgrade(replicas ...*Replica) {
	c.t.Helper()
	c.terminate(replicas...)
	formats := func() (all []string) {
		for _, r := range replicas {
			format, err := os.ReadFile(filepath.Join(r.DataDir, "VERSION"))
			if err != nil {
				c.t.Fatal(err)
			}
			all = append(all, string(format))
		}
		return all
	}
	before := formats()
	c.relaunch(Binary(c.t), nil, replicas...)
	for _, r := range replicas {
		if err := r.awaitReady(); !errors.Is(err, errExited) {
			c.t.Fatalf("got %v, want the replica to exit before it is ready", err)
		}
		wantFailure(c.t, r, "allows only level 12", "upgrade one release at a time")
	}
	if after := formats(); !slices.Equal(after, before) {
		c.t.Errorf("got the directory formats %q, want %q as before", after, before)
	}
}

// wantFailure waits until a replica has exited, and checks that it has failed and logged the given phrases.
func wantFailure(t *testing.T, r *Replica, phrases ...string) {
	t.Helper()
	code := r.AwaitExit()
	for _, phrase := range phrases {
		if code == 0 || !strings.Contains(r.Log(), phrase) {
			t.Fatalf("got exit code %d, want a failure with %q", code, phrase)
		}
	}
}

// TestUpgrade_FromOldLevels tests the ways in which this build can meet a cluster below the base level. After each
// refusal, the old release must reopen the directory and reach the digest of the other replicas.
func TestUpgrade_FromOldLevels(t *testing.T) {
	testutil.SkipUnlessLong(t)
	today, previous, old := Binary(t), Released(t, previousRelease), Released(t, release013)

	t.Run("0.15 holds level 12", func(t *testing.T) {
		t.Parallel()
		c := startOldCluster(t, release015, registry.Level12)
		first := c.Followers()[0]
		c.wantRefusedUpgrade(first)
		c.wantWhole(registry.Level12)
		c.relaunch(old, nil, first)
		c.wantWhole(registry.Level12)

		for _, r := range c.LeaderLast() {
			c.restartWith(r, Released(t, release015), nil)
		}
		c.awaitLevel(registry.BaseLevel)
		for _, r := range c.LeaderLast() {
			c.restartWith(r, previous, nil)
		}
		for _, r := range c.LeaderLast() {
			c.restartWith(r, today, holdAt(registry.Level12)) // A leftover setting has no effect.
		}
		c.wantWhole(registry.BaseLevel)
	})

	t.Run("rolling from 0.13", func(t *testing.T) {
		t.Parallel()
		c := startOldCluster(t, release013, registry.Level12)
		for _, count := range []int{1, 2} {
			upgraded := c.Followers()[:count]
			c.wantRefusedUpgrade(upgraded...)
			c.relaunch(old, nil, upgraded...)
			c.wantWhole(registry.Level12)
		}

		join := []string{"--join", c.urls()}
		joiner := c.newReplica()
		c.relaunch(today, join, joiner)
		wantFailure(t, joiner, "allows only level 12")
		c.Forget(joiner)
		status, err := c.Status(c.Leader())
		isVoter := func(m StatusMember) bool { return m.PeerAddr == joiner.PeerAddr() && m.Voter }
		if err != nil || slices.ContainsFunc(status.Nodes, isVoter) {
			t.Errorf("got the members %+v (%v), want no vote for the replica that has exited", status.Nodes, err)
		}

		c.terminate(c.replicas...)
		c.relaunch(today, nil, c.replicas...)
		c.wantWhole(registry.BaseLevel)
	})

	t.Run("level 5, all at once", func(t *testing.T) {
		t.Parallel()
		c := startOldCluster(t, release015, registry.Level5)
		c.terminate(c.replicas...)
		c.relaunch(today, nil, c.replicas...)
		c.Await()
		c.awaitLevel(registry.NewestLevel)
		c.wantWhole(registry.NewestLevel)

		join := []string{"--join", c.urls()}
		joiner := c.newReplica()
		c.relaunch(old, join, joiner)
		refusal := fmt.Sprint("supports format levels up to 12, and this cluster writes level ", registry.NewestLevel)
		Eventually(t, formTimeout, "a refusal to add a replica of 0.13", func() error {
			if !strings.Contains(joiner.Log(), refusal) {
				return errors.New(tail(joiner.Log(), 1000))
			}
			return nil
		})
	})

	t.Run("level 5, with one replica dead", func(t *testing.T) {
		t.Parallel()
		c := startOldCluster(t, release015, registry.Level5)
		dead, others := c.Roles()
		dead.Kill()
		c.terminate(others...)
		c.relaunch(today, nil, others...)
		c.wantWhole(registry.BaseLevel)

		c.relaunch(old, nil, dead)
		wantFailure(t, dead, "upgrade this replica", "its data is intact")
		c.relaunch(today, nil, dead)
		c.Await()
		c.awaitLevel(registry.NewestLevel)
		c.wantWhole(registry.NewestLevel)
	})
}
