package httpapi

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/netutil/certexpiry"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// problems returns a line for each problem and notice in the replica's status. The lines have the form
// "urgent=true DETAIL -> ADVICE".
func (r *rig) problems() string {
	r.t.Helper()
	var st replica.Status
	testutil.Must(r.t, json.Unmarshal(r.get("/admin/status").Body.Bytes(), &st))
	var lines []string
	for _, p := range st.Problems {
		lines = append(lines, fmt.Sprintf("urgent=%t %s -> %s", p.Urgent, p.Detail, p.Advice))
	}
	return strings.Join(lines, "\n")
}

// The states of a voter, as replica n1 sees it.
var (
	voterUp      = cluster.NodeStatus{Voter: true, Reachable: new(true)}
	voterDown    = cluster.NodeStatus{Voter: true, Reachable: new(false), LastContactMS: new(int64(25_000))}
	voterUnknown = cluster.NodeStatus{Voter: true}
)

// statusWithoutLeader returns the status at n1 of a cluster whose replicas n1, n2, ... are in the given states.
func statusWithoutLeader(nodes ...cluster.NodeStatus) cluster.Status {
	for i := range nodes {
		nodes[i].NodeID = fmt.Sprintf("n%d", i+1)
		nodes[i].PeerAddr = fmt.Sprintf("h%d:9400", i+1)
	}
	return cluster.Status{NodeID: "n1", Nodes: nodes}
}

// statusOfLeader is like statusWithoutLeader, but n1 is the leader.
func statusOfLeader(nodes ...cluster.NodeStatus) cluster.Status {
	status := statusWithoutLeader(nodes...)
	status.Leader.NodeID = "n1"
	return status
}

// TestProblems_OfTheCluster tests the description and the advice of each problem.
func TestProblems_OfTheCluster(t *testing.T) {
	const recoveryAdvice = `write [{"address":"h1:9400","id":"n1"}] to peers.json`
	for name, tt := range map[string]struct {
		status cluster.Status
		change func(*rig)
		want   []string // substrings, or nil if there is no problem
	}{
		"healthy": {status: statusOfLeader(voterUp, voterUp, voterUp)},
		"one unreachable": {
			status: statusOfLeader(voterUp, voterUp, voterDown),
			want: []string{
				"replica n3 is unreachable (no contact for 25 s); one more failure will lose quorum and block writes",
				"start the replica",
			},
		},
		"no quorum": {
			status: statusWithoutLeader(voterUp, voterDown, voterDown),
			want: []string{
				"quorum lost, so there is no leader (unreachable: n2, n3; voters: 3)",
				"start n2 or n3. Only if they are permanently lost",
				recoveryAdvice,
			},
		},
		"an election": {
			status: statusWithoutLeader(voterUp, voterUnknown, voterUnknown),
			want:   []string{"the cluster has no leader"},
		},
		"not formed": {
			status: statusWithoutLeader(),
			change: func(r *rig) { r.node.ready = fmt.Errorf("%w: it sees no other", cluster.ErrForming) },
			want:   []string{"not in a cluster yet: it sees no other", "--join"},
		},
		"another cluster": {
			status: statusOfLeader(voterUp, voterUp, voterUp),
			change: func(r *rig) {
				r.node.status.Foreign = []cluster.Identity{{URL: "http://h4:9000", ClusterID: "c2"}}
			},
			want: []string{
				"http://h4:9000 is listed in --join but belongs to another cluster, c2",
				"keep the data of one cluster", // The advice must leave open which one.
			},
		},
		"two machines are gone": {
			status: statusWithoutLeader(voterUp, voterDown, voterDown),
			change: func(r *rig) { r.node.connectivity.Store(int32(cluster.Partitioned)) },
			want:   []string{"is partitioned", recoveryAdvice},
		},
		"a held format level": {
			status: cluster.Status{
				NodeID:      "n1",
				Leader:      cluster.Leader{NodeID: "n1"},
				FormatLevel: registry.Level5,
				Nodes: []cluster.NodeStatus{
					{NodeID: "n1", FormatLevel: registry.NewestLevel},
					{NodeID: "n2", FormatLevel: registry.Level5},
				},
			},
			want: []string{
				"urgent=false --format-level on n2 holds the format level at 5",
			},
		},
		"a format level that was held too late": {
			status: cluster.Status{
				NodeID:      "n1",
				Leader:      cluster.Leader{NodeID: "n1"},
				FormatLevel: registry.NewestLevel,
				Nodes:       []cluster.NodeStatus{{NodeID: "n1", FormatLevel: registry.Level12}},
			},
			want: []string{"urgent=false --format-level on n1 has no effect"},
		},
		"an old certificate": {
			status: statusOfLeader(voterUp, voterUp, voterUp),
			change: func(r *rig) { r.node.counters.PeerCertificateEnd = time.Now().Add(-time.Hour) },
			want: []string{
				"replica n1 has a certificate that expired 60 min ago",
				"replace the certificate files; no restart is needed",
			},
		},
		"an expiring CA": {
			status: statusOfLeader(voterUp, voterUp, voterUp),
			change: func(r *rig) {
				end := time.Now().Add(time.Hour)
				r.node.counters.PeerCertificateEnd = end
				r.node.counters.PeerCertificateWarning = certexpiry.Warning{From: time.Now(), End: end, CA: "CN=old"}
			},
			want: []string{`replica n1 depends on the CA "CN=old", whose certificate expires in`, "rotating-the-ca"},
		},
		"a full disk": {
			status: statusOfLeader(voterUp, voterUp, voterUp),
			change: func(r *rig) {
				r.node.counters.FreeBytes = 200 << 20
				r.node.counters.MinFreeBytes = 128 << 20
			},
			want: []string{"replica n1 has 200 MiB of free disk space, and stops at 128"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t)
			r.node.status = tt.status
			if tt.change != nil {
				tt.change(r)
			}
			got := r.problems()
			wantContains(t, "problems", got, tt.want...)
			if tt.want == nil {
				wantEqual(t, "problems", got, "")
			}
			if strings.Count(got, "urgent=true") > 1 {
				t.Errorf("got problems %q, want at most one urgent problem", got)
			}
		})
	}
}

