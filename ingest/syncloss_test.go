package ingest

import (
	"context"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// TestSync_RecoversFromLostMessages tests that a full sync repairs a gap even if some of its own messages are lost, and
// that the old keys stay visible meanwhile.
func TestSync_RecoversFromLostMessages(t *testing.T) {
	dropOnce := func(parts ...string) func(string, int, int) bool {
		return func(part string, _, round int) bool { return round == 0 && slices.Contains(parts, part) }
	}
	for name, tt := range map[string]struct {
		drop     func(part string, number, round int) bool
		maxPolls int // the most status requests that the sync may take
	}{
		"nothing":                   {maxPolls: 1},
		"the start":                 {drop: dropOnce("start"), maxPolls: 1},
		"the response to the start": {drop: dropOnce("accepted"), maxPolls: 1},
		"all batches":               {drop: dropOnce("batch"), maxPolls: 2},
		"the end":                   {drop: dropOnce("end"), maxPolls: 1},
		"all batches and the end":   {drop: dropOnce("batch", "end"), maxPolls: 2},
		"one batch": {
			drop:     func(part string, n, round int) bool { return part == "batch" && n == 1 && round == 0 },
			maxPolls: 2,
		},
		"every other batch twice": {
			drop:     func(part string, n, round int) bool { return part == "batch" && n%2 == 0 && round < 2 },
			maxPolls: 3,
		},
		"the end every time": {
			drop:     func(part string, _, _ int) bool { return part == "end" },
			maxPolls: 1,
		},
		"the end every time, and a batch": {
			drop: func(part string, n, round int) bool {
				isFirstBatch := part == "batch" && n == 0 && round == 0
				return part == "end" || isFirstBatch
			},
			maxPolls: 2,
		},
	} {
		t.Run(name, func(t *testing.T) {
			ts := startServer(t, nil)
			e := ts.newEngines("i")[0]
			e.register()
			e.admit(1, 2, 3, 4, 5, 6, 7)
			e.loseEvents(lmcache.Evict, 2, 3)
			e.loseEvents(lmcache.Admit, 20, 21)
			e.admit(22)
			e.waitApplied()
			e.wantSyncRequest()
			e.drop = tt.drop
			e.afterBatch = func() {
				if n := len(ts.log.Registry().Holders(1)); n != 1 {
					t.Errorf("during the sync: got %d holders of key 1, want 1", n)
				}
			}
			if polls := e.fullSync(); polls < 1 || polls > tt.maxPolls {
				t.Errorf("fullSync() = %d status requests, want 1 to %d", polls, tt.maxPolls)
			}
			e.checkIndex("after the sync")
			info := ts.worker("i")
			if info.SyncState != registry.SyncCompleted || info.Locations[0].Lossy {
				t.Errorf("sync state = %s, lossy = %t, want completed and false",
					info.SyncState, info.Locations[0].Lossy)
			}
			if e.heartbeatRequestsSync() {
				t.Error("got another sync command, want none")
			}
		})
	}
}

// TestSync_RetriedStartKeepsItsResult tests that a worker gets the right response to a sync start whose proposal was
// applied, lost its acknowledgement, and was retried.
func TestSync_RetriedStartKeepsItsResult(t *testing.T) {
	for name, tt := range map[string]struct {
		batches  int
		register bool
		accepted bool
	}{
		"accepted":                  {batches: 1, register: true, accepted: true},
		"refused":                   {batches: registry.MaxSyncBatches + 1, register: true},
		"of an unregistered worker": {batches: 1},
	} {
		t.Run(name, func(t *testing.T) {
			ts := startServer(t, nil)
			e := ts.newEngines("i")[0]
			if tt.register {
				e.register()
			}
			lost := false
			ts.log.SetFault(func(context.Context, []byte) (apply bool, err error) {
				if lost {
					return true, nil
				}
				lost = true
				return true, cluster.ErrUnknownOutcome
			})
			resp, ok := e.dealer.call(e.startMsg(0, tt.batches)).(*lmcache.FullSyncStartRetMsg)
			if !ok || resp.Accepted != tt.accepted || (resp.ErrorMsg == nil) != tt.accepted {
				t.Errorf("response = %+v, want accepted = %t", resp, tt.accepted)
			}
			if n := ts.server.Stats().Duplicates; n != 1 {
				t.Errorf("Duplicates = %d, want 1", n)
			}
		})
	}
}
