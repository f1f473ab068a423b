package api

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// A problem that many servers share is reported once, with their count. A tenant far above its quota is reported with
// the command that raises the quota.
func TestProblems_GroupsServersAndReportsTenantOverQuota(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		for i := range 40 {
			want(t, r.send(t, "POST", "/instances",
				registration(fmt.Sprintf("mp-%02d", i), fmt.Sprintf("10.0.1.%d", i), 8080)), 200, "")
		}
		c.store(chunks.Holder{Instance: "mp-00", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 1,
			sequence(8), singleRank)
		want(t, r.send(t, "PUT", "/quota/config", `{"default_limit_gb":0}`), 200, "")
		var st replica.Status
		if err := json.Unmarshal(r.send(t, "GET", "/admin/status", "").Body.Bytes(), &st); err != nil {
			t.Fatal(err)
		}
		var problems []string
		for _, p := range st.Problems {
			problems = append(problems, fmt.Sprintf("%v %s -> %s", p.Urgent, p.Detail, p.Advice))
		}
		all := strings.Join(problems, "\n")
		for _, w := range []string{"true tenant ", "-> if the quota is too low, raise it now: kvctrld quota ",
			"false 39 MP servers (mp-01, mp-02, mp-03 and 36 more): no cache events received yet"} {
			if strings.Count(all, w) != 1 {
				t.Errorf("got problems:\n%s\nwant %q exactly once", all, w)
			}
		}
		if st.Servers != 40 || st.Plane != replica.Servers {
			t.Errorf("got %d servers and plane %q, want 40 and %q", st.Servers, st.Plane, replica.Servers)
		}
	})
}

// A new leader knows no heartbeats until it has checked the registrations.
func TestProblems_AServerThatTheLeaderHasNotCheckedIsNotSilent(t *testing.T) {
	newLeader := func(o *Options) {
		o.HeartbeatAges = func(context.Context) (map[uint64]time.Duration, error) { return nil, nil }
	}
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", registration("mp-1", "10.0.1.1", 8080)), 200, "")
		time.Sleep(heartbeatWarningAge + time.Second)
		status := r.api.FullStatus(t.Context())
		isSilent := slices.ContainsFunc(status.Problems, func(p problem.Problem) bool { return p.Code == "silent" })
		if status.Servers != 1 || isSilent {
			t.Errorf("got %d servers and %+v, want one that is not reported as silent", status.Servers, status.Problems)
		}
	}, newLeader)
}

// The disk of a deregistered server cannot be scanned, so the status must not advise it.
func TestProblems_AdvisesForgettingStorageOfDeregisteredServer(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		const scanAdvice, forgetAdvice = "kvctrld scan DIR", "kvctrld forget mp-1 --storage"
		statusContains := func(text string) bool {
			return strings.Contains(r.send(t, "GET", "/admin/status", "").Body.String(), text)
		}
		want(t, r.send(t, "POST", "/instances", registration("mp-1", "10.0.1.1", 8080)), 200, "")
		c.store(chunks.Holder{Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 2,
			sequence(8), singleRank) // Batch 1 is lost.
		if !statusContains(scanAdvice) || statusContains(forgetAdvice) {
			t.Errorf("registered server: got the wrong advice, want %q and not %q", scanAdvice, forgetAdvice)
		}
		want(t, r.send(t, "DELETE", "/instances/mp-1", ""), 204, "")
		if statusContains(scanAdvice) || !statusContains(forgetAdvice) {
			t.Errorf("deregistered server: got the wrong advice, want %q and not %q", forgetAdvice, scanAdvice)
		}
		want(t, r.send(t, "POST", "/admin/forget", `{"instance_id":"mp-1","storage":true}`), 200, "")
		if statusContains("mp-1") {
			t.Error("got a status that names the forgotten server mp-1, want no mention of it")
		}
	})
}

func TestProblems_RestartsAreSilentAndACrashIsNot(t *testing.T) {
	withCluster(t, replicas{watchProblems: true}, 3, func(t *testing.T, c *replicas) {
		// reported returns the codes that the running replicas report.
		reported := func() (codes []string) {
			for _, r := range c.all {
				if r.stop == nil {
					continue
				}
				for _, p := range r.api.FullStatus(t.Context()).Problems {
					if p.Code != "starting" || p.Urgent {
						codes = append(codes, p.Code)
					}
				}
			}
			return codes
		}
		wantSilence := func(when string, seconds int) {
			for range 2 * seconds {
				if codes := reported(); len(codes) > 0 {
					t.Fatalf("%s: got %q, want no problem or notice", when, codes)
				}
				time.Sleep(time.Second / 2)
			}
		}
		stop := func(r *testReplica) {
			r.stop()
			r.stop = nil
			if err := r.node.Close(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		for i, r := range c.all {
			stop(r)
			wantSilence(r.id+" is stopped", 20)
			c.build(r)
			c.start(r, c.urls[i])
			wantSilence(r.id+" has restarted", 4)
		}

		leader, followers := c.leaderAndFollowers()
		stop(leader)
		time.Sleep(40 * time.Second) // Nobody asks meanwhile, so only the background checks can measure the time.
		if got := reported(); !slices.Equal(got, []string{"replica_silent", "replica_silent"}) {
			t.Errorf("after a crash: got %q, want replica_silent on both replicas", got)
		}
		const series = `kvctrl_problems{code="replica_silent",severity="problem"} 1`
		if !strings.Contains(followers[0].send(t, "GET", "/metrics", "").Body.String(), series) {
			t.Errorf("after a crash: got metrics without %s", series)
		}
	})
}
