package ingest

import (
	"context"
	"testing"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/registry"
)

// rankMessage is a message from one rank of an engine.
type rankMessage struct {
	rank   int64
	kind   string          // "register", "heartbeat" or "store"
	second registry.Micros // the time of its arrival, in seconds
}

// applyTo changes the registry as the message's log entries would.
func (m rankMessage) applyTo(reg *registry.Registry) {
	w := worker("engine", m.rank)
	at := m.second * sec
	if m.kind != "store" {
		reg.Register(registry.Registration{WorkerRef: w, At: at, ByHeartbeat: m.kind == "heartbeat"})
		return
	}
	stream := registry.StreamRef{WorkerRef: w, Location: registry.CPULocation}
	reg.ApplyOps(registry.Ops{Stream: stream, Keys: []registry.Key{registry.Key(at)}, At: at})
	reg.ApplyLivenessReport(registry.LivenessReport{At: at, LastSeen: []registry.LastSeen{{WorkerRef: w, Any: at}}})
}

// TestLiveness_LeftoverRanks tests that the leader removes rank 1 only if its engine has restarted without it. Worker
// expiry is disabled, as it is by default.
func TestLiveness_LeftoverRanks(t *testing.T) {
	// afterServing returns the messages of two ranks that start and store a chunk, followed by more.
	afterServing := func(more []rankMessage) []rankMessage {
		return append([]rankMessage{
			{second: 1, rank: 0, kind: "register"},
			{second: 1, rank: 1, kind: "register"},
			{second: 2, rank: 0, kind: "store"},
			{second: 2, rank: 1, kind: "store"},
		}, more...)
	}
	restarted := afterServing([]rankMessage{
		{second: 10, rank: 0, kind: "register"},
		{second: 11, rank: 0, kind: "store"},
	})
	for _, tt := range []struct {
		name         string
		messages     []rankMessage
		elected, now registry.Micros // in seconds
		wantRemoved  bool
	}{
		{name: "the new engine stores alone", messages: restarted, now: 30, wantRemoved: true},
		{name: "the restart is recent", messages: restarted, now: 20},
		{name: "the election is recent", messages: restarted, elected: 20, now: 30},
		{name: "the old rank's heartbeats have stopped", now: 90, wantRemoved: true, messages: []rankMessage{
			{second: 1, rank: 0, kind: "register"},
			{second: 1, rank: 1, kind: "register"},
			{second: 11, rank: 1, kind: "heartbeat"},
			{second: 40, rank: 0, kind: "register"},
		}},
		{name: "rank 1 is between two heartbeats", now: 60, messages: []rankMessage{
			{second: 1, rank: 1, kind: "register"},
			{second: 11, rank: 1, kind: "heartbeat"},
			{second: 20, rank: 0, kind: "register"},
		}},
		{name: "both ranks have restarted", now: 900, messages: afterServing([]rankMessage{
			{second: 10, rank: 1, kind: "register"},
			{second: 15, rank: 0, kind: "register"},
			{second: 20, rank: 0, kind: "store"},
		})},
		{name: "rank 1 still stores", now: 900, messages: afterServing([]rankMessage{
			{second: 10, rank: 0, kind: "register"},
			{second: 11, rank: 0, kind: "store"},
			{second: 11, rank: 1, kind: "store"},
		})},
		{name: "an idle engine started slowly", now: 900, messages: []rankMessage{
			{second: 1, rank: 1, kind: "register"},
			{second: 200, rank: 0, kind: "register"},
		}},
		{name: "rank 1 has crashed", now: 900, messages: afterServing([]rankMessage{
			{second: 11, rank: 1, kind: "heartbeat"},
		})},
		{name: "a running engine finds a new cluster", now: 40, messages: []rankMessage{
			{second: 1, rank: 1, kind: "heartbeat"},
			{second: 1, rank: 1, kind: "store"},
			{second: 9, rank: 0, kind: "heartbeat"},
			{second: 9, rank: 0, kind: "store"},
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			log, _ := newLivenessFixture(t)
			reg := log.Registry()
			for _, m := range tt.messages {
				m.applyTo(reg)
			}

			o := livenessReporter{
				Log: log, State: log, Logger: hclog.NewNullLogger(),
				TakeLastSeen: func(context.Context) []registry.LastSeen { return nil }}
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
