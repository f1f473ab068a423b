package httpapi

import (
	"errors"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
)

func TestVitals_AreShownInStatusAndMetrics(t *testing.T) {
	r := newRig(t)
	r.node.status = cluster.Status{NodeID: "n1", Leader: cluster.Leader{NodeID: "n2"}, Nodes: []cluster.NodeStatus{
		{NodeID: "n1", Voter: true, ClockOffsetMS: new(int64(-3_600_000)), ClockSkewed: true},
		{NodeID: "n2", Voter: true, ClockOffsetMS: new(int64(3)), ClockJumpMS: 90_000},
		{NodeID: "n3", Voter: true, Reachable: new(false), DiskSlow: true, LogWriteMS: new(2000.4)},
	}}
	w := r.get("/admin/status")
	wantResponse(t, w, 200,
		`"clock_skew"`, "the clock of replica n1 is 1h0m0s behind cluster time",
		`"clock_jumped"`, "the clock of replica n2 recently jumped forward by 1m30s",
		`"disk_slow"`, "replica n3 has a slow disk: a log write takes 2000 ms")
	wantNotContains(t, "status", w.Body.String(), `"code":"replica_silent"`) // The slow disk explains n3's silence.
	wantMetrics(t, r, "kvctrl_clock_offset_seconds -3600", "kvctrl_clock_jump_seconds 0", "kvctrl_disk_slow 0")
}

func TestServingz_FailsFarBehindALiveLeader(t *testing.T) {
	r := newRig(t)
	r.node.lagging = errors.New("this replica is 30s behind the leader")
	if got := r.get("/servingz"); got.Code != 503 || !strings.Contains(got.Body.String(), "30s behind") {
		t.Errorf("got %d %s, want 503 with the lag", got.Code, got.Body)
	}
	wantResponse(t, r.get("/healthz"), 200)
}
