package e2e

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// upgradeRates is a light load that still produces every kind of log entry during an upgrade.
func upgradeRates() rates { return rates{admits: 2_000, lookups: 20, commands: 10} }

// upgradeArgs lowers the snapshot threshold, so that the light load triggers snapshots.
var upgradeArgs = append(slices.Clone(clusterArgs), "--log-bytes-snapshot", "1048576")

// TestUpgrade_Rolling upgrades the first release to this build one replica at a time and under load, rolls back, and
// upgrades again. Replicas of both builds must agree on every digest, and no write may be lost. The format level rises
// only at the end, and from then on the first release must be refused.
func TestUpgrade_Rolling(t *testing.T) {
	testutil.SkipUnlessLong(t)
	old, today := Released(t, firstRelease), Binary(t)
	c := StartCluster(t, 3, ClusterOptions{Args: upgradeArgs, Binary: old, UnsafeCommands: true})
	l := startClusterLoad(t, c, upgradeRates())

	c.roll(today, "--format-level", "1")
	c.awaitLevel(registry.Level1)
	c.roll(old)
	mp := upgradeMP{t: t, ports: FreePorts(t, 4)}
	c.rollEach(today, mp.beforeRestart)
	c.awaitLevel(registry.NewestLevel)
	mp.checkAfterUpgrade()

	c.tooOld(old)
	l.stopAndVerify(false)
}

// tooOld checks that an older release gives a clear error once the cluster writes a newer format, both when it starts
// on a member's data directory and when it tries to join.
func (c *Cluster) tooOld(old string) {
	c.t.Helper()
	member := c.Followers()[0]
	c.mustPost(member, http.StatusOK, "/admin/snapshot", nil)
	member.Terminate()
	today := member.opts.Binary
	logOffset := len(member.Log())
	member.Use(old)
	member.Relaunch(c.o.Args...) // The old release knows all of these flags.
	code := member.AwaitExit()
	if code == 0 || !strings.Contains(member.Log()[logOffset:], "was written by a newer kvctrld") {
		c.t.Errorf("a replica of an older release ended with exit code %d, and does not say that it is too old", code)
	}
	member.Use(today)
	member.Restart()

	r := c.newReplica()
	r.Use(old)
	r.Relaunch("--join", c.urls())
	Eventually(c.t, formTimeout, "a refusal to add a replica of an older release", func() error {
		if !strings.Contains(r.Log(), "start it with the release that this cluster runs") {
			return errors.New(tail(r.Log(), 1000))
		}
		return nil
	})
	r.Kill()
	c.Forget(r)
}

// roll restarts all replicas with another binary, one at a time and under load, the leader
// last. args are additional flags of serve.
func (c *Cluster) roll(binary string, args ...string) {
	c.t.Helper()
	c.rollEach(binary, func(int) []string { return args })
}

// rollEach is like roll, but calls args before each restart to get the flags of the i-th replica, counting from 0.
func (c *Cluster) rollEach(binary string, args func(i int) []string) {
	c.t.Helper()
	for i, r := range c.LeaderLast() {
		c.restartWith(r, binary, args(i))
		comparedBefore := c.Compared()
		Eventually(c.t, formTimeout, "digests of both builds for the same entries", func() error {
			if n := c.Compared() - comparedBefore; n < 3 {
				return fmt.Errorf("%d compared", n)
			}
			return nil
		})
	}
}

// rollIdle is like roll for a cluster without load, which has no new digests to compare.
func (c *Cluster) rollIdle(binary string, args ...string) {
	c.t.Helper()
	for _, r := range c.LeaderLast() {
		c.restartWith(r, binary, args)
	}
}

func (c *Cluster) restartWith(r *Replica, binary string, args []string) {
	c.t.Helper()
	if code := r.Terminate(); code != 0 {
		c.t.Fatalf("SIGTERM ended the replica on %s with exit code %d", r.PeerAddr(), code)
	}
	r.Use(binary)
	r.Restart(append(slices.Clone(c.o.Args), args...)...)
	c.Await()
}

