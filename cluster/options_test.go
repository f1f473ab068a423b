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
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestOptions_Defaults tests that the default options are valid, and that Raft accepts the timeouts for any timing
// factor.
func TestOptions_Defaults(t *testing.T) {
	o := Options{FSM: &fakeFSM{}}.withDefaults()
	if err := o.Validate(); err != nil {
		t.Fatalf("Validate: got %v, want success", err)
	}
	c := o.raftConfig("n1")
	timings := []time.Duration{c.HeartbeatTimeout, c.ElectionTimeout, c.LeaderLeaseTimeout, c.CommitTimeout}
	const ms = time.Millisecond
	if want := []time.Duration{500 * ms, 500 * ms, 400 * ms, 5 * ms}; !slices.Equal(timings, want) {
		t.Errorf("got timeouts %v, want %v", timings, want)
	}
	for _, factor := range []float64{0.4, 1, 3, 20} {
		o.TimingFactor = factor
		if err := raft.ValidateConfig(o.raftConfig("n1")); err != nil {
			t.Errorf("factor %v: got %v, want a valid Raft configuration", factor, err)
		}
	}
}

// TestOptions_ReportsAllErrors tests that one error lists every invalid option with its value.
func TestOptions_ReportsAllErrors(t *testing.T) {
	o := Options{
		NodeID: "not an id", LogStore: "paper", TimingFactor: 0.1, SnapshotThreshold: 2, TrailingLogs: 1,
		SnapshotBytes:    7,
		SnapshotInterval: time.Nanosecond, MaxEntry: 3, MaxInFlight: -1, MinFreeBytes: -5, StoreTimeout: -1,
		PeerAddr: "nowhere", PeerAdvertise: "0.0.0.0:0", LeaderTasks: []LeaderTask{{Name: "nothing"}},
	}
	wantContains(t, "error", openError(t, o).Error(),
		"no state machine", `"not an id"`, `"paper"`, "0.1", "threshold 2", "trailing logs 1", "bytes 7",
		"interval 1ns", "entry 3", "flight -1", "space -5", "timeout -1ns", `"nowhere"`, `"0.0.0.0:0"`, `"nothing"`)
}

// TestOptions_LargestEntryFitsTheLog tests that MaxEntry cannot exceed the log store's limit. A larger entry would be a
// fatal store error on one leader after another.
func TestOptions_LargestEntryFitsTheLog(t *testing.T) {
	o := Options{FSM: &fakeFSM{}, MaxEntry: boltlog.MaxEntry + 1}.withDefaults()
	if err := o.Validate(); err == nil {
		t.Errorf("MaxEntry %d: got success, want an error above %d", o.MaxEntry, boltlog.MaxEntry)
	}
}

// TestOptions_WildcardAddressNeedsAdvertise tests that a wildcard peer address is valid only with an address that peers
// can dial.
func TestOptions_WildcardAddressNeedsAdvertise(t *testing.T) {
	for _, addr := range []string{"0.0.0.0:9400", ":9400", "[::]:9400"} {
		o := Options{FSM: &fakeFSM{}, PeerAddr: addr}.withDefaults()
		if err := o.Validate(); err == nil || !strings.Contains(err.Error(), "--peer-advertise") {
			t.Errorf("%s: got %v, want an error that names --peer-advertise", addr, err)
		}
		o.PeerAdvertise = "replica-0:9400"
		if err := o.Validate(); err != nil {
			t.Errorf("%s with PeerAdvertise: got %v, want success", addr, err)
		}
	}
}

// TestOptions_BootstrapSettingsApplyToFirstStart tests that invalid bootstrap settings stop an empty replica from
// starting, but not a member.
func TestOptions_BootstrapSettingsApplyToFirstStart(t *testing.T) {
	urls := []string{"http://a:1", "http://b:1", "http://c:1", "http://d:1", "http://e:1", "http://f:1", "http://g:1"}
	memberDir := testutil.MemoryDir(t)
	mustClose(t, mustOpen(t, testOptions(t, memberDir)))
	for _, tt := range []struct {
		join, bootstrapExpect int
		noVote                bool
		want                  string
	}{
		{join: 7, bootstrapExpect: 3, want: "could form two clusters"},
		{join: 1, bootstrapExpect: 3, want: "only 1 replicas are listed"},
		{join: 0, bootstrapExpect: 3, want: "without replicas to join"},
		{join: 3, bootstrapExpect: 3, noVote: true, want: "--no-vote with --bootstrap-expect=3"},
		{join: 0, bootstrapExpect: 1, noVote: true, want: "--no-vote without replicas to join"},
	} {
		o := testOptions(t, testutil.MemoryDir(t))
		o.Join, o.BootstrapExpect, o.NoVote = urls[:tt.join], tt.bootstrapExpect, tt.noVote
		o.Discover = func(context.Context, string) (Identity, error) {
			return Identity{}, errors.New("connection refused")
		}
		wantError(t, "Open of an empty directory", openError(t, o), ErrOptions, tt.want)
		o.DataDir = memberDir
		n := mustOpen(t, o)
		waitFor(t, "ready", n.Ready)
		mustClose(t, n)
	}
}

// TestOptions_NoVote tests that a non-voter must join an existing cluster, and cannot bootstrap one.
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
		tt.o.FSM, tt.o.Discover, tt.o.NoVote = &fakeFSM{}, discover, true
		wantError(t, "options", tt.o.withDefaults().Validate(), ErrOptions, tt.want)
	}
	alone := Options{NoVote: true, BootstrapExpect: 1, URL: "http://a", Join: []string{"http://a"}}
	wantEqual(t, "formsAlone", alone.formsAlone(), false)
}
