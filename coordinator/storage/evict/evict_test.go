package evict

import (
	"io"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// These tests call parts of the planner. Those of package evict_test run all of it on the simulation.

func TestPlanRound_LargeTenantDoesNotStarveOthers(t *testing.T) {
	p := plannerWithLocalDisks(1)
	d := p.Directory
	// Besides the tenant of those two chunks, a large one has more copies than a round takes. Its chunks have 8 ranks.
	var hashes []byte
	for n := range maxVictimsPerRound/8 + 1 {
		hashes = append(hashes, byte(n>>8), byte(n))
	}
	d.Apply(&directory.Batch{
		Instance: "mp-0", Incarnation: 1, Tier: chunks.L2, Backend: "fs", Seq: 2,
		Type:     directory.Store,
		Families: []chunks.Family{{Model: "m", Salt: "large", Ranks: chunks.KVRank(8, 0), Width: 2}},
		Runs:     []chunks.Run{{Ranks: 0xff, Size: 100, Hashes: hashes}},
	})
	d.SetDefaultQuota(0)
	if r := p.planRounds(true)[0]; len(r.goals) != 2 || r.victimCount < maxVictimsPerRound {
		t.Errorf("got %d victims of %d tenants, want a full round for 2", r.victimCount, len(r.goals))
	}
}

func TestRecordOutcome_FailedRequestKeepsPoolSuspended(t *testing.T) {
	p := plannerWithLocalDisks(0)
	pool := goalPool{goal: goalID{salt: "t"}, Backend: "s3"}
	p.histories[pool] = poolHistory{suspension: suspension{}.extended(p.Now())}

	q := &request{victims: []victim{{Salt: "t", pool: pool.Pool}}, err: io.EOF}
	p.recordOutcome(&round{requests: map[string][]*request{"a": {q}}})
	if !p.histories[pool].active(p.Now(), overQuota) {
		t.Error("a failed request ended the pool's suspension, want it to continue")
	}
}

func TestProgress_ReadsTheLatestOperationOfTheTenant(t *testing.T) {
	operation := func(failure string, salts ...string) registry.Event {
		r := &round{}
		for _, salt := range salts {
			r.goals = append(r.goals, &goal{salt: salt})
		}
		finish := r.summarize([]registry.WorkerOutcome{{Instance: "mp", Error: failure}})
		return registry.Event{State: finish.State, Detail: finish.Detail}
	}
	operations := []registry.Event{
		{State: registry.EventRunning}, operation("refused", "a", "it's"), operation("", "a", ""),
	}
	for salt, want := range map[string]string{
		"a":    "'mp': refused",
		"it's": "'mp': refused",
		"":     "evicting", // The tenant without a salt is only in the older, successful operation.
		"mp":   "",         // This is the name of a server, not of a tenant.
	} {
		evicting, got := Progress(operations, salt)
		if evicting {
			got = "evicting"
		}
		if got != want {
			t.Errorf("tenant %q: got %q, want %q", salt, got, want)
		}
	}
}