// awaitLevel waits until every replica reports the given format level and knows the versions of all members.
func (c *Cluster) awaitLevel(level int) {
	c.t.Helper()
	Eventually(c.t, formTimeout, fmt.Sprintf("format level %d", level), func() error {
		for _, r := range c.Live() {
			s, err := c.Status(r)
			if err != nil {
				return err
			}
			if s.FormatLevel != level {
				return fmt.Errorf("%s is at level %d", s.NodeID, s.FormatLevel)
			}
			for _, m := range s.Nodes {
				if m.Version == "" || m.FormatLevel < level {
					return fmt.Errorf("%s knows version %q and level %d of %s", s.NodeID, m.Version,
						m.FormatLevel, m.NodeID)
				}
			}
		}
		return nil
	})
}

// upgradeMP simulates MP servers that arrive during an upgrade.
type upgradeMP struct {
	t *testing.T
	// ports is the first of four consecutive ports: the coordinator ports of the three replicas, and the port that the
	// MP servers register. Nothing listens on the last one.
	ports int
}

func (u *upgradeMP) url(i int) string { return "http://" + addr(u.ports+i) }

// beforeRestart returns the flags that open the coordinator port of replica i. If replica 0 is already upgraded, it
// first checks that this replica refuses registrations with an explanation, and queues events.
func (u *upgradeMP) beforeRestart(i int) []string {
	u.t.Helper()
	if i > 0 {
		status, answer := 0, "unknown_outcome"
		// The outcome is unknown if the leader changed during the request, so retry.
		for tries := 0; tries < 5 && strings.Contains(answer, "unknown_outcome"); tries++ {
			status, answer = doRequest(u.t, http.MethodPost, u.url(0)+"/instances", mpRegistration("mp-0", u.ports+3))
		}
		if status != http.StatusServiceUnavailable || !strings.Contains(answer, "finish the upgrade first") {
			u.t.Errorf("a registration while replicas are older: %d %s", status, answer)
		}
		if status, answer := u.report(0, i); status != http.StatusOK || !strings.Contains(answer, `"queued":1`) {
			u.t.Errorf("events while replicas are older: %d %s", status, answer)
		}
	}
	return []string{"--coordinator-port", fmt.Sprint(u.ports + i)}
}

// report sends a store event of server mp-i to replica i.
func (u *upgradeMP) report(i, seq int) (status int, answer string) {
	return doRequest(u.t, http.MethodPost, u.url(i)+"/events", fmt.Sprintf(`{"batches":[{"instance_id":"mp-%d",
		"incarnation":1,"seq":%d,"event_type":"store","tier":"l1","backend":"dram","entries":[
		{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472},"size_bytes":1}]}]}`, i, seq, 100*i+seq))
}

// checkAfterUpgrade checks that every replica accepts MP servers, and lists the same servers and keys. Two of the five
// keys were queued before the format level rose.
func (u *upgradeMP) checkAfterUpgrade() {
	u.t.Helper()
	for i := range 3 {
		if status, answer := doRequest(u.t, http.MethodPost, u.url(i)+"/instances",
			mpRegistration(fmt.Sprint("mp-", i), u.ports+3)); status != http.StatusOK {
			u.t.Errorf("registration after the upgrade: %d %s", status, answer)
		}
		if status, answer := u.report(i, 3); status != http.StatusOK {
			u.t.Errorf("events after the upgrade: %d %s", status, answer)
		}
	}
	for i := range 3 {
		awaitListed(u.t, u.url(i), "mp-0", "mp-1", "mp-2")
		Eventually(u.t, formTimeout, "the events of MP servers", func() error {
			status, answer := doRequest(u.t, http.MethodGet, u.url(i)+"/directory/keys", "")
			if !strings.Contains(answer, `"total":5`) {
				return fmt.Errorf("%d %s, want 5 keys", status, answer)
			}
			return nil
		})
	}
}