// A member that was restored by itself may have the only data, so the status must not advise emptying it.
func TestProblems_MemberInAnotherCluster(t *testing.T) {
	r := newRig(t)
	r.node.status = cluster.Status{NodeID: "n1", Leader: cluster.Leader{NodeID: "n1"},
		Nodes:   []cluster.NodeStatus{{NodeID: "n1", Voter: true}, {NodeID: "n2", Reachable: new(false)}},
		Foreign: []cluster.Identity{{NodeID: "n2", ClusterID: "c2"}}}
	first, others, _ := strings.Cut(r.problems(), "\n")
	if !strings.Contains(first, "belongs to another cluster") || !strings.Contains(others, "which cluster to keep") {
		t.Errorf("got %q and then %q, want the other cluster first, and advice to choose one", first, others)
	}
}

func TestProblems_OfManyEnginesAreGrouped(t *testing.T) {
	r := newRig(t)
	var beats []registry.LastSeen
	for i := range 40 {
		engine := registry.WorkerRef{Instance: fmt.Sprintf("e%02d", i)}
		r.register(engine.Instance, 0)
		beats = append(beats, registry.LastSeen{WorkerRef: engine, Any: registeredAt, Heartbeat: registeredAt})
	}
	r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: registeredAt, LastSeen: beats})
	r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: registeredAt + 61_000_000}) // 61 s of silence
	got := r.problems()
	wantEqual(t, "problems about heartbeats", strings.Count(got, "no heartbeat or event for"), 1)
	wantContains(t, "problems", got, "40 engines (e00, e01, e02 and 37 more): no heartbeat or event for ",
		"kvctrld forget NAME")
}

func TestProblems_OfExpiredEngines(t *testing.T) {
	const (
		minute  = 60_000_000 // in microseconds
		started = registeredAt
		expired = started + 30*minute
	)
	now := registry.Micros(expired + minute)
	r := newRig(t, func(o *Options) { o.Now = func() time.Time { return time.UnixMicro(int64(now)) } })
	reg := r.state.Registry()
	register := func(instance string, at registry.Micros) {
		reg.Register(registry.Registration{Instance: instance, IP: instance, At: at})
	}
	check := func(when, want string) {
		t.Helper()
		var got []string
		for line := range strings.Lines(r.problems()) {
			if summary, _, found := strings.Cut(line, " ago without deregistering"); found {
				got = append(got, summary)
			}
		}
		if strings.Join(got, "; ") != want {
			t.Errorf("%s: got %q, want %q", when, got, want)
		}
	}
	for _, instance := range []string{"lives", "leaves", "a", "b"} {
		register(instance, started)
	}
	reg.Deregister(registry.WorkerRef{Instance: "leaves"}, expired)
	reg.ApplyLivenessReport(registry.LivenessReport{At: expired,
		Expired: []registry.WorkerRef{{Instance: "a"}, {Instance: "b"}}})
	check("after the expiry", "urgent=true 2 engines (b, a): expired 60 s")
	register("b", now)
	check("after one has returned", "urgent=true engine a: expired 60 s")
	register("new", now)
	check("after a replacement", "urgent=false engine a: expired 60 s")
	now += 60 * minute
	check("an hour later", "")
}
