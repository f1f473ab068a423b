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
	"github.com/kvctrl/kvctrl/registry"
)

// problems returns a line of the form "URGENT DETAIL -> ADVICE" for each problem in the replica's status.
func (r *rig) problems() string {
	r.t.Helper()
	var st replica.Status
	must(r.t, json.Unmarshal(r.get("/admin/status").Body.Bytes(), &st))
	var lines []string
	for _, p := range st.Problems {
		lines = append(lines, fmt.Sprintf("%v %s -> %s", p.Urgent, p.Detail, p.Advice))
	}
	return strings.Join(lines, "\n")
}

// TestProblems_OfTheCluster tests the description and the advice of each problem.
func TestProblems_OfTheCluster(t *testing.T) {
	yes, no, long := true, false, int64(25_000)
	three := func(reachable ...*bool) []cluster.NodeStatus {
		var all []cluster.NodeStatus
		for i, up := range reachable {
			n := cluster.NodeStatus{NodeID: fmt.Sprint("n", i+1), PeerAddr: fmt.Sprint("h", i+1, ":9400"), Voter: true,
				Reachable: up}
			if up == &no {
				n.LastContactMS = &long
			}
			all = append(all, n)
		}
		return all
	}
	for name, tt := range map[string]struct {
		status cluster.Status
		change func(*rig)
		want   []string // substrings, or nil if there is no problem
	}{
		"healthy": {status: cluster.Status{NodeID: "n1", Leader: cluster.Leader{NodeID: "n1"},
			Nodes: three(&yes, &yes, &yes)}},
		"one unreachable": {status: cluster.Status{NodeID: "n1", Leader: cluster.Leader{NodeID: "n1"},
			Nodes: three(&yes, &yes, &no)},
			want: []string{"replica n3 is unreachable (no contact for 25 s); one more failure will lose " +
				"quorum and block writes",
				"start the replica"}},
		"no quorum": {status: cluster.Status{NodeID: "n1", Nodes: three(&yes, &no, &no)},
			want: []string{"quorum lost, so there is no leader (unreachable: n2, n3; voters: 3)",
				"start n2 or n3. Only if they are permanently lost",
				`write [{"address":"h1:9400","id":"n1"}] to peers.json`}},
		"an election": {status: cluster.Status{NodeID: "n1", Nodes: three(&yes, nil, nil)},
			want: []string{"the cluster has no leader"}},
		"not formed": {status: cluster.Status{NodeID: "n1"}, change: func(r *rig) {
			r.node.ready = fmt.Errorf("%w: it sees no other", cluster.ErrForming)
		},
			want: []string{"not in a cluster yet: it sees no other", "--join"}},
		// The advice must leave open which of the two clusters to keep.
		"another cluster": {status: cluster.Status{NodeID: "n1", Leader: cluster.Leader{NodeID: "n1"},
			Nodes:   three(&yes, &yes, &yes),
			Foreign: []cluster.Identity{{URL: "http://h4:9000", ClusterID: "c2"}}},
			want: []string{"http://h4:9000 is listed in --join but belongs to another cluster, c2",
				"keep the data of one cluster"}},
		"two machines are gone": {status: cluster.Status{NodeID: "n1", Nodes: three(&yes, &no, &no)},
			change: func(r *rig) { r.node.connectivity.Store(int32(cluster.Partitioned)) },
			want:   []string{"is partitioned", `write [{"address":"h1:9400","id":"n1"}] to peers.json`}},
		"a held format level": {status: cluster.Status{NodeID: "n1", Leader: cluster.Leader{NodeID: "n1"},
			FormatLevel: registry.Level5, Nodes: []cluster.NodeStatus{
				{NodeID: "n1", FormatLevel: registry.NewestLevel}, {NodeID: "n2", FormatLevel: registry.Level5}}},
			want: []string{"false --format-level on n2 holds the format level at 5", "reports of crashed MP servers"}},
		"an old certificate": {status: cluster.Status{NodeID: "n1", Leader: cluster.Leader{NodeID: "n1"},
			Nodes: three(&yes, &yes, &yes)},
			change: func(r *rig) { r.node.counters.PeerCertificateEnd = time.Now().Add(-time.Hour) },
			want: []string{"replica n1 has a certificate that expired 60 min ago",
				"replace the certificate files; no restart is needed"}},
		"an expiring CA": {status: cluster.Status{NodeID: "n1", Leader: cluster.Leader{NodeID: "n1"},
			Nodes: three(&yes, &yes, &yes)},
			change: func(r *rig) {
				end := time.Now().Add(time.Hour)
				r.node.counters.PeerCertificateEnd = end
				r.node.counters.PeerCertificateWarning = certexpiry.Warning{From: time.Now(), End: end, CA: "CN=old"}
			},
			want: []string{`replica n1 depends on the CA "CN=old", whose certificate expires in`, "rotating-the-ca"}},
		"a full disk": {status: cluster.Status{NodeID: "n1", Leader: cluster.Leader{NodeID: "n1"},
			Nodes: three(&yes, &yes, &yes)},
			change: func(r *rig) { r.node.counters.FreeBytes, r.node.counters.MinFreeBytes = 200<<20, 128<<20 },
			want:   []string{"replica n1 has 200 MiB of free disk space, and stops at 128"}},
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
			if strings.Count(got, "true") > 1 {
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
	var beats []registry.Heard
	for i := range 40 {
		r.register(fmt.Sprintf("e%02d", i), 0)
		beats = append(beats,
			registry.Heard{WorkerRef: registry.WorkerRef{Instance: fmt.Sprintf("e%02d", i)}, Any: day, Heartbeat: day})
	}
	r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: day, Heard: beats})
	r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: day + 61_000_000})
	got := r.problems()
	wantEqual(t, "problems about heartbeats", strings.Count(got, "no heartbeat or event for"), 1)
	wantContains(t, "problems", got, "40 engines (e00, e01, e02 and 37 more): no heartbeat or event for ",
		"kvctrld forget NAME")
}

func TestProblems_OfExpiredEngines(t *testing.T) {
	const minute = 60_000_000
	const started, expired = 1_700_000_000_250_000, 1_700_000_000_250_000 + 30*minute
	now := registry.Micros(expired + minute)
	r := newRig(t, func(o *Options) { o.Now = func() time.Time { return time.UnixMicro(int64(now)) } })
	reg := r.state.Registry()
	register := func(instance string, at registry.Micros) {
		reg.Register(registry.Registration{WorkerRef: registry.WorkerRef{Instance: instance}, IP: instance, At: at})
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
	check("after the expiry", "true 2 engines (b, a): expired 60 s")
	register("b", now)
	check("after one has returned", "true engine a: expired 60 s")
	register("new", now)
	check("after a replacement", "false engine a: expired 60 s")
	now += 60 * minute
	check("an hour later", "")
}
