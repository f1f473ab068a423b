package cluster

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/osutil/boltlog"
)

func TestOptions_Defaults(t *testing.T) {
	o := Options{FSM: &ledger{}}.withDefaults()
	if err := o.Validate(); err != nil {
		t.Fatalf("the defaults are refused: %v", err)
	}
	c := o.raftConfig("n1")
	timings := []time.Duration{c.HeartbeatTimeout, c.ElectionTimeout, c.LeaderLeaseTimeout, c.CommitTimeout}
	if want := []time.Duration{500e6, 500e6, 400e6, 5e6}; !slices.Equal(timings, want) {
		t.Errorf("timings %v, want %v", timings, want)
	}
	for _, factor := range []float64{0.4, 1, 3, 20} {
		o.TimingFactor = factor
		if err := raft.ValidateConfig(o.raftConfig("n1")); err != nil {
			t.Errorf("factor %v: raft refuses: %v", factor, err)
		}
	}
}

// All faults come at once, each with its value.
func TestOptions_AllFaultsAtOnce(t *testing.T) {
	o := Options{
		NodeID: "not an id", LogStore: "paper", TimingFactor: 0.1, SnapshotThreshold: 2, TrailingLogs: 1,
		SnapshotBytes:    7,
		SnapshotInterval: time.Nanosecond, MaxEntry: 3, MaxInFlight: -1, MinFreeBytes: -5, StoreTimeout: -1,
		PeerAddr: "nowhere", PeerAdvertise: "0.0.0.0:0", LeaderTasks: []LeaderTask{{Name: "nothing"}},
	}
	_, err := Open(context.Background(), o)
	if err == nil {
		t.Fatal("opened")
	}
	for _, want := range []string{
		"no state machine", `"not an id"`, `"paper"`, "0.1", "threshold 2", "trailing logs 1", "bytes 7",
		"interval 1ns",
		"entry 3", "flight -1", "space -5", "timeout -1ns", `"nowhere"`, `"0.0.0.0:0"`, `"nothing"`,
	} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("%q is not in\n%v", want, err)
		}
	}
}

// An entry that the log does not take is an error of the disk, which ends a replica, and
// the next leader after it.
func TestOptions_LargestEntryFitsTheLog(t *testing.T) {
	o := Options{FSM: &ledger{}, MaxEntry: boltlog.MaxEntry + 1}.withDefaults()
	if err := o.Validate(); err == nil {
		t.Errorf("entries of %d bytes are allowed, the log takes %d", o.MaxEntry, boltlog.MaxEntry)
	}
}

func TestOptions_AddressThatNobodyCanDial(t *testing.T) {
	for _, addr := range []string{"0.0.0.0:9400", ":9400", "[::]:9400"} {
		o := Options{FSM: &ledger{}, PeerAddr: addr}.withDefaults()
		if err := o.Validate(); err == nil || !strings.Contains(err.Error(), "--peer-advertise") {
			t.Errorf("%s: %v, want advice", addr, err)
		}
		o.PeerAdvertise = "replica-0:9400"
		if err := o.Validate(); err != nil {
			t.Errorf("%s with an address to advertise: %v", addr, err)
		}
	}
}

// What says how to found or join a cluster keeps an empty replica from starting, and none that is in a cluster.
func TestOptions_FirstStartOnly(t *testing.T) {
	urls := []string{"http://a:1", "http://b:1", "http://c:1", "http://d:1", "http://e:1", "http://f:1", "http://g:1"}
	member := t.TempDir()
	mustClose(t, mustOpen(t, testOptions(t, member)))
	for _, c := range []struct {
		join, expect int
		noVote       bool
		want         string
	}{
		{7, 3, false, "could form two clusters"},
		{1, 3, false, "only 1 replicas are listed"},
		{0, 3, false, "without replicas to join"},
		{3, 3, true, "--no-vote with --bootstrap-expect=3"},
		{0, 1, true, "--no-vote without replicas to join"},
	} {
		o := testOptions(t, t.TempDir())
		o.Join, o.BootstrapExpect, o.NoVote = urls[:c.join], c.expect, c.noVote
		o.Discover = func(context.Context, string) (Identity, error) {
			return Identity{}, errors.New("nobody is there")
		}
		wantError(t, "empty", openError(t, o), ErrOptions, c.want)
		o.DataDir = member
		n := mustOpen(t, o)
		await(t, "ready", n.Ready)
		mustClose(t, n)
	}
}
