package ingest

import (
	"context"
	"testing"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/registry"
)

// TestLiveness_LeftoverRanks tests that the leader removes rank 1 only if its engine has restarted without it. Worker
// expiry is disabled, as it is by default.
func TestLiveness_LeftoverRanks(t *testing.T) {
	type message struct {
		second registry.Micros
		rank   int64
		kind   string
	}
	afterServing := func(more ...message) []message {
		return append([]message{{1, 0, "register"}, {1, 1, "register"}, {2, 0, "store"}, {2, 1, "store"}}, more...)
	}
	restarted := afterServing(message{10, 0, "register"}, message{11, 0, "store"})
	for _, tt := range []struct {
		name         string
		messages     []message
		elected, now registry.Micros // in seconds
		wantRemoved  bool
	}{
		{name: "the new engine stores alone", messages: restarted, now: 30, wantRemoved: true},
		{name: "the restart is recent", messages: restarted, now: 20},
		{name: "the election is recent", messages: restarted, elected: 20, now: 30},
		{name: "the old rank's heartbeats have stopped", now: 90, wantRemoved: true,
			messages: []message{{1, 0, "register"}, {1, 1, "register"}, {11, 1, "heartbeat"}, {40, 0, "register"}}},
		{name: "rank 1 is between two heartbeats", now: 60,
			messages: []message{{1, 1, "register"}, {11, 1, "heartbeat"}, {20, 0, "register"}}},
		{name: "both ranks have restarted", now: 900,
			messages: afterServing(message{10, 1, "register"}, message{15, 0, "register"}, message{20, 0, "store"})},
		{name: "rank 1 still stores", now: 900,
			messages: afterServing(message{10, 0, "register"}, message{11, 0, "store"}, message{11, 1, "store"})},
		{name: "an idle engine started slowly", now: 900,
			messages: []message{{1, 1, "register"}, {200, 0, "register"}}},
		{name: "rank 1 has crashed", now: 900, messages: afterServing(message{11, 1, "heartbeat"})},
		{name: "a running engine finds a new cluster", now: 40,
			messages: []message{{1, 1, "heartbeat"}, {1, 1, "store"}, {9, 0, "heartbeat"}, {9, 0, "store"}}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			log, _ := newLivenessFixture(t)
			reg := log.Registry()
			for _, m := range tt.messages {
				w, at := worker("engine", m.rank), m.second*sec
				if m.kind == "store" {
					stream := registry.StreamRef{WorkerRef: w, Location: registry.CPULocation}
					reg.ApplyOps(registry.Ops{Stream: stream, Keys: []registry.Key{registry.Key(at)}, At: at})
					reg.ApplyLivenessReport(
						registry.LivenessReport{At: at, Heard: []registry.Heard{{WorkerRef: w, Any: at}}})
				} else {
					reg.Register(registry.Registration{WorkerRef: w, At: at, ByHeartbeat: m.kind == "heartbeat"})
				}
			}

			o := livenessReporter{LivenessOptions: LivenessOptions{
				Log: log, State: log, Logger: hclog.NewNullLogger(),
				Heard: func(context.Context) []registry.Heard { return nil },
			}}
			for range 2 { // The first report marks the suspects.
				if err := o.commitReport(t.Context(), tt.now*sec, tt.elected*sec); err != nil {
					t.Fatal(err)
				}
			}

			if _, kept := reg.Worker(worker("engine", 1)); kept == tt.wantRemoved {
				t.Errorf("rank 1 removed = %v, want %v", !kept, tt.wantRemoved)
			}
			for _, d := range reg.Departed() {
				if d.Worker != 1 || d.Why != registry.DepartedDeregistered {
					t.Errorf("departure = %+v, want only the deregistration of rank 1", d)
				}
			}
		})
	}
}
